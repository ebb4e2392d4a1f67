//! The certificates of the servers that use TLS.

use std::fs;
use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

/// Writes `authority.pem`, and `server.pem` with `server.key` for loopback.
pub fn write(dir: &Path) -> anyhow::Result<()> {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(DnType::CommonName, "benchmark authority");
    let authority_key = KeyPair::generate()?;
    fs::write(dir.join("authority.pem"), authority.self_signed(&authority_key)?.pem())?;

    let key = KeyPair::generate()?;
    let names = CertificateParams::new(["localhost", "127.0.0.1"].map(str::to_owned))?;
    fs::write(dir.join("server.pem"), names.signed_by(&key, &Issuer::new(authority, authority_key))?.pem())?;
    Ok(fs::write(dir.join("server.key"), key.serialize_pem())?)
}
