//! The lowest layer of velo-control: members, names, the directory, fetching by id, replication and retention.
//!
//! [`Core`] holds these services. A higher layer adds its own, and serves their requests from other nodes
//! through [`Layer`].
#![forbid(unsafe_code)]

pub mod access;
pub mod audit;
pub mod backup;
pub mod cluster;
pub mod directory;
pub mod drafts;
pub mod etcd;
pub mod leaving;
pub mod loops;
pub mod metadata;
pub mod metrics;
pub mod names;
pub mod peer_requests;
pub mod peers;
pub mod relay;
pub mod replication;
pub mod resolve;
pub mod retention;
pub mod room;
mod services;
pub mod start;
pub mod sync;
pub mod table;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod transfers;
pub mod velod;

pub use peer_requests::Layer;
pub use services::{Core, Setup};
