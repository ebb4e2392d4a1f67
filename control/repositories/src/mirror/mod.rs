//! Mirrors: repositories that follow a forge.
//!
//! A mirror is an ordinary replicated repository whose primary fetches from the forge instead of accepting
//! pushes. Before a node lists refs for a client, it has the primary check the forge, and waits for the
//! resulting update.
//!
//! **Invariant:** the name of a mirror contains the hash of its URL, and the Git endpoint serves such a name
//! only after that URL has admitted the caller.

mod access;
mod coalesce;
mod fetcher;
mod forge;
mod listing;
mod organisation;
mod poller;
mod service;
mod sources;

pub use access::Verdict;
pub use forge::LFS_JSON;
pub(super) use poller::poll;
pub use service::Mirrors;
pub use sources::Upstream;
