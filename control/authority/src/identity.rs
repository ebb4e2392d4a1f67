//! This node's identity: its key, its certificate and the cluster that issued it.

use std::path::Path;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use velo_config::Paths;
use velo_object::NodeId;
use velo_peers::signed::Signer;

use crate::AuthorityError;

/// The contents of `identity/`.
#[derive(Debug)]
pub struct Identity {
    /// The node: its public key.
    pub node: NodeId,
    /// Signs this node's statements.
    pub signer: Signer,
    /// The cluster.
    pub cluster: [u8; 32],
    /// The key of the cluster's authority.
    pub authority: NodeId,
    /// The authority's certificate, in DER.
    pub authority_certificate: Vec<u8>,
    /// Start of the certificate's validity.
    pub not_before_ms: u64,
    /// End of the certificate's validity.
    pub expires_ms: u64,
}

fn read_certificate(path: &Path) -> Result<CertificateDer<'static>, AuthorityError> {
    CertificateDer::from_pem_slice(&crate::read(path)?).map_err(|error| malformed(path, error))
}

fn malformed(path: &Path, reason: impl ToString) -> AuthorityError {
    AuthorityError::Malformed { what: path.display().to_string(), reason: reason.to_string() }
}

/// This node's certificate, in DER.
pub fn own_certificate(files: &Paths) -> Result<Vec<u8>, AuthorityError> {
    read_certificate(&files.node_certificate()).map(|der| der.to_vec())
}

/// Returns the validity period of a certificate in DER.
pub fn validity_ms(path: &Path, der: &[u8]) -> Result<(u64, u64), AuthorityError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(der).map_err(|error| malformed(path, error))?;
    let ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1000);
    let validity = parsed.validity();
    Ok((ms(validity.not_before.timestamp()), ms(validity.not_after.timestamp())))
}

impl Identity {
    /// Loads the identity from a data directory.
    ///
    /// # Errors
    /// [`AuthorityError::Io`], or [`AuthorityError::Malformed`] if key and certificate do not belong
    /// together.
    pub fn load(data_dir: &Path) -> Result<Self, AuthorityError> {
        let files = Paths::new(data_dir.to_owned());
        let key_path = files.node_key();
        let path = files.node_certificate();
        let signer = Signer::from_pem(&crate::read(&key_path)?).map_err(|e| malformed(&key_path, e))?;
        let node_certificate = read_certificate(&path)?;
        let node = signer.public();
        if crate::public_key(&node_certificate)? != node {
            return Err(malformed(&path, "it does not match node.key"));
        }
        let authority_certificate = read_certificate(&files.ca_certificate())?;
        let (not_before_ms, expires_ms) = validity_ms(&path, &node_certificate)?;
        Ok(Self {
            node,
            signer,
            cluster: crate::cluster_of(&authority_certificate)?,
            authority: crate::public_key(&authority_certificate)?,
            authority_certificate: authority_certificate.to_vec(),
            not_before_ms,
            expires_ms,
        })
    }

    /// Returns whether the certificate is valid now. One issued with a fast clock may not be valid yet.
    pub fn is_valid(&self, now_ms: u64) -> bool {
        (self.not_before_ms..self.expires_ms).contains(&now_ms)
    }

    /// Returns the renewal time, at two thirds of the certificate's lifetime.
    pub fn renew_at_ms(&self) -> u64 {
        self.not_before_ms + self.expires_ms.saturating_sub(self.not_before_ms) / 3 * 2
    }
}
