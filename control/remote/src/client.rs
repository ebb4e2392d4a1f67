//! The shared HTTP clients for downloads, and the translation of their errors.

use std::sync::OnceLock;

use reqwest::Client;

use super::{CONNECT_TIMEOUT, FIRST_BYTE_TIMEOUT, RemoteError, install_tls_provider};

/// Returns the shared client that follows redirects.
pub fn client() -> &'static Client {
    static CLIENT: OnceLock<Client> = OnceLock::new();
    CLIENT.get_or_init(|| {
        install_tls_provider();
        let agent = concat!("velo/", env!("CARGO_PKG_VERSION"));
        // A `Referer` would reveal the secrets of the URL to the target of a redirect.
        let client = Client::builder()
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(FIRST_BYTE_TIMEOUT)
            .referer(false);
        client.user_agent(agent).build().expect("the default TLS configuration is valid")
    })
}

/// Returns the shared client that does not follow redirects.
pub fn no_redirect_client() -> &'static Client {
    static CLIENT: OnceLock<Client> = OnceLock::new();
    CLIENT.get_or_init(|| {
        install_tls_provider();
        let agent = concat!("velo/", env!("CARGO_PKG_VERSION"));
        let client = Client::builder().connect_timeout(CONNECT_TIMEOUT).read_timeout(FIRST_BYTE_TIMEOUT);
        let client = client.redirect(reqwest::redirect::Policy::none()).referer(false).user_agent(agent);
        client.build().expect("the default TLS configuration is valid")
    })
}

/// Converts a transport error. Only its root cause is quoted, because the outer message contains the URL with
/// its secrets.
pub fn failed(url: &str, error: &reqwest::Error) -> RemoteError {
    let mut innermost: &dyn std::error::Error = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    let (url, reason) = (url.to_owned(), innermost.to_string());
    if error.is_builder() {
        return RemoteError::Url(format!("`{url}` is not a usable URL: {reason}"));
    }
    if error.is_redirect() {
        return RemoteError::Failed { url, reason };
    }
    if error.is_connect() {
        return RemoteError::no_route(url, &reason);
    }
    RemoteError::Connection { url, reason }
}
