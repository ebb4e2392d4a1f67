//! The certificate authority of the cluster: its key, the certificates that it issues, join tokens, and
//! revocations.
//!
//! Its files are in `authority/` of the data directory, on the node where `velo cluster init` ran and on
//! those that got a copy. Other nodes have only its certificate.
#![forbid(unsafe_code)]

use std::fs;
use std::path::{Path, PathBuf};

use velo_config::Paths;
use velo_object::{Failure, FailureCode, NodeId};
use velo_peers::authority::AuthorityCopy;
use velo_socket::Member;
use velo_socket::join::SEEDS_FILE;

mod backup;
mod files;
mod gossip_key;
pub mod identity;
mod issue;
mod revocation;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod tokens;

pub use files::{read, replace};
pub use gossip_key::{is_rotation_due, next_epoch};
pub use issue::{Authority, certificate_name, cluster_of, create_csr, pem, public_key, signed_by};
pub use revocation::{MergeOutcome, RevocationList, Revocations, Revoked};
pub use tokens::Tokens;
pub use velo_peers::membership::CERTIFICATE_LIFETIME;

/// A failed operation on the authority or an identity.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AuthorityError {
    /// `init` or `import` would overwrite something.
    #[error("{0} already exists: this node belongs to a cluster; choose another data directory")]
    Exists(PathBuf),
    /// There is no authority here.
    #[error(
        "no authority in {0}: run this on a node that holds it, such as the one where `velo cluster init` ran"
    )]
    Absent(PathBuf),
    /// A file could not be read or written.
    #[error("{path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// A file or message is invalid.
    #[error("{what} cannot be used: {reason}")]
    Malformed {
        /// A description of the input.
        what: String,
        /// The reason.
        reason: String,
    },
    /// The passphrase is wrong, or the backup was changed.
    #[error("cannot decrypt the backup: the passphrase is wrong or the file was changed")]
    Passphrase,
    /// The caller may not join (or renew).
    #[error("{0}")]
    Refused(String),
}

impl From<AuthorityError> for Failure {
    fn from(error: AuthorityError) -> Self {
        let code = match &error {
            AuthorityError::Exists(_) => FailureCode::Conflict,
            AuthorityError::Absent(_) | AuthorityError::Passphrase | AuthorityError::Refused(_) => {
                FailureCode::Denied
            }
            AuthorityError::Malformed { .. } => FailureCode::Invalid,
            AuthorityError::Io { .. } => FailureCode::Other,
        };
        Self::new(code, error)
    }
}

/// The result of creating a cluster or restoring its authority.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Initialised {
    /// The cluster's id: 64 hexadecimal digits, the BLAKE3 hash of the authority's public key.
    pub cluster: String,
    /// This node.
    pub node: NodeId,
}

/// Creates a cluster: the key and certificate of an authority called `name`, and those of this node.
/// Overwrites nothing, and resumes an interrupted call.
///
/// # Errors
/// [`AuthorityError::Exists`] if the data directory belongs to a cluster already; [`AuthorityError::Io`].
pub fn init(data_dir: &Path, name: &str) -> Result<Initialised, AuthorityError> {
    let files = Paths::new(data_dir.to_owned());
    if files.node_certificate().exists() {
        return Err(AuthorityError::Exists(files.identity_dir()));
    }
    if !files.authority_key().exists() {
        let (key, certificate) = Authority::generate(name)?;
        write_authority(&files, &key, &certificate)?;
    }
    let authority = Authority::open(data_dir)?;
    Ok(Initialised {
        cluster: hex::encode(authority.cluster()),
        node: create_node_identity(&files, &authority)?,
    })
}

/// Writes `authority/`. The key comes last, because it marks the directory as complete.
fn write_authority(files: &Paths, key: &str, certificate: &str) -> Result<(), AuthorityError> {
    files::create_private_dir(&files.authority_dir())?;
    files::replace(&files.authority_certificate(), certificate.as_bytes(), 0o644)?;
    files::replace(&files.authority_key(), key.as_bytes(), 0o600)
}

/// Reads the authority for transfer to another member.
pub fn read_copy(files: &Paths) -> Result<AuthorityCopy, AuthorityError> {
    let read_text =
        |path: PathBuf| Ok::<_, AuthorityError>(String::from_utf8_lossy(&read(&path)?).into_owned());
    Ok(AuthorityCopy {
        key: read_text(files.authority_key())?,
        certificate: read_text(files.authority_certificate())?,
    })
}

/// Stores a copy of the authority from another member, after checking its cluster id.
pub fn store_copy(
    files: &Paths,
    cluster: &[u8; 32],
    copy: &AuthorityCopy,
) -> Result<Authority, AuthorityError> {
    let authority = Authority::from_pem(&copy.key, &copy.certificate)?;
    if authority.cluster() != *cluster {
        return Err(AuthorityError::Refused("this is the authority of another cluster".to_owned()));
    }
    write_authority(files, &copy.key, &copy.certificate)?;
    Ok(authority)
}

