//! The directory service: carries out what [`velo_proto::directory`] decides.
//!
//! `service.rs` maintains the index and answers other nodes. `search.rs` searches for content. `holders.rs`
//! is what other services use.

mod holders;
mod search;
mod service;

pub(crate) use holders::Holders;
pub(crate) use search::{HolderResponse, MAX_LISTED_HOLDERS, Purpose};
pub(crate) use service::DirectoryService;
