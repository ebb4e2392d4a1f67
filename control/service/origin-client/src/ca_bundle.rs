//! The certificate authorities of `AWS_CA_BUNDLE`, or of the profile's `ca_bundle`. Only the clients for buckets and their
//! credentials trust them, in addition to those of the host.

use std::error::Error;
use std::sync::OnceLock;

use reqwest::{Certificate, Client, ClientBuilder};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::install_tls_provider;

/// The valid content of the file.
static PEM: OnceLock<Vec<u8>> = OnceLock::new();

/// Reads the bundle of this process. It must precede the first request to S3. An unusable file is left out, because
/// the host's authorities may suffice.
pub(crate) fn load(path: &str) {
    PEM.get_or_init(|| {
        read(path)
            .inspect_err(|error| tracing::warn!(path, error, "cannot use the CA bundle for S3"))
            .unwrap_or_default()
    });
}

fn read(path: &str) -> Result<Vec<u8>, Box<dyn Error>> {
    let pem = std::fs::read(path)?;
    let pem = pem.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&pem);
    let certificates = Certificate::from_pem_bundle(pem)?;
    if certificates.is_empty() {
        return Err("it has no certificate in PEM format".into());
    }
    // Only a client parses them completely.
    install_tls_provider();
    Client::builder().tls_certs_merge(certificates).build()?;
    Ok(pem.to_vec())
}

pub(crate) fn add_to_builder(builder: ClientBuilder) -> ClientBuilder {
    builder
        .tls_certs_merge(PEM.get().and_then(|pem| Certificate::from_pem_bundle(pem).ok()).unwrap_or_default())
}

pub(crate) fn certificates() -> impl Iterator<Item = CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(PEM.get().map_or(&[], Vec::as_slice)).flatten()
}
