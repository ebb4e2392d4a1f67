//! The control plane of Velo: membership, names, the content directory and the HTTP endpoints.
//!
//! velo-control leaves transfers between nodes to velod, which it controls over the local socket. velod's
//! sessions also carry its calls to other control services. The decision logic is in `velo-proto`, without
//! I/O or clock.
#![forbid(unsafe_code)]

mod bounded;
mod buffer;
mod cluster;
mod daemon;
mod directory;
mod endpoint;
mod etcd;
mod git_http;
mod host;
mod http;
mod hub;
mod imports;
mod keyed_lock;
mod metadata;
mod metrics;
mod mirror;
mod names;
mod observe;
mod oci;
mod packages;
mod peer_requests;
mod peers;
mod ports;
mod remote;
mod replication;
mod repositories;
mod resolve;
mod s3;
mod services;
mod sync;
#[cfg(test)]
mod tests;
mod transfers;
mod uploads;
mod velod;
mod warming;

pub use cluster::{authority, identity};
pub use daemon::run;

/// Milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
