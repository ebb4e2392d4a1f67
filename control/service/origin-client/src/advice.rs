//! Remedies for the connection failures that proxies and private certificate authorities cause.

/// Returns the remedy for a failed connection to `url`. `reason` is the text of the error. The remedy names the
/// proxy's variable but never its value, which may contain a password.
pub(super) fn connection_advice(url: &str, reason: &str) -> String {
    let is_set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    if reason.contains("UnknownIssuer") && crate::trust_store::is_empty() {
        return "the node's trust store is empty: install the package ca-certificates, or set SSL_CERT_FILE to a \
                readable PEM file, and restart the node"
            .to_owned();
    }
    if reason.contains("UnknownIssuer") {
        return "if a private certificate authority or a proxy issues the server's certificate, add that \
                authority to the host's trust store, or start the node with SSL_CERT_FILE"
            .to_owned();
    }
    if reason.contains("invalid peer certificate") {
        return "check the server's certificate, and the clock of this host".to_owned();
    }
    let variables = if url.starts_with("http://") {
        ["HTTP_PROXY", "http_proxy"]
    } else {
        ["HTTPS_PROXY", "https_proxy"]
    };
    match variables.into_iter().chain(["ALL_PROXY", "all_proxy"]).find(|name| is_set(name)) {
        Some(name) => format!(
            "check the host name and the network, the proxy and its password in the node's {name}, and whether \
             the host belongs in NO_PROXY"
        ),
        None => format!(
            "check the host name and the network; behind a proxy, start the node with {}",
            variables[0]
        ),
    }
}
