//! Content that is used before it has arrived: trees as read-only file systems, and the memory of virtual machines.
//!
//! | module | what it does |
//! |---|---|
//! | `listing` | the table of a tree as directories and numbered entries. No I/O |
//! | `modes` | which opens of a file may go to the stored file itself |
//! | `blobs` | the files of blobs that velod hands over, and which pieces of them are here |
//! | `demands` | velod's transfers of what is read, and who supplies them with sources |
//! | `reads` | answers reads: at once, or by a few threads that wait until content arrives |
//! | `failures` | reads that have just failed, which the kernel repeats. No I/O |
//! | `profile` | which parts of a tree its readers wanted first. No I/O |
//! | `prefetch` | fetches what a profile names, and records a new one |
//! | `supply` | puts these together for a listing |
//! | `keeper` | protects the content from eviction, and brings the rest in the background |
//! | `filesystem` | the operations of FUSE |
//! | `session` | mounts, serves and unmounts |
//! | `legacy` | what a process leaves to the one that takes over its mount |
//! | `overlay` | keeps what programs change in a mount |
//! | `stale` | mounts whose process has ended |
//! | `memory` | answers the page faults of a virtual machine |
//!
//! Content comes through velod's local socket, so it is verified before anybody reads it. Small contents are checked by their own hash, too,
//! because a tree may name any pack.
#![deny(unsafe_code)]

mod blobs;
mod demands;
mod error;
mod failures;
mod filesystem;
mod keeper;
mod legacy;
mod listing;
mod memory;
mod modes;
mod overlay;
mod prefetch;
mod profile;
mod reads;
mod session;
mod stale;
mod supply;

use std::path::PathBuf;
use std::time::Duration;

use velo_object::{Named, NodeId, ObjectId, Readers, Tree};
use velo_socket::JobId;

pub use error::MountError;
pub use legacy::{ENDED, Legacy};
pub use listing::{Attributes, Child, Content, Kind, Listing, ROOT};
pub use memory::{Handshake, Memory, MemoryError, Progress};
pub use session::{Mounted, mount, succeed};
pub use stale::{mounted, replace_dead, unmount};

/// What the control service does for a mount. Each call may take seconds, and fail while that service does not run.
pub trait Control: Send + Sync + 'static {
    /// Starts a transfer of a whole tree.
    ///
    /// # Errors
    /// Why not, for people.
    fn fetch(&self, tree: ObjectId) -> Result<JobId, String>;

    /// Supplies a transfer that velod runs with sources until it ends. Those that are known so far.
    ///
    /// # Errors
    /// Why not, for people.
    fn feed(&self, job: JobId) -> Result<Vec<NodeId>, String>;

    /// What [`Self::publish_profile`] kept for a tree on any node; none where there is nothing.
    ///
    /// # Errors
    /// Why it cannot be had, for people.
    fn profile(&self, tree: ObjectId) -> Result<Option<Vec<u8>>, String>;

    /// Keeps the order in which the content of a tree was read first, for later mounts on all nodes.
    ///
    /// # Errors
    /// Why not, for people.
    fn publish_profile(&self, tree: ObjectId, profile: &[u8]) -> Result<(), String>;
}

/// What is mounted.
#[derive(Debug)]
pub enum Subject {
    /// A directory, by the table of its tree.
    Tree(ObjectId, Tree<Vec<u8>>),
    /// A single file, in a directory of its own.
    File {
        /// Its name there.
        name: Vec<u8>,
        /// Its content.
        content: Named,
    },
}

/// How content comes that is used before it is here.
#[derive(Debug, Clone, Copy)]
pub struct Fetching {
    /// Only what is read is fetched.
    pub lazy: bool,
    /// Whether the order of first reads is recorded, and followed where it is known.
    pub profile: bool,
    /// How long a read waits for its content.
    pub timeout: Duration,
}

/// How a tree is mounted.
#[derive(Debug, Clone)]
pub struct Options {
    /// What the table of mounts names as the source.
    pub source: String,
    /// How its content comes.
    pub fetching: Fetching,
    /// Whether files may be read past this process where the kernel allows it.
    pub passthrough: bool,
    /// The directory that keeps what programs change. None: nobody can change anything.
    pub changes: Option<PathBuf>,
    /// Whether programs in it can be run.
    pub exec: bool,
    /// Who may read the top directory at most.
    pub readers: Readers,
}
