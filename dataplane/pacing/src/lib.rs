//! The token bucket and the exponential backoff of both planes. Neither reads a clock, so state machines use
//! them in virtual time.
#![forbid(unsafe_code)]

mod backoff;
mod token_bucket;

pub use backoff::Backoff;
pub use token_bucket::{Rate, TokenBucket};
