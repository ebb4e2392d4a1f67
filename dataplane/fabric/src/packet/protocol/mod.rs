//! The protocol of the packet fabric: reliable, authenticated reads over datagrams, controlled by the
//! receiver. It has neither socket nor clock: callers pass in time, datagrams and random numbers, and fetch
//! the results by `poll_*`.
//!
//! The receiver is responsible for reliability. Its CREDIT messages list the segments that may be sent, and
//! it grants a lost segment again, so there are no separate acknowledgements. The sender needs only one
//! timer, for idle slots.
//!
//! When the sender has loaded a read for which it has no credit, it sends READY. This lets the receiver spend
//! its window on loaded reads instead of those that still wait for a buffer.

#![forbid(unsafe_code)]

mod congestion;
mod control;
mod deadlines;
mod endpoint;
pub mod frame;
mod nonces;
mod options;
mod pacer;
mod path;
mod probing;
mod read_state;
mod reader;
mod reordering;
mod rtt;
pub mod seal;
mod segment_set;
mod sender;

pub use endpoint::Endpoint;
pub use options::{AddPathError, EndpointCounters, EndpointOptions, Event, NewPath, PathInfo};

use crate::source::{LoadRequest, LoadResponse, Loaded, LoadedBytes, RequestId};

/// Nanoseconds since an arbitrary origin, which must be the same for all calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Timestamp(pub u64);
