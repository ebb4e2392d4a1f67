//! The operations that environments need from a node.

use std::path::Path;

use anyhow::Result;
use velo_object::ObjectId;

/// The current value of a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NameState {
    /// Its target.
    pub id: ObjectId,
    /// Increased by every change.
    pub version: u64,
}

/// Names, content and the user's terminal.
pub trait Cluster: Sync {
    /// Reads a name.
    fn name(&self, name: &str) -> Result<Option<NameState>>;
    /// Sets a name. Returns false if it is not at the version `expect`, where 0 means absent.
    fn set_name(&self, name: &str, id: ObjectId, expect: Option<u64>) -> Result<bool>;
    /// Removes a name, if it is at the version `expect`.
    fn remove_name(&self, name: &str, expect: Option<u64>) -> Result<()>;
    /// Returns for each id whether a reachable node or the origin has all of it.
    fn available(&self, ids: &[ObjectId]) -> Result<Vec<bool>>;
    /// Stores a directory as evictable content.
    fn put(&self, dir: &Path) -> Result<ObjectId>;
    /// Fetches content into the node's store.
    fn fetch(&self, ids: &[ObjectId]) -> Result<()>;
    /// Writes a verified copy of content, which shares no inode with the store.
    fn get(&self, id: ObjectId, dest: &Path) -> Result<()>;
    /// Returns the table of a fetched tree.
    fn table(&self, id: ObjectId) -> Result<Vec<u8>>;
    /// Shows a line of progress.
    fn note(&self, text: &str);
    /// Fails if the user has interrupted the command.
    fn check_interrupt(&self) -> Result<()>;
}
