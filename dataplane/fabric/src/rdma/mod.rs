//! The RDMA fabric: a node reads pieces directly from a peer's memory (RDMA READ), bypassing the peer's CPU.
//!
//! Both ends exchange small [`message`]s over a reliable connection. The reader requests a range (REQUEST).
//! The server loads it into registered memory and leases that for a limited time (GRANT). The reader
//! fetches it with one work request and ends the lease (END). [`Rdma`] implements this protocol as a
//! [`crate::Fabric`] over any [`Verbs`]: a real [`device`], or the simulated one of `tests/fabric/rdma_sim`.
//!
//! A lease runs on the server's clock. The reader computes the expiry from the time of its request, minus a
//! margin for clock drift. It checks for expiry with a timestamp taken after the READ completed. The start
//! time of the poll could be too early, because the worker may have been descheduled since.
//!
//! With type 2 memory windows, each lease is one window. Without them, a peer can read the whole lease pool
//! while its queue pair exists. The plugin for libfabric presents a connectionless endpoint as such queue pairs.
//!
//! **Architecture invariants:**
//! - No memory is remotely writable. Only the lease pool and requested segments of the memory tier are remotely
//!   readable. They only hold content that every member may read.
//! - Leased memory is reused only after the device has [`Revoked`](verbs::Event::Revoked) the lease or the
//!   queue pair is [`Destroyed`](verbs::Event::Destroyed), never because time has passed. If a queue pair cannot be
//!   destroyed, its memory is never reused.
//! - Remote keys are only sent over queue pairs, which are negotiated within an authenticated session.
//! - The destination buffer of a READ belongs to the device until the READ is reported.
//! - Bytes that arrive after the end of their lease are discarded.

pub mod device;
mod fabric;
pub mod limits;
pub mod message;
mod options;
mod path;
mod reader;
mod server;
pub mod table;
pub mod verbs;

pub use fabric::Rdma;
pub use options::{AddPathError, NewPath, RdmaCounters, RdmaOptions};
pub use verbs::Verbs;
