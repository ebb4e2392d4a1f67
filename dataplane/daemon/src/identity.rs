//! This node's identity and trust: its key, certificate and authority, the TLS configurations, and the
//! revoked nodes.
//!
//! rustls' WebPKI verifiers check certificates against the cluster's authority only. In addition, a revoked
//! node fails the handshake, and no state outlives a handshake: no tickets, no resumption, no early data.

use std::collections::HashSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwap;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs as provider;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig,
    SignatureScheme,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use serde::Deserialize;
use velo_config::Paths;
use velo_object::NodeId;

/// ALPN of a session.
pub const SESSION_ALPN: &[u8] = b"velo-session/3";
/// ALPNs of the sessions of releases before 0.16.0. Their handshake succeeds, so that both nodes can report why
/// they get no session. The handshake of 0.16.0 equals that of 0.17.0, so velo-control refuses that release.
pub(crate) const OUTDATED_SESSION_ALPNS: [&[u8]; 2] = [b"velo-session/2", b"velo-session/1"];
/// ALPN of a data stream.
pub const DATA_ALPN: &[u8] = b"velo-data/1";
/// ALPN of a join request.
pub const JOIN_ALPN: &[u8] = b"velo-join/1";

/// Maximum size of an identity file.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// An error loading this node's identity.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IdentityError {
    /// The node belongs to no cluster.
    #[error("{} does not exist: this node belongs to no cluster; run `velo cluster init`, or `velo up --join HOST:PORT --token T`", .0.display())]
    Absent(PathBuf),
    /// A file cannot be read.
    #[error("{}: {error}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        error: std::io::Error,
    },
    /// A file has invalid content.
    #[error("{} cannot be used: {reason}", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// Description of the defect.
        reason: String,
    },
}

/// The set of revoked nodes. Clones share one set.
#[derive(Debug, Clone, Default)]
pub struct RevokedNodes(Arc<ArcSwap<HashSet<NodeId>>>);

impl RevokedNodes {
    /// Replaces the set.
    pub fn set(&self, nodes: impl IntoIterator<Item = NodeId>) {
        self.0.store(Arc::new(nodes.into_iter().collect()));
    }

    /// Whether a node is revoked.
    pub fn contains(&self, node: &NodeId) -> bool {
        self.0.load().contains(node)
    }

    /// Returns a snapshot of the set.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.0.load().iter().copied().collect()
    }
}

/// The fields of a certificate that Velo uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CertificateInfo {
    /// The subject's ed25519 key.
    pub node: NodeId,
    /// End of the validity period.
    pub expires: SystemTime,
    /// Start of the validity period.
    pub valid_from: SystemTime,
}

/// Parses a DER certificate. Returns `None` if it is malformed or its key is not ed25519.
pub fn certificate_info(der: &[u8]) -> Option<CertificateInfo> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let key = &certificate.tbs_certificate.subject_pki;
    if key.algorithm.algorithm.to_id_string() != "1.3.101.112" {
        return None;
    }
    let node = NodeId::from_bytes(key.subject_public_key.data.as_ref().try_into().ok()?);
    let time = |time: x509_parser::time::ASN1Time| {
        UNIX_EPOCH + Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or(0))
    };
    let validity = certificate.validity();
    Some(CertificateInfo { node, expires: time(validity.not_after), valid_from: time(validity.not_before) })
}

/// Returns the cluster id for an authority's DER certificate: the BLAKE3 hash of its SubjectPublicKeyInfo.
pub fn cluster_of(ca_certificate: &[u8]) -> Option<[u8; 32]> {
    let (_, certificate) = x509_parser::parse_x509_certificate(ca_certificate).ok()?;
    Some(*velo_object::BlobId::of(certificate.tbs_certificate.subject_pki.raw).as_bytes())
}

/// Returns the DNS name in a node's certificate, which TLS checks against the dialled node.
pub fn server_name(node: &NodeId) -> ServerName<'static> {
    let digits = node.to_hex();
    let name = format!("{}.{}.velo", &digits[..32], &digits[32..]);
    ServerName::try_from(name).expect("hexadecimal digits make a DNS name")
}

/// Returns the TLS 1.3 cipher suites of aws-lc-rs that Velo uses, AES-128-GCM first. The preferred key exchange is
/// the hybrid one, so that a quantum computer cannot decrypt recorded traffic.
pub(crate) fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        cipher_suites: vec![
            provider::cipher_suite::TLS13_AES_128_GCM_SHA256,
            provider::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        ],
        kx_groups: vec![provider::kx_group::X25519MLKEM768, provider::kx_group::X25519],
        ..provider::default_provider()
    })
}

/// The identity of a node and the TLS configurations derived from it.
pub struct Identity {
    node: NodeId,
    cluster: [u8; 32],
    expires: SystemTime,
    valid_from: SystemTime,
    revoked: RevokedNodes,
    session_server: Arc<ServerConfig>,
    data_server: Arc<ServerConfig>,
    join_server: Arc<ServerConfig>,
    session_client: Arc<ClientConfig>,
    data_client: Arc<ClientConfig>,
    join_client: Arc<ClientConfig>,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("node", &self.node)
            .field("expires", &self.expires)
            .finish_non_exhaustive()
    }
}

