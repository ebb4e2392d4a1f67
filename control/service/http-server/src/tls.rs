//! The certificate of the HTTP ports, which is reloaded when its files change.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::Context as _;
use parking_lot::Mutex;
use rustls_pki_types::pem::{self, PemObject as _};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;
use velo_config::text::read_pem;

/// The server side of TLS.
pub struct Tls {
    /// The certificate chain and the key.
    files: [PathBuf; 2],
    loaded: Mutex<([Option<SystemTime>; 2], TlsAcceptor)>,
}

fn modified(files: &[PathBuf; 2]) -> [Option<SystemTime>; 2] {
    files.each_ref().map(|path| path.metadata().and_then(|file| file.modified()).ok())
}

fn load([certificate, key]: &[PathBuf; 2]) -> anyhow::Result<TlsAcceptor> {
    velo_origin_client::install_tls_provider();
    let read = |path| read_pem(path).map_err(pem::Error::Io);
    let chain =
        read(certificate).and_then(|pem| CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>());
    let chain =
        chain.with_context(|| format!("`http.certificate`: cannot read {}", certificate.display()))?;
    let key = read(key)
        .and_then(|pem| PrivateKeyDer::from_pem_slice(&pem))
        .with_context(|| format!("`http.private_key`: cannot read a key from {}", key.display()))?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, key);
    Ok(Arc::new(config.context("`http.certificate` does not fit `http.private_key`")?).into())
}

impl Tls {
    /// Loads the configured certificate, if there is one.
    pub fn open(config: &velo_config::Http) -> anyhow::Result<Option<Arc<Self>>> {
        let key =
            if config.private_key.as_os_str().is_empty() { &config.certificate } else { &config.private_key };
        if key.as_os_str().is_empty() {
            return Ok(None);
        }
        let files = [config.certificate.clone(), key.clone()];
        Ok(Some(Arc::new(Self { loaded: Mutex::new((modified(&files), load(&files)?)), files })))
    }

    pub(super) fn acceptor(&self) -> TlsAcceptor {
        let times = modified(&self.files);
        let mut loaded = self.loaded.lock();
        if std::mem::replace(&mut loaded.0, times) != times {
            match load(&self.files) {
                Ok(acceptor) => loaded.1 = acceptor,
                Err(error) => {
                    tracing::warn!(error = format!("{error:#}"), "the previous certificate stays in use")
                }
            }
        }
        loaded.1.clone()
    }
}