/// Removes the authority from this node. The key goes first, because it marks the directory as complete.
pub fn remove_copy(files: &Paths) -> Result<(), AuthorityError> {
    for path in [files.authority_key(), files.authority_tokens(), files.authority_certificate()] {
        match fs::remove_file(&path) {
            Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
                return Err(AuthorityError::Io { path, source });
            }
            _ => {}
        }
    }
    Ok(())
}

/// Creates this node's key and certificate with the local authority. The certificate is written last.
fn create_node_identity(files: &Paths, authority: &Authority) -> Result<NodeId, AuthorityError> {
    files::create_private_dir(&files.identity_dir())?;
    let key = if files.node_key().exists() {
        let pem = String::from_utf8_lossy(&files::read(&files.node_key())?).into_owned();
        rcgen::KeyPair::from_pem(&pem)
    } else {
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519)
    };
    let key = key.map_err(|error| AuthorityError::Malformed {
        what: files.node_key().display().to_string(),
        reason: error.to_string(),
    })?;
    let certificate = authority.certify(&key, CERTIFICATE_LIFETIME)?;
    files::replace(&files.node_key(), key.serialize_pem().as_bytes(), 0o600)?;
    files::replace(&files.ca_certificate(), authority.certificate_pem().as_bytes(), 0o644)?;
    files::replace(&files.node_certificate(), certificate.as_bytes(), 0o644)?;
    let bytes: [u8; 32] = key.public_key_raw().try_into().map_err(|_| AuthorityError::Malformed {
        what: files.node_key().display().to_string(),
        reason: "not an ed25519 key".to_owned(),
    })?;
    Ok(NodeId::from_bytes(bytes))
}

/// Returns an encrypted backup of the authority's key, certificate and revocation list, with `members` as
/// seeds. Tokens are omitted, because they may be used after the backup.
///
/// # Errors
/// [`AuthorityError::Absent`], [`AuthorityError::Io`].
pub fn export(data_dir: &Path, passphrase: &str, members: Vec<Member>) -> Result<Vec<u8>, AuthorityError> {
    let files = Paths::new(data_dir.to_owned());
    Authority::open(data_dir)?;
    let read_text =
        |path: PathBuf| Ok::<_, AuthorityError>(String::from_utf8_lossy(&files::read(&path)?).into_owned());
    let read_optional = |path: PathBuf| if path.exists() { files::read(&path).map(Some) } else { Ok(None) };
    let contents = backup::Contents {
        key: read_text(files.authority_key())?,
        certificate: read_text(files.authority_certificate())?,
        tokens: None,
        revoked: read_optional(files.revoked())?,
        members,
    };
    backup::seal(&contents, passphrase)
}

