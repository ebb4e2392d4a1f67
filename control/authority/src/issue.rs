//! Issues certificates with the key of the authority, and defines their contents.

use std::path::Path;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SerialNumber,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, CertificateSigningRequestDer};
use time::OffsetDateTime;
use velo_config::Paths;
use velo_object::NodeId;
use velo_peers::signed::Signer;

use super::{AuthorityError, files};

/// Validity period of the authority's own certificate.
const AUTHORITY_LIFETIME: Duration = Duration::from_hours(20 * 365 * 24);
/// Certificates are backdated by this much, because clocks differ.
const CLOCK_SKEW: Duration = Duration::from_mins(10);

/// The authority of a cluster, on the node that has its key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    signer: Signer,
    certificate_pem: String,
    certificate: CertificateDer<'static>,
    cluster: [u8; 32],
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority").field("cluster", &hex::encode(self.cluster)).finish_non_exhaustive()
    }
}

/// The name in a node's certificate: `<first 32 hex>.<last 32 hex>.velo`, since a label has at most 63
/// letters.
pub fn certificate_name(node: &NodeId) -> String {
    let digits = node.to_hex();
    format!("{}.{}.velo", &digits[..32], &digits[32..])
}

/// Returns the cluster id: the BLAKE3 hash of the authority's SubjectPublicKeyInfo in DER.
///
/// # Errors
/// [`AuthorityError::Malformed`].
pub fn cluster_of(authority_certificate: &[u8]) -> Result<[u8; 32], AuthorityError> {
    let (_, certificate) = x509_parser::parse_x509_certificate(authority_certificate)
        .map_err(|error| malformed("the authority's certificate", error))?;
    Ok(*blake3::hash(certificate.tbs_certificate.subject_pki.raw).as_bytes())
}

fn malformed(what: &str, reason: impl ToString) -> AuthorityError {
    AuthorityError::Malformed { what: what.to_owned(), reason: reason.to_string() }
}

fn random_serial() -> Result<SerialNumber, AuthorityError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| malformed("the system's randomness", error))?;
    bytes[0] &= 0x7f; // a positive number
    Ok(SerialNumber::from_slice(&bytes))
}

/// The ed25519 key in a SubjectPublicKeyInfo.
fn node_of(key: &impl PublicKeyData) -> Result<NodeId, AuthorityError> {
    let raw: Result<[u8; 32], _> = key.der_bytes().try_into();
    match raw {
        Ok(bytes) if *key.algorithm() == rcgen::PKCS_ED25519 => Ok(NodeId::from_bytes(bytes)),
        _ => Err(malformed("the certificate signing request", "its key is not ed25519")),
    }
}

