//! The protocol of the packet fabric: reliable, authenticated reads over datagrams, controlled by the
//! receiver. It has neither socket nor clock: callers pass in time, datagrams and random numbers, and fetch
//! the results by `poll_*`.
//!
//! The receiver owns all reliability. A CREDIT names the segments that may be sent, which acknowledges the
//! others, and a lost segment is granted again. So the sender needs only one timer, for idle slots. It sends
//! READY when it has the bytes of a read without credit, so that the window is not spent on reads that wait
//! for a buffer.

#![forbid(unsafe_code)]

mod congestion;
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
