//! Joins a cluster: exchanges a token for this node's identity files. Blocking; the CLI calls it before velod
//! starts.
//!
//! The secret is sent only after the server has shown a certificate from the authority whose fingerprint is
//! in the token. The key is written before the request and reused by later attempts, so a lost response does
//! not cost a second use of the token. The certificate is written last, so its presence means that the
//! identity is complete.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::server::WebPkiClientVerifier;
use rustls::{
    CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, RootCertStore, SignatureScheme,
    StreamOwned,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use velo_config::{HostPort, Paths};
use velo_object::{Failure, FailureCode, NodeId};
use velo_pacing::Backoff;
use velo_socket::join::{JOIN_VERSION, JoinRequest, Joined, MAX_JOIN_BYTES, SEEDS_FILE, Token};

use crate::identity::{self, JOIN_ALPN, certificate_info, cluster_of, server_name};

/// Connect timeout for each address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Read and write timeout. The authority takes at most 25 s to respond.
const IO_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a request is repeated while the server is busy, and the delays between the attempts.
const BUSY_TIMEOUT: Duration = Duration::from_mins(5);
const BUSY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
/// Number of connections that a server may close without a response. It does so if it has too many.
const MAX_CLOSED: u32 = 5;
/// Allowance for the framing of a response.
const ENVELOPE_BYTES: usize = 1024;

/// Number of join addresses that a node remembers.
const MAX_JOIN_ADDRESSES: usize = 8;

/// An error joining a cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// This node is a member already.
    #[error("{} exists: this node belongs to a cluster already", .0.display())]
    Member(PathBuf),
    /// This node is a member of another cluster.
    #[error(
        "the token is from another cluster than the one that this node belongs to: to move the node there with \
         its content, stop it, remove `identity` and `authority` from {}, and join again",
        .0.display()
    )]
    OtherCluster(PathBuf),
    /// The token has expired.
    #[error("the token has expired: make another with `velo cluster token` (and compare the clocks)")]
    Expired,
    /// The server cannot be reached.
    #[error("cannot reach {address}: {error}{}", remedy(error))]
    Unreachable {
        /// The server's address as given.
        address: String,
        /// The I/O error.
        error: io::Error,
    },
    /// The server does not belong to the cluster that issued the token.
    #[error("{address} does not belong to the cluster that issued the token: {error}")]
    WrongCluster {
        /// The server's address as given.
        address: String,
        /// The TLS error.
        error: String,
    },
    /// The cluster refused the request.
    #[error("{address}: {reason}")]
    Refused {
        /// The server's address as given.
        address: String,
        /// The server's code and message.
        reason: Failure,
    },
    /// The response is invalid.
    #[error("{address} sent an invalid response: {reason}")]
    InvalidResponse {
        /// The server's address as given.
        address: String,
        /// Description of the defect.
        reason: String,
    },
    /// A file cannot be written.
    #[error("{}: {error}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        error: io::Error,
    },
    /// Generating the key or the certificate signing request failed.
    #[error("cannot generate a key: {0}")]
    Key(#[from] rcgen::Error),
}

fn remedy(error: &io::Error) -> &'static str {
    use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
    match error.kind() {
        ConnectionRefused => "; check that a node runs there, and that this is the port of its `net.listen`",
        TimedOut | HostUnreachable | NetworkUnreachable => {
            "; check the address, and that firewalls let TCP and UDP through to this port"
        }
        _ => "",
    }
}