fn read_identity_file(path: &Path) -> Result<Vec<u8>, IdentityError> {
    let io = |error: std::io::Error| match error.kind() {
        std::io::ErrorKind::NotFound => IdentityError::Absent(path.to_owned()),
        _ => IdentityError::Io { path: path.to_owned(), error },
    };
    if std::fs::metadata(path).map_err(io)?.len() > MAX_FILE_BYTES {
        return Err(malformed(path, "the file is too large"));
    }
    std::fs::read(path).map_err(io)
}

fn malformed(path: &Path, reason: impl ToString) -> IdentityError {
    IdentityError::Malformed { path: path.to_owned(), reason: reason.to_string() }
}

impl Identity {
    /// Loads `identity/`, and adds its revocation list to `revoked`.
    ///
    /// # Errors
    /// [`IdentityError`]. An invalid revocation list is an error too, because ignoring it would admit revoked
    /// nodes.
    pub fn load(paths: &Paths, revoked: &RevokedNodes) -> Result<Self, IdentityError> {
        let key_path = paths.node_key();
        let certificate_path = paths.node_certificate();
        let ca_path = paths.ca_certificate();
        let key = read_identity_file(&key_path)?;
        let certificate = |path: &Path| {
            CertificateDer::from_pem_slice(&read_identity_file(path)?).map_err(|error| malformed(path, error))
        };
        let node_certificate = certificate(&certificate_path)?;
        let ca_certificate = certificate(&ca_path)?;
        let key = PrivateKeyDer::from_pem_slice(&key).map_err(|error| malformed(&key_path, error))?;
        let info = certificate_info(&node_certificate)
            .ok_or_else(|| malformed(&certificate_path, "not an ed25519 certificate"))?;
        let revoked_on_disk = read_revoked(&paths.revoked(), &ca_certificate)?;
        if !revoked_on_disk.is_empty() {
            revoked.set(revoked.nodes().into_iter().chain(revoked_on_disk));
        }
        Self::new(info, node_certificate, key, &ca_certificate, revoked.clone())
            .map_err(|reason| malformed(&certificate_path, reason))
    }

    fn new(
        info: CertificateInfo,
        node_certificate: CertificateDer<'static>,
        key: PrivateKeyDer<'static>,
        ca_certificate: &CertificateDer<'static>,
        revoked: RevokedNodes,
    ) -> Result<Self, String> {
        let error_text = |error: &dyn fmt::Display| error.to_string();
        let crypto = crypto_provider();
        let cluster = cluster_of(ca_certificate).ok_or("the authority's certificate cannot be read")?;
        let mut roots = RootCertStore::empty();
        roots.add(ca_certificate.clone()).map_err(|e| error_text(&e))?;
        let roots = Arc::new(roots);
        let client_verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), crypto.clone())
            .build()
            .map_err(|e| error_text(&e))?;
        let client_verifier =
            Arc::new(RevocationVerifier { inner: client_verifier, revoked: revoked.clone() });
        let server_verifier = WebPkiServerVerifier::builder_with_provider(roots, crypto.clone())
            .build()
            .map_err(|e| error_text(&e))?;
        let server_verifier =
            Arc::new(RevocationVerifier { inner: server_verifier, revoked: revoked.clone() });
        let chain = vec![node_certificate, ca_certificate.clone()];
        let server = |alpn: &[u8], mutual: bool| -> Result<ServerConfig, rustls::Error> {
            let builder = ServerConfig::builder_with_provider(crypto.clone())
                .with_protocol_versions(&[&rustls::version::TLS13])?;
            let builder = if mutual {
                builder.with_client_cert_verifier(client_verifier.clone())
            } else {
                builder.with_no_client_auth()
            };
            let mut config = builder.with_single_cert(chain.clone(), key.clone_key())?;
            config.alpn_protocols = vec![alpn.to_vec()];
            config.send_tls13_tickets = 0;
            config.session_storage = Arc::new(NoServerSessionStorage {});
            Ok(config)
        };
        let client = |alpn: &[u8], client_auth: bool| -> Result<ClientConfig, rustls::Error> {
            let builder = ClientConfig::builder_with_provider(crypto.clone())
                .with_protocol_versions(&[&rustls::version::TLS13])?
                .dangerous()
                .with_custom_certificate_verifier(server_verifier.clone());
            let mut config = if client_auth {
                builder.with_client_auth_cert(chain.clone(), key.clone_key())?
            } else {
                builder.with_no_client_auth()
            };
            config.alpn_protocols = vec![alpn.to_vec()];
            config.resumption = Resumption::disabled();
            Ok(config)
        };
        let configs = (|| {
            let mut data_server = server(DATA_ALPN, true)?;
            let mut data_client = client(DATA_ALPN, true)?;
            velo_fabric::tcp::prepare_server(&mut data_server);
            velo_fabric::tcp::prepare_client(&mut data_client);
            let mut session_server = server(SESSION_ALPN, true)?;
            let mut session_client = client(SESSION_ALPN, true)?;
            session_server.alpn_protocols.extend(OUTDATED_SESSION_ALPNS.map(Vec::from));
            session_client.alpn_protocols.extend(OUTDATED_SESSION_ALPNS.map(Vec::from));
            Ok::<_, rustls::Error>(Self {
                node: info.node,
                cluster,
                expires: info.expires,
                valid_from: info.valid_from,
                revoked,
                session_server: Arc::new(session_server),
                data_server: Arc::new(data_server),
                join_server: Arc::new(server(JOIN_ALPN, false)?),
                session_client: Arc::new(session_client),
                data_client: Arc::new(data_client),
                join_client: Arc::new(client(JOIN_ALPN, false)?),
            })
        })();
        configs.map_err(|e| error_text(&e))
    }

    /// This node.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The cluster's id.
    pub fn cluster(&self) -> [u8; 32] {
        self.cluster
    }

    /// Expiry time of this node's certificate.
    pub fn expires(&self) -> SystemTime {
        self.expires
    }

    /// Whether the certificate's validity period has started, by the local clock.
    pub fn validity_has_started(&self) -> bool {
        self.valid_from <= SystemTime::now()
    }

    /// The nodes that are refused at every handshake.
    pub fn revoked(&self) -> &RevokedNodes {
        &self.revoked
    }

    pub(crate) fn session_server(&self) -> Arc<ServerConfig> {
        self.session_server.clone()
    }
    pub(crate) fn data_server(&self) -> Arc<ServerConfig> {
        self.data_server.clone()
    }
    pub(crate) fn join_server(&self) -> Arc<ServerConfig> {
        self.join_server.clone()
    }
    pub(crate) fn session_client(&self) -> Arc<ClientConfig> {
        self.session_client.clone()
    }
    pub(crate) fn data_client(&self) -> Arc<ClientConfig> {
        self.data_client.clone()
    }
    /// Sends no client certificate, and accepts only a member as the server.
    pub(crate) fn join_client(&self) -> Arc<ClientConfig> {
        self.join_client.clone()
    }
}

