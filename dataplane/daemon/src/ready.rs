//! `run/velod.json`, which shows local programs that velod is ready and where it listens.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Context;
use velo_config::run_file;
use velo_object::NodeId;

/// Withdraws the file on drop.
#[derive(Debug)]
pub(crate) struct ReadyFile {
    path: PathBuf,
}

impl ReadyFile {
    /// Writes the file atomically.
    pub(crate) fn write(path: &Path, node: &NodeId, listen: &[SocketAddr]) -> anyhow::Result<Self> {
        let json = serde_json::json!({
            "pid": std::process::id(),
            "node": node.to_hex(),
            "listen": listen.iter().map(ToString::to_string).collect::<Vec<_>>(),
        });
        run_file::write(path, json.to_string().as_bytes(), 0o644)
            .with_context(|| format!("cannot write {}: velod needs its data directory", path.display()))?;
        Ok(Self { path: path.to_owned() })
    }
}

impl Drop for ReadyFile {
    fn drop(&mut self) {
        let _ = run_file::withdraw(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_exists_until_dropped() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("velod.json");
        let listen = ["127.0.0.1:7440".parse().expect("an address")];
        let ready = ReadyFile::write(&path, &NodeId::from_bytes([7; 32]), &listen).expect("written");
        let json: serde_json::Value =
            serde_json::from_slice(&std::fs::read(&path).expect("exists")).expect("JSON");
        assert_eq!(json["pid"], std::process::id());
        assert_eq!(json["node"], "07".repeat(32));
        assert_eq!(json["listen"][0], "127.0.0.1:7440");
        drop(ready);
        assert!(!path.exists());
        let refused =
            ReadyFile::write(&dir.path().join("no/such.json"), &NodeId::from_bytes([7; 32]), &listen);
        assert!(refused.is_err_and(|error| error.to_string().contains("no/such.json")));
    }
}
