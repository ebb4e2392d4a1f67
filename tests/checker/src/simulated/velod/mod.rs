//! A velod without threads or sockets.
//!
//! It has the real store, and velod's own handlers for all requests that need only the store. Jobs, sessions and the
//! transport of pieces are simulated, and the test in `../contract.rs` compares them with a real velod. Sinks, priorities,
//! the parking of jobs, the validity of certificates and the store's background threads are left out.

mod daemon;
mod drafts;
mod job;
mod jobs;
mod pieces;
mod sessions;
mod socket;

pub use daemon::Daemon;
pub use sessions::{Listeners, Sessions};
pub use socket::{Socket, memory_file};