/// `identity/revoked` as velo-control writes it: a signed statement (see velo-control's `signed` module).
#[derive(Deserialize)]
struct SignedList {
    signer: NodeId,
    body: Vec<u8>,
    signature: Vec<u8>,
}

#[derive(Deserialize)]
struct RevocationList {
    cluster: [u8; 32],
    _serial: u64,
    revoked: Vec<(NodeId, u64)>,
}

fn read_revoked(path: &Path, ca_certificate: &[u8]) -> Result<Vec<NodeId>, IdentityError> {
    let bytes = match read_identity_file(path) {
        Ok(bytes) => bytes,
        Err(IdentityError::Absent(_)) => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    parse_revoked(&bytes, ca_certificate).ok_or_else(|| {
        malformed(path, "it is not a list of revoked nodes signed by this cluster's authority")
    })
}

fn parse_revoked(bytes: &[u8], ca_certificate: &[u8]) -> Option<Vec<NodeId>> {
    let signed: SignedList = postcard::from_bytes(bytes).ok()?;
    let key = certificate_info(ca_certificate)?.node;
    if signed.signer != key {
        return None;
    }
    let message = [b"velo/revoked/1\0", &signed.body[..]].concat();
    aws_lc_rs::signature::UnparsedPublicKey::new(&aws_lc_rs::signature::ED25519, key.as_bytes())
        .verify(&message, &signed.signature)
        .ok()?;
    let list: RevocationList = postcard::from_bytes(&signed.body).ok()?;
    (list.cluster == cluster_of(ca_certificate)?)
        .then(|| list.revoked.into_iter().map(|(node, _)| node).collect())
}

/// Adds the revocation check to a WebPKI verifier.
#[derive(Debug)]
struct RevocationVerifier<V: ?Sized> {
    revoked: RevokedNodes,
    inner: Arc<V>,
}

impl<V: ?Sized> RevocationVerifier<V> {
    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        let info = certificate_info(certificate).ok_or(CertificateError::BadEncoding)?;
        if self.revoked.contains(&info.node) {
            return Err(CertificateError::Revoked.into());
        }
        Ok(())
    }
}

impl ServerCertVerifier for RevocationVerifier<WebPkiServerVerifier> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verified =
            self.inner.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)?;
        self.check(end_entity)?;
        Ok(verified)
    }
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

impl ClientCertVerifier for RevocationVerifier<dyn ClientCertVerifier> {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // Do not reveal the authority's name to an unauthenticated peer.
        &[]
    }
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self.inner.verify_client_cert(end_entity, intermediates, now)?;
        self.check(end_entity)?;
        Ok(verified)
    }
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
