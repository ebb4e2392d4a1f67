//! The certificate with which the hosts' nodes serve their API to pods. The authority creates it, and keeps it in the
//! Secret of the join token.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use anyhow::Context as _;
use velo_context::node::Node;

use super::api::Api;

/// The key of the Secret, and the file in the data directory. The private key precedes the certificate.
const NAME: &str = "kubernetes-api.pem";

/// Returns the certificate without its key, and creates it if necessary.
pub(crate) fn publish(api: &Api, secret: &str, host_names: &[String]) -> anyhow::Result<String> {
    let pem = api.secret(&api.namespace, secret)?.remove(NAME).unwrap_or_default();
    if let Some(start) =
        pem.find("-----BEGIN CERTIFICATE").filter(|start| !pem[*start..].contains("PRIVATE KEY"))
    {
        return Ok(pem[start..].to_owned());
    }
    let created = rcgen::generate_simple_self_signed(host_names)?;
    api.set_secret(
        &api.namespace,
        secret,
        NAME,
        &(created.signing_key.serialize_pem() + &created.cert.pem()),
    )?;
    Ok(created.cert.pem())
}

pub(crate) fn path(node: &Node) -> PathBuf {
    node.data_dir().join(NAME)
}

/// Copies the certificate to [`path`], where it outlasts an outage of the API server.
pub(crate) fn install(node: &Node, api: &Api, secret: &str) -> anyhow::Result<()> {
    let pem = api
        .secret(&api.namespace, secret)?
        .remove(NAME)
        .context("the authority's pod has not created it yet")?;
    let path = path(node);
    if !std::fs::read_to_string(&path).is_ok_and(|saved| saved == pem) {
        let new = path.with_extension("new");
        let mut file =
            std::fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
        file.write_all(pem.as_bytes())?;
        file.sync_all()?;
        std::fs::rename(new, path)?;
    }
    Ok(())
}
