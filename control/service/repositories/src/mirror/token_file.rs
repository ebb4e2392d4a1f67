//! The file with the token of a source. The node on which the source was added reads it again, so that the token can
//! be renewed.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use velo_object::NodeId;

const MAX_TOKEN_BYTES: u64 = 16 << 10;

/// The place of a token.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct TokenFile {
    node: NodeId,
    pub(super) path: PathBuf,
    /// User, group and mode. They must stay, or a link could make the node send any of its files to the forge.
    owner: [u32; 3],
}

fn read(path: &Path) -> Option<(String, [u32; 3])> {
    // Opening a pipe would block.
    path.metadata().ok().filter(|metadata| metadata.is_file() && metadata.len() <= MAX_TOKEN_BYTES)?;
    let file = File::open(path).ok()?;
    let mut text = String::new();
    let metadata = file.metadata().ok()?;
    file.take(MAX_TOKEN_BYTES).read_to_string(&mut text).ok()?;
    let token = velo_config::text::trim(&text).trim();
    let is_token = !token.is_empty() && !token.contains(char::is_control);
    is_token.then(|| (token.to_owned(), [metadata.uid(), metadata.gid(), metadata.mode()]))
}

impl TokenFile {
    /// Returns `None` unless the file has this token, which shows that the caller can read it.
    pub(super) fn open(node: NodeId, path: PathBuf, token: &str) -> Option<Self> {
        let (content, owner) = read(&path)?;
        (content == token).then_some(Self { node, path, owner })
    }

    /// Returns the present token, if the file is on this node.
    pub(super) fn token(&self, node: NodeId) -> Option<String> {
        let (token, owner) = read((node == self.node).then_some(&self.path)?)?;
        (owner == self.owner).then_some(token)
    }
}
