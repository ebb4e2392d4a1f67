//! Creates clusters and joins them, with keys that follow from the seed. The product's keys come from a library that
//! calls the kernel directly.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Result;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, KeyUsagePurpose};
use velo_config::Paths;
use velo_socket::Caller;
use velo_socket::join::{JOIN_VERSION, JoinRequest, Joined, SEEDS_FILE, Token};

use super::host;
use super::velod::Sessions;

/// The start of an Ed25519 key in PKCS #8 (RFC 8410).
const KEY_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

fn create_key(path: &Path) -> Result<KeyPair> {
    let mut secret = [0; 32];
    host::fill(&mut secret);
    let key = KeyPair::try_from([KEY_PREFIX, &secret].concat())?;
    fs::create_dir_all(path.parent().expect("a key is in a folder"))?;
    fs::write(path, key.serialize_pem())?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    Ok(key)
}

pub fn create_cluster(paths: &Paths) -> Result<()> {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let certificate = authority.self_signed(&create_key(&paths.authority_key())?)?;
    fs::write(paths.authority_certificate(), certificate.pem())?;
    create_key(&paths.node_key())?;
    velo_authority::init(paths.data_dir(), "checker")?;
    Ok(())
}

pub async fn join(paths: &Paths, sponsor: &Sessions, token: &Token) -> Result<()> {
    let request = velo_authority::create_csr(&create_key(&paths.node_key())?.serialize_pem())?;
    let request = postcard::to_vec(&JoinRequest { version: JOIN_VERSION, secret: token.secret, request })?;
    let reply = sponsor.deliver(Caller::Unauthenticated(sponsor.address), request).await?;
    let joined: Joined = postcard::from_bytes(&reply)?;
    fs::write(paths.node_certificate(), velo_authority::pem(&joined.certificate))?;
    fs::write(paths.ca_certificate(), velo_authority::pem(&joined.authority))?;
    fs::write(paths.identity_dir().join(SEEDS_FILE), postcard::to_vec(&joined.members)?)?;
    fs::write(paths.join_addresses(), format!("{}\n", sponsor.address))?;
    Ok(())
}
