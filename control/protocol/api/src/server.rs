//! The address of a node on another host, and the connections to it.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::CertificateError::{NotValidForName, NotValidForNameContext};
use serde::{Deserialize, Serialize};
use ureq::Agent;
use ureq::http::Uri;
use ureq::tls::{Certificate, PemItem, RootCerts, TlsConfig};
use velo_order::Order as _;
use velo_peers::access::{Secret, find_jwt};

/// The default port of the API.
const PORT: u16 = 7441;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// The most connections that a transfer uses.
pub const MAX_CONNECTIONS: usize = 8;

/// Settings that give no connection.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The text is not the address of a server.
    #[error("the address of a server is HOST, HOST:PORT or https://HOST:PORT, without a user or a query")]
    Address,
    /// The token would travel unencrypted.
    #[error("{0} would receive the token unencrypted: use https://, and set `http.certificate` on the node")]
    Unencrypted(String),
    /// The file with trusted certificates is unusable.
    #[error("cannot read certificates from {}: {}", .0.display(), .1)]
    Certificates(PathBuf, String),
}

/// A node that a client reaches over the network.
#[derive(Clone, Serialize, Deserialize)]
pub struct Server {
    /// The result of [`Server::parse_url`].
    pub url: String,
    /// The access token.
    pub token: String,
    /// A PEM file with the certificates to trust instead of the system's.
    #[serde(default)]
    pub ca_file: Option<PathBuf>,
    /// The file from which the token was read. It is read again for each request, because such tokens are renewed.
    #[serde(skip)]
    pub token_file: Option<PathBuf>,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.url)
    }
}

fn is_loopback(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

fn read_certificates(path: &Path) -> Result<Vec<Certificate<'static>>, ServerError> {
    let error = |reason: String| ServerError::Certificates(path.to_owned(), reason);
    let pem = velo_config::text::read_pem(path).map_err(|cause| error(cause.to_string()))?;
    let certificates = Vec::from_iter(ureq::tls::parse_pem(&pem).filter_map(|item| match item {
        Ok(PemItem::Certificate(certificate)) => Some(certificate),
        _ => None,
    }));
    if certificates.is_empty() {
        Err(error("it has none in PEM format".to_owned()))
    } else {
        Ok(certificates)
    }
}

impl Server {
    /// Returns the canonical URL for an address. Without a scheme, it has TLS and the API's default port.
    pub fn parse_url(text: &str) -> Result<String, ServerError> {
        let text = velo_config::text::trim(text).trim();
        let (scheme, rest) = text.split_once("://").unzip();
        let uri = format!("{}://{}", scheme.unwrap_or("https").to_ascii_lowercase(), rest.unwrap_or(text));
        let uri: Uri = uri.parse().map_err(|_| ServerError::Address)?;
        let authority = uri.authority().filter(|_| !text.contains(['@', '?'])).ok_or(ServerError::Address)?;
        let mut authority = authority.as_str().to_ascii_lowercase();
        if scheme.is_none() && uri.port().is_none() {
            authority = format!("{authority}:{PORT}");
        }
        let url = format!(
            "{}://{authority}{}",
            uri.scheme_str().unwrap_or_default(),
            uri.path().trim_end_matches('/')
        );
        match uri.scheme_str() {
            Some("http") if !is_loopback(&uri) => Err(ServerError::Unencrypted(url)),
            Some("http" | "https") => Ok(url),
            _ => Err(ServerError::Address),
        }
    }

    /// Extracts an access token or an OpenID Connect token from a text, as people paste and save it.
    pub fn find_token(text: &str) -> Option<String> {
        // Windows saves UTF-16.
        let text = text.replace('\0', "");
        Secret::find(&text).map(|secret| secret.reveal()).or_else(|| find_jwt(&text).map(str::to_owned))
    }

    /// Returns an agent that follows no redirects, so that only this server sees the token.
    pub(crate) fn agent(&self) -> Result<Agent, ServerError> {
        let roots = match &self.ca_file {
            Some(path) => read_certificates(path)?,
            None => {
                let system = rustls_native_certs::load_native_certs().certs;
                system.iter().map(|der| Certificate::from_der(der).to_owned()).collect()
            }
        };
        let mut provider = rustls::crypto::aws_lc_rs::default_provider();
        // AES-128 is faster than AES-256, and is also the choice between nodes.
        provider
            .cipher_suites
            .order_by_key(|suite| suite.suite() != rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
        let tls = TlsConfig::builder().unversioned_rustls_crypto_provider(Arc::new(provider));
        let mut config = Agent::config_builder()
            .tls_config(tls.root_certs(RootCerts::new_with_certs(&roots)).build())
            .http_status_as_error(false)
            .max_redirects(0)
            .max_idle_connections_per_host(MAX_CONNECTIONS)
            .timeout_connect(Some(CONNECT_TIMEOUT));
        if self.url.parse().is_ok_and(|uri| is_loopback(&uri)) {
            config = config.proxy(None);
        }
        Ok(config.build().into())
    }
}

/// Returns the remedy for a failed request to another host.
pub(crate) fn remedy(error: &ureq::Error) -> &'static str {
    let tls = match error {
        ureq::Error::Io(error) => error.get_ref().and_then(|cause| cause.downcast_ref()),
        ureq::Error::Rustls(error) => Some(error),
        _ => None,
    };
    match tls {
        Some(rustls::Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. })) => {
            "use a host name that the node's certificate has"
        }
        Some(rustls::Error::InvalidCertificate(_)) => {
            "name the node's certificate or its CA with `velo login --ca-file` or VELO_CA_FILE. The certificate must be valid now, and must not itself be a CA"
        }
        Some(rustls::Error::InvalidMessage(_)) => {
            "the node needs `http.certificate` for TLS. On its own host, write the address with `http://`"
        }
        _ => "check the address, and `http.listen` on the node",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_accepted_as_people_type_them() {
        for (text, url) in [
            ("Node.example", "https://node.example:7441"),
            (" node:1/\r\n", "https://node:1"),
            ("HTTPS://node/velo/", "https://node/velo"),
            ("[::1]", "https://[::1]:7441"),
            ("http://127.0.0.1:7441/#token=x", "http://127.0.0.1:7441"),
        ] {
            assert_eq!(Server::parse_url(text).ok().as_deref(), Some(url));
        }
        for text in ["", "http://node:7441", "ftp://node", "https://user:secret@node", "a b"] {
            assert!(Server::parse_url(text).is_err(), "{text}");
        }
    }
}