impl Authority {
    /// Generates the key and certificate of a new authority, in PEM.
    pub(crate) fn generate(name: &str) -> Result<(String, String), AuthorityError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ED25519).map_err(|e| malformed("a new key", e))?;
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.distinguished_name = DistinguishedName::new();
        let name = if name.is_empty() { "velo" } else { name };
        params.distinguished_name.push(DnType::CommonName, format!("{name} cluster authority"));
        params.serial_number = Some(random_serial()?);
        let now = now();
        (params.not_before, params.not_after) = (now - CLOCK_SKEW, now + AUTHORITY_LIFETIME);
        let certificate =
            params.self_signed(&key).map_err(|e| malformed("the authority's certificate", e))?;
        Ok((key.serialize_pem(), certificate.pem()))
    }

    /// Loads the authority from a data directory.
    ///
    /// # Errors
    /// [`AuthorityError::Absent`] if there is none, [`AuthorityError::Io`], [`AuthorityError::Malformed`].
    pub fn open(data_dir: &Path) -> Result<Self, AuthorityError> {
        let files = Paths::new(data_dir.to_owned());
        if !files.authority_key().exists() {
            return Err(AuthorityError::Absent(data_dir.to_owned()));
        }
        let read_text = |path: &Path| {
            String::from_utf8(files::read(path)?).map_err(|e| malformed(&path.display().to_string(), e))
        };
        Self::from_pem(&read_text(&files.authority_key())?, &read_text(&files.authority_certificate())?)
    }

    /// Parses the key and certificate of an authority, and checks that they match.
    pub(crate) fn from_pem(key_pem: &str, certificate_pem: &str) -> Result<Self, AuthorityError> {
        let key = KeyPair::from_pem(key_pem).map_err(|e| malformed("the authority's key", e))?;
        let signer = Signer::from_pem(key_pem.as_bytes()).map_err(|e| malformed("the authority's key", e))?;
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|e| malformed("the authority's certificate", e))?;
        if public_key(&certificate)? != signer.public() {
            return Err(malformed("the authority's certificate", "it belongs to another key"));
        }
        let cluster = cluster_of(&certificate)?;
        let issuer = Issuer::from_ca_cert_der(&certificate, key)
            .map_err(|e| malformed("the authority's certificate", e))?;
        Ok(Self { issuer, signer, certificate_pem: certificate_pem.to_owned(), certificate, cluster })
    }

    /// The cluster's id.
    pub fn cluster(&self) -> [u8; 32] {
        self.cluster
    }

    /// Returns the signer for revocation lists and gossip keys.
    pub fn signer(&self) -> &Signer {
        &self.signer
    }

    /// Its certificate, in PEM.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Its certificate, in DER.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Issues a certificate in PEM for a local key pair.
    pub(crate) fn certify(&self, key: &KeyPair, lifetime: Duration) -> Result<String, AuthorityError> {
        Ok(self.sign(key, lifetime)?.1.pem())
    }

    /// Issues a certificate, and returns it in DER with the node id. Only the key of the signing request is
    /// used; its signature proves possession.
    ///
    /// # Errors
    /// [`AuthorityError::Malformed`].
    pub fn issue(
        &self,
        csr: &[u8],
        lifetime: Duration,
    ) -> Result<(NodeId, CertificateDer<'static>), AuthorityError> {
        let csr = CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(csr))
            .map_err(|e| malformed("the certificate signing request", e))?;
        let (node, certificate) = self.sign(&csr.public_key, lifetime)?;
        Ok((node, certificate.der().clone()))
    }

    fn sign(
        &self,
        key: &impl PublicKeyData,
        lifetime: Duration,
    ) -> Result<(NodeId, rcgen::Certificate), AuthorityError> {
        let node = node_of(key)?;
        let mut params = CertificateParams::new(vec![certificate_name(&node)])
            .map_err(|e| malformed("the node's certificate", e))?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, node.short());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.serial_number = Some(random_serial()?);
        params.use_authority_key_identifier_extension = true;
        let now = now();
        (params.not_before, params.not_after) = (now - CLOCK_SKEW, now + lifetime);
        let certificate =
            params.signed_by(key, &self.issuer).map_err(|e| malformed("the node's certificate", e))?;
        Ok((node, certificate))
    }
}

fn now() -> OffsetDateTime {
    OffsetDateTime::UNIX_EPOCH + Duration::from_millis(velo_runtime::now_ms())
}

/// Returns the ed25519 public key of a certificate.
pub fn public_key(certificate: &[u8]) -> Result<NodeId, AuthorityError> {
    let (_, certificate) =
        x509_parser::parse_x509_certificate(certificate).map_err(|e| malformed("a certificate", e))?;
    let key = &certificate.tbs_certificate.subject_pki;
    let raw: Result<[u8; 32], _> = key.subject_public_key.data.as_ref().try_into();
    match raw {
        Ok(bytes) if key.algorithm.algorithm.to_id_string() == "1.3.101.112" => Ok(NodeId::from_bytes(bytes)),
        _ => Err(malformed("a certificate", "its key is not ed25519")),
    }
}

/// Makes a signing request for a key (PEM).
pub fn create_csr(key_pem: &str) -> Result<Vec<u8>, AuthorityError> {
    let key = KeyPair::from_pem(key_pem).map_err(|e| malformed("the node's key", e))?;
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    let csr = params.serialize_request(&key).map_err(|e| malformed("a signing request", e))?;
    Ok(csr.der().to_vec())
}

/// Returns whether `authority` has signed `certificate`. Both are in DER.
pub fn signed_by(certificate: &[u8], authority: &[u8]) -> bool {
    use aws_lc_rs::signature::{ED25519, UnparsedPublicKey};
    let Ok((_, authority)) = x509_parser::parse_x509_certificate(authority) else { return false };
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return false };
    let key = authority.tbs_certificate.subject_pki.subject_public_key.data.as_ref();
    let signature = parsed.signature_value.data.as_ref();
    UnparsedPublicKey::new(&ED25519, key).verify(parsed.tbs_certificate.as_ref(), signature).is_ok()
}

/// Encodes a DER certificate as PEM.
pub fn pem(der: &[u8]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new("CERTIFICATE", der), config)
}
