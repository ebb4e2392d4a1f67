//! Mirrors: repositories that follow a forge.
//!
//! A mirror is an ordinary replicated repository whose primary fetches from the forge instead of accepting pushes.
//! A client gets its refs from the forge, through its own node, and its objects from the mirror (`clients.rs`). The
//! primary fetches only the parts that clients miss, and all refs at each poll (`fetcher.rs`).
//!
//! **Invariant:** the name of a mirror contains the hash of its URL, and the Git endpoint serves such a name
//! only after that URL has admitted the caller. The operator's secret for outages is the only exception.

mod access;
mod budget;
mod clients;
mod coalesce;
mod downloads;
mod fetcher;
mod forge;
mod http;
mod lfs;
mod listing;
mod locate;
mod organisation;
mod poller;
mod remote_refs;
mod service;
mod sources;
mod token_file;

pub use access::{Caller, Verdict};
pub use clients::{Clients, Listing, ListingRequest};
pub use forge::LFS_JSON;
pub use http::{ForgeRequest, Reply};
pub(super) use poller::start_polling;
pub use service::Mirrors;
pub use sources::Upstream;
