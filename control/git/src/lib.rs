//! Operations on the Git repositories that Velo replicates.
//!
//! Commands run the real `git` ([`Git`]), in a clean environment and with bounded output. The formats of the
//! log come from [`velo_proto::repository`]. velo-control decides when to call these operations.
#![forbid(unsafe_code)]

mod apply;
mod chain;
mod flush;
mod fsck;
mod git;
mod hook;
mod index;
mod install;
mod lfs;
mod lock;
mod name;
mod oid;
mod pack;
mod packet;
mod quarantine;
mod receive;
mod refs;
mod relay;
mod snapshot;
mod update;
mod update_ref;

pub use apply::{Applied, CONFLICTS, Wanted};
pub use chain::{Chain, ChainError, Link, Meeting, Position};
pub use flush::flush_changes;
pub use git::{Git, GitError, git_program};
pub use hook::{HookNode, Watcher, install_hook, remove_hook, watchers};
pub use index::ObjectLocation;
pub use install::{Source, install, remove_unfinished};
pub use lfs::{LargeFile, LargeOid, StoredFile};
pub use name::{MAX_NAME_BYTES, RepositoryName, RepositoryNameError, check_ref_name};
pub use oid::{ObjectFormat, Oid, OidError};
pub use pack::ObjectFile;
pub use quarantine::Quarantine;
pub use receive::{Witness, receive};
pub use refs::{changes_in_text, is_reserved, symbolic_refs, with_symbolic};
pub use snapshot::{FileBlob, Snapshot, VERSION as SNAPSHOT_VERSION};
pub use update::{Acknowledgement, EARLIER, RefChange, Update, UpdateError, VERSION as UPDATE_VERSION};

/// The refs of a repository: name → object id.
pub type Refs = std::collections::BTreeMap<String, Oid>;