/// Restores a backup on a node of the same cluster, or on a new node, which becomes a member. Earlier tokens
/// become invalid, because they may have been used since.
///
/// # Errors
/// [`AuthorityError::Passphrase`], [`AuthorityError::Exists`], [`AuthorityError::Malformed`],
/// [`AuthorityError::Io`].
pub fn import(data_dir: &Path, backup: &[u8], passphrase: &str) -> Result<Initialised, AuthorityError> {
    let files = Paths::new(data_dir.to_owned());
    if files.authority_key().exists() {
        return Err(AuthorityError::Exists(files.authority_dir()));
    }
    let contents = backup::open(backup, passphrase)?;
    let authority = Authority::from_pem(&contents.key, &contents.certificate)?;
    let is_member = files.node_certificate().exists();
    if is_member && identity::Identity::load(data_dir)?.cluster != authority.cluster() {
        return Err(AuthorityError::Exists(files.identity_dir()));
    }
    files::create_private_dir(&files.authority_dir())?;
    match fs::remove_file(files.authority_tokens()) {
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
            return Err(AuthorityError::Io { path: files.authority_tokens(), source });
        }
        _ => {}
    }
    write_authority(&files, &contents.key, &contents.certificate)?;
    let node = if is_member {
        identity::Identity::load(data_dir)?.node
    } else {
        files::create_private_dir(&files.identity_dir())?;
        let members = postcard::to_vec(&contents.members).expect("plain data");
        files::replace(&files.identity_dir().join(SEEDS_FILE), &members, 0o644)?;
        create_node_identity(&files, &authority)?
    };
    if let Some(revoked) = &contents.revoked
        && fs::metadata(files.revoked()).is_err()
    {
        files::replace(&files.revoked(), revoked, 0o644)?;
    }
    Ok(Initialised { cluster: hex::encode(authority.cluster()), node })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Identity;

    #[test]
    fn init_makes_a_cluster_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let created = init(dir.path(), "lab").expect("a cluster");
        let identity = Identity::load(dir.path()).expect("its identity");
        assert_eq!((identity.node, hex::encode(identity.cluster)), (created.node, created.cluster.clone()));
        assert!(identity.expires_ms > velo_runtime::now_ms() + 29 * 24 * 3_600_000);
        let mode = |path: PathBuf| {
            use std::os::unix::fs::PermissionsExt;
            fs::metadata(path).expect("a file").permissions().mode() & 0o777
        };
        let files = Paths::new(dir.path().to_owned());
        assert_eq!((mode(files.node_key()), mode(files.authority_key())), (0o600, 0o600));
        assert!(matches!(init(dir.path(), "lab"), Err(AuthorityError::Exists(_))));

        // After an interruption before the node's certificate, the next call resumes with the same authority.
        fs::remove_file(files.node_certificate()).expect("removed");
        assert_eq!(init(dir.path(), "other").expect("finished"), created);
    }

    #[test]
    fn restoring_a_backup_requires_its_passphrase() {
        let dir = tempfile::tempdir().expect("a directory");
        let other = tempfile::tempdir().expect("a directory");
        let created = init(dir.path(), "lab").expect("a cluster");
        let backup = export(dir.path(), "correct horse", vec![]).expect("a backup");
        assert!(!backup.windows(11).any(|w| w == b"PRIVATE KEY"), "encrypted");
        assert!(matches!(import(other.path(), &backup, "wrong"), Err(AuthorityError::Passphrase)));
        let mut changed = backup.clone();
        *changed.last_mut().expect("bytes") ^= 1;
        assert!(matches!(import(other.path(), &changed, "correct horse"), Err(AuthorityError::Passphrase)));
        assert!(import(other.path(), b"VELOBAK", "correct horse").is_err());
        let restored = import(other.path(), &backup, "correct horse").expect("imported");
        assert_eq!(restored.cluster, created.cluster);
        assert_ne!(restored.node, created.node, "the import creates a new identity");
        assert!(import(other.path(), &backup, "correct horse").is_err(), "overwrites nothing");
        assert!(matches!(export(Path::new("/nonexistent"), "x", vec![]), Err(AuthorityError::Absent(_))));
    }

    #[test]
    fn a_token_that_was_used_after_the_backup_stays_used() {
        let dir = tempfile::tempdir().expect("a directory");
        let other = tempfile::tempdir().expect("a directory");
        let created = init(dir.path(), "lab").expect("a cluster");
        let files = Paths::new(dir.path().to_owned());
        let tokens = Tokens::open(&files).expect("a missing file loads as empty");
        tokens.add(b"secret", 1, u64::MAX, 0).expect("a token");
        // Earlier releases included the tokens in the backup.
        let read_text = |path: PathBuf| fs::read_to_string(path).expect("a file");
        let contents = backup::Contents {
            key: read_text(files.authority_key()),
            certificate: read_text(files.authority_certificate()),
            tokens: fs::read(files.authority_tokens()).ok(),
            revoked: None,
            members: vec![],
        };
        let backup = backup::seal(&contents, "correct horse").expect("a backup");
        tokens.redeem(b"secret", created.node, 1).expect("its only use");
        let restored = import(other.path(), &backup, "correct horse").expect("imported");
        let tokens = Tokens::open(&Paths::new(other.path().to_owned())).expect("none");
        assert!(tokens.redeem(b"secret", restored.node, 1).is_err());
    }

    #[test]
    fn certificates_ignore_requested_names() {
        let dir = tempfile::tempdir().expect("a directory");
        init(dir.path(), "lab").expect("a cluster");
        let authority = Authority::open(dir.path()).expect("the authority");
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key");
        let mut params = rcgen::CertificateParams::new(vec!["evil.example".to_owned()]).expect("params");
        params.is_ca = rcgen::IsCa::NoCa;
        let csr = params.serialize_request(&key).expect("a request");
        let (node, der) = authority.issue(csr.der(), CERTIFICATE_LIFETIME).expect("a certificate");
        assert_eq!(&node.as_bytes()[..], key.public_key_raw());
        assert_eq!(public_key(&der).expect("its key"), node);
        let (_, parsed) = x509_parser::parse_x509_certificate(&der).expect("DER");
        let names = parsed
            .subject_alternative_name()
            .expect("well formed")
            .expect("exists")
            .value
            .general_names
            .clone();
        assert_eq!(format!("{names:?}"), format!("[DNSName({:?})]", certificate_name(&node)));
        assert!(!parsed.is_ca());
        let (_, ca) = x509_parser::parse_x509_certificate(authority.certificate()).expect("DER");
        assert_eq!(parsed.issuer(), ca.subject());

        let mut forged = csr.der().to_vec();
        *forged.last_mut().expect("bytes") ^= 1;
        assert!(authority.issue(&forged, CERTIFICATE_LIFETIME).is_err(), "invalid CSR signature");
        let ecdsa = rcgen::KeyPair::generate().expect("a key");
        let csr = rcgen::CertificateParams::default().serialize_request(&ecdsa).expect("a request");
        assert!(authority.issue(csr.der(), CERTIFICATE_LIFETIME).is_err(), "another kind of key");
        assert!(authority.issue(b"garbage", CERTIFICATE_LIFETIME).is_err());
    }
}