/// Joins the cluster that issued the token, writes `identity/`, and returns this node's id. `address`
/// (`HOST:PORT`) is any member. If it is busy, the request is repeated, and `on_busy` is called once.
///
/// # Errors
/// [`JoinError`].
pub fn join(
    data_dir: &Path,
    address: &str,
    token: &Token,
    on_busy: impl FnOnce(),
) -> Result<NodeId, JoinError> {
    let paths = Paths::new(data_dir.to_owned());
    if paths.node_certificate().exists() {
        return Err(JoinError::Member(paths.node_certificate()));
    }
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    if token.expires_s <= now_s {
        return Err(JoinError::Expired);
    }
    let key = load_or_create_key(&paths)?;
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    let request = params.serialize_request(&key)?.der().to_vec();
    let request = JoinRequest { version: JOIN_VERSION, secret: token.secret, request };
    let joined = repeat_while_busy(|| send_request(address, token, &request), on_busy)?;
    let invalid_response =
        |reason: &str| JoinError::InvalidResponse { address: address.to_owned(), reason: reason.to_owned() };
    let node = verify_certificate(&joined, token, &key).map_err(|reason| invalid_response(&reason))?;
    let members =
        postcard::to_vec(&joined.members).map_err(|_| invalid_response("cannot encode the member list"))?;
    write_atomically(&paths.identity_dir().join(SEEDS_FILE), &members, 0o644)?;
    write_atomically(&paths.ca_certificate(), encode_pem(&joined.authority).as_bytes(), 0o644)?;
    write_atomically(&paths.node_certificate(), encode_pem(&joined.certificate).as_bytes(), 0o644)?;
    Ok(node)
}

/// Checks that a member's token is from its own cluster. The token may be expired or used.
///
/// # Errors
/// [`JoinError::OtherCluster`], or the authority's certificate cannot be read.
pub fn check_same_cluster(paths: &Paths, token: &Token) -> Result<(), JoinError> {
    let path = paths.ca_certificate();
    let certificate = CertificateDer::from_pem_file(&path)
        .map_err(|error| JoinError::Io { path, error: io::Error::other(error) })?;
    if cluster_of(&certificate) == Some(token.cluster) {
        Ok(())
    } else {
        Err(JoinError::OtherCluster(paths.data_dir().to_owned()))
    }
}

/// Stores an address at which velo-control looks for the cluster when it has lost members.
///
/// # Errors
/// The file cannot be written.
pub fn remember_join_address(paths: &Paths, address: &HostPort) -> Result<(), JoinError> {
    let mut addresses = paths.read_join_addresses();
    if addresses.first() == Some(address) {
        return Ok(());
    }
    addresses.retain(|known| known != address);
    addresses.insert(0, address.clone());
    let lines: Vec<String> = addresses.iter().take(MAX_JOIN_ADDRESSES).map(ToString::to_string).collect();
    write_atomically(&paths.join_addresses(), (lines.join("\n") + "\n").as_bytes(), 0o644)
}

/// Loads the key of an interrupted attempt, or generates one.
fn load_or_create_key(paths: &Paths) -> Result<rcgen::KeyPair, JoinError> {
    let path = paths.node_key();
    match fs::read_to_string(&path) {
        Ok(text) => return Ok(rcgen::KeyPair::from_pem(&text)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(JoinError::Io { path, error }),
    }
    let dir = paths.identity_dir();
    // Other users must be able to traverse the parent directory to reach the local socket.
    let create_dir = |path: &Path, mode| fs::DirBuilder::new().recursive(true).mode(mode).create(path);
    let parent_created = dir.parent().map_or(Ok(()), |parent| create_dir(parent, 0o711));
    let created = parent_created.and_then(|()| create_dir(&dir, 0o700));
    created.map_err(|error| JoinError::Io { path: dir, error })?;
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519)?;
    write_atomically(&path, key.serialize_pem().as_bytes(), 0o600)?;
    Ok(key)
}

/// Writes a temporary file, syncs it and renames it to `path`.
fn write_atomically(path: &Path, bytes: &[u8], mode: u32) -> Result<(), JoinError> {
    let temporary = path.with_extension("new");
    let written = (|| {
        let _ = fs::remove_file(&temporary);
        let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        fs::File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()
    })();
    written.map_err(|error| JoinError::Io { path: path.to_owned(), error })
}

