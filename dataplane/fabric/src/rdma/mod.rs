//! The RDMA fabric: a node reads pieces directly from the memory of another one (RDMA READ), without work for the other's processor.
//!
//! Both ends exchange small [`message`]s over a reliable connection. The reader asks for a range. The provider loads it into registered memory
//! and lends it for a limited time. The reader fetches it with one work request and reports the end. [`Rdma`] implements this protocol as a
//! [`crate::Fabric`] over a device, which is anything that implements [`Verbs`].
//!
//! **Architecture invariants:**
//! - No memory of this node can be written remotely.
//! - Lent memory is used again only after the device has [`Revoked`](verbs::Event::Revoked) the loan or the queue pair is
//!   [`Gone`](verbs::Event::Gone), never because time has passed.
//! - A buffer that a READ fills belongs to the device until the READ is reported.
//! - Bytes that arrive after the end of their lease are discarded.

pub mod device;
mod fabric;
pub mod limits;
pub mod message;
mod options;
mod path;
mod provider;
mod reader;
pub mod table;
pub mod verbs;

pub use fabric::Rdma;
pub use options::{AddPathError, NewPath, RdmaCounters, RdmaOptions};
pub use verbs::Verbs;
