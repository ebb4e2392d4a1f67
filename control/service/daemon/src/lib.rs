//! The control service of Velo. This crate assembles its layers (`velo-core`, `velo-upstream`,
//! `velo-repositories` and `velo-endpoints`), and adds the node's HTTP API and live page.
//!
//! velo-control leaves transfers between nodes to velod, which it controls over the local socket. velod's
//! sessions also carry its calls to other control services. The decision logic is in `velo-peers`, without
//! I/O or clock.
#![forbid(unsafe_code)]

mod daemon;
mod embedded;
mod entitlements;
mod http;
mod leaving;
mod observe;
mod peer_requests;
mod ports;
mod puts;
mod services;
#[cfg(test)]
mod tests;
mod upload_rights;

pub use daemon::run;
pub use embedded::Embedded;