/// Encodes a certificate as PEM (RFC 7468).
fn encode_pem(der: &[u8]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new("CERTIFICATE", der), config)
}

/// Verifies the issued certificate in the same way as peers will.
fn verify_certificate(joined: &Joined, token: &Token, key: &rcgen::KeyPair) -> Result<NodeId, String> {
    let node_certificate = CertificateDer::from(joined.certificate.clone());
    let ca_certificate = CertificateDer::from(joined.authority.clone());
    if cluster_of(&ca_certificate) != Some(token.cluster) {
        return Err("the authority's certificate does not match".to_owned());
    }
    let info = certificate_info(&node_certificate).ok_or("cannot parse the issued certificate")?;
    if info.node.as_bytes()[..] != *key.public_key_raw() {
        return Err("the certificate is for a different key".to_owned());
    }
    let roots = root_store(&ca_certificate).map_err(|error| error.to_string())?;
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, identity::crypto_provider());
    let verifier = verifier.build().map_err(|error| error.to_string())?;
    verifier
        .verify_client_cert(&node_certificate, &[], UnixTime::now())
        .map_err(|error| error.to_string())?;
    Ok(info.node)
}

fn root_store(ca_certificate: &CertificateDer<'_>) -> Result<Arc<RootCertStore>, rustls::Error> {
    let mut roots = RootCertStore::empty();
    roots.add(ca_certificate.clone().into_owned())?;
    Ok(Arc::new(roots))
}

fn connect(address: &str) -> io::Result<TcpStream> {
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the host name resolves to no address");
    let addresses: Vec<SocketAddr> = address.to_socket_addrs()?.take(16).collect();
    for address in addresses {
        match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
            Ok(stream) => {
                stream.set_read_timeout(Some(IO_TIMEOUT))?;
                stream.set_write_timeout(Some(IO_TIMEOUT))?;
                return Ok(stream);
            }
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

fn repeat_while_busy(
    mut attempt: impl FnMut() -> Result<Joined, JoinError>,
    on_busy: impl FnOnce(),
) -> Result<Joined, JoinError> {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    let started = Instant::now();
    let mut backoff = BUSY_BACKOFF;
    let mut on_busy = Some(on_busy);
    let mut closed = 0;
    loop {
        let result = attempt();
        let is_busy = match &result {
            Err(JoinError::Refused { reason, .. }) => reason.code == FailureCode::Busy,
            Err(JoinError::Unreachable { error, .. }) => {
                closed += 1;
                matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof) && closed <= MAX_CLOSED
            }
            _ => false,
        };
        if !is_busy || started.elapsed() >= BUSY_TIMEOUT {
            return result;
        }
        on_busy.take().into_iter().for_each(|notify| notify());
        // Machines that started together must not return together.
        let share = f64::from(getrandom::u32().unwrap_or(0)) / f64::from(u32::MAX);
        std::thread::sleep(backoff.next_delay().mul_f64(0.5 + share));
    }
}

fn send_request(address: &str, token: &Token, request: &JoinRequest) -> Result<Joined, JoinError> {
    let unreachable = |error| JoinError::Unreachable { address: address.to_owned(), error };
    let invalid_response =
        |reason: String| JoinError::InvalidResponse { address: address.to_owned(), reason };
    let wrong_cluster = |error: &dyn std::fmt::Display| JoinError::WrongCluster {
        address: address.to_owned(),
        error: error.to_string(),
    };
    let mut tcp = connect(address).map_err(unreachable)?;
    let config = client_config(token.cluster).map_err(|error| invalid_response(error.to_string()))?;
    let mut tls =
        ClientConnection::new(config, any_member()).map_err(|error| invalid_response(error.to_string()))?;
    while tls.is_handshaking() {
        let tls_error = |error: &io::Error| error.get_ref().and_then(|inner| inner.downcast_ref().cloned());
        tls.complete_io(&mut tcp).map_err(|error| match tls_error(&error) {
            Some(rustls::Error::InvalidCertificate(_)) => wrong_cluster(&error),
            Some(error) => {
                invalid_response(format!("{error}; give the address on which a velod listens (`net.listen`)"))
            }
            None => unreachable(error),
        })?;
    }
    let mut stream = StreamOwned::new(tls, tcp);
    let bytes = postcard::to_vec(request).map_err(|error| invalid_response(error.to_string()))?;
    let response = (|| {
        stream.write_all(&(bytes.len() as u32).to_le_bytes())?;
        stream.write_all(&bytes)?;
        stream.flush()?;
        let mut len = [0; 4];
        stream.read_exact(&mut len)?;
        let len = u32::from_le_bytes(len) as usize;
        if len > MAX_JOIN_BYTES + ENVELOPE_BYTES {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("response too large: {len} bytes"),
            ));
        }
        let mut bytes = vec![0; len];
        stream.read_exact(&mut bytes)?;
        Ok(bytes)
    })();
    let reply: Result<Vec<u8>, Failure> = postcard::from_bytes(&response.map_err(unreachable)?)
        .map_err(|_| invalid_response("malformed message".to_owned()))?;
    let joined = reply.map_err(|reason| JoinError::Refused { address: address.to_owned(), reason })?;
    postcard::from_bytes(&joined).map_err(|_| invalid_response("incompatible protocol version".to_owned()))
}

