//! Lossless coding of pieces on the wire. A response that is shorter than its piece is coded. The receiver
//! hashes the decoded bytes, so ids do not depend on coding.
//!
//! Coding trades processor time for bytes, so each side agrees only while it has time to spare:
//!
//! - The receiver permits it for each read ([`RequestPolicy`]), unless its verifiers or cores are the limit.
//! - The sender ([`Encoder`]) codes on the thread that serves the read, within a budget that this thread
//!   earns by waiting. A thread that the link keeps busy earns none, and sends plain pieces.

mod budget;
mod cache;
mod cpu_load;
mod encoder;
mod format;
mod policy;

pub(crate) use self::budget::record_idle;
pub(crate) use self::cache::PieceKey;
pub(crate) use self::encoder::{Encoder, thread_time};
pub(crate) use self::format::Decoder;
pub(crate) use self::policy::{Conditions, RequestPolicy};
