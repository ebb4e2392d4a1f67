//! The directory service, which executes the decisions of [`velo_peers::directory`].
//!
//! `service.rs` maintains the index and responds to other nodes. `search.rs` searches for content.
//! `sweep.rs` asks all members if the index lists no holder. `holders.rs` is the interface for other services.

mod aliases;
mod holders;
mod search;
mod service;
mod sweep;

pub use aliases::Aliases;
pub use holders::Holders;
pub use search::{HolderResponse, MAX_LISTED_HOLDERS, Purpose};
pub use service::DirectoryService;