/// Returns the server name for [`client_config`].
pub(crate) fn any_member() -> ServerName<'static> {
    ServerName::try_from("join.velo").expect("a DNS name")
}

/// Configures a client without a certificate that accepts every member of a cluster.
pub(crate) fn client_config(cluster: [u8; 32]) -> Result<Arc<ClientConfig>, rustls::Error> {
    let provider = identity::crypto_provider();
    let verifier = Arc::new(FingerprintVerifier { cluster, provider: provider.clone() });
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    config.alpn_protocols = vec![JOIN_ALPN.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    Ok(Arc::new(config))
}

/// Accepts a server only if the CA that issued its certificate is in its chain and matches the token's
/// fingerprint.
#[derive(Debug)]
struct FingerprintVerifier {
    cluster: [u8; 32],
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for FingerprintVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let ca_certificate =
            intermediates.iter().find(|certificate| cluster_of(certificate) == Some(self.cluster));
        let ca_certificate = ca_certificate.ok_or(CertificateError::UnknownIssuer)?;
        let info = certificate_info(end_entity).ok_or(CertificateError::BadEncoding)?;
        // Any node is acceptable, but the name in the certificate must match its key.
        WebPkiServerVerifier::builder_with_provider(root_store(ca_certificate)?, self.provider.clone())
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?
            .verify_server_cert(end_entity, &[], &server_name(&info.node), ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("TLS 1.2 is not supported".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(
            message,
            certificate,
            signature,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pem_round_trips() {
        for len in 0..200u8 {
            let der: Vec<u8> = (0..len).map(|byte| byte.wrapping_mul(37)).collect();
            let decoded = CertificateDer::from_pem_slice(encode_pem(&der).as_bytes()).expect("well-formed");
            assert_eq!(decoded.as_ref(), der);
        }
    }

    #[test]
    fn an_expired_token_or_existing_membership_fails_before_connecting() {
        let dir = tempfile::tempdir().expect("a directory");
        let expired = Token { cluster: [1; 32], secret: [2; 16], expires_s: 1 };
        assert!(matches!(join(dir.path(), "127.0.0.1:9", &expired, || ()), Err(JoinError::Expired)));
        fs::create_dir(dir.path().join("identity")).expect("created");
        fs::write(dir.path().join("identity/node.crt"), "x").expect("written");
        let good = Token { expires_s: u64::MAX, ..expired };
        assert!(matches!(join(dir.path(), "127.0.0.1:9", &good, || ()), Err(JoinError::Member(_))));
    }
}
