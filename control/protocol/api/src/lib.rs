//! Types and client of the HTTP API. Callers use this crate so that they need not depend on the server.
//!
//! Ids are encoded as text (`blob:<64 hex>`, `tree:<64 hex>`), node ids as 64 hexadecimal digits, and times
//! as milliseconds since the Unix epoch. All requests except health checks need
//! `Authorization: Bearer TOKEN`, with an access token or the content of `run/token`.
//!
//! [`routes`] lists the routes. A response whose status is not 2xx carries an [`ErrorBody`].

#![forbid(unsafe_code)]

mod access;
mod backup;
mod causes;
pub mod ceiling;
pub mod client;
mod cluster;
mod error;
mod fetch;
mod filter;
mod holders;
mod imports;
mod leaving;
mod live;
mod network;
pub mod openapi;
mod overview;
mod peers;
mod prefixes;
mod purges;
mod puts;
mod queries;
mod reads;
mod redact;
mod refs;
mod replication;
mod repositories;
mod retention;
mod rollouts;
pub mod routes;
mod server;
mod session;
mod snapshot;
mod source_keys;
mod states;
mod status;
mod transfers;
mod tree;
mod unix;
mod warm;

pub use velo_socket::Priority;

pub use access::*;
pub use backup::*;
pub use causes::*;
pub use cluster::*;
pub use error::*;
pub use fetch::*;
pub use filter::*;
pub use holders::*;
pub use imports::*;
pub use leaving::*;
pub use live::*;
pub use network::*;
pub use overview::*;
pub use peers::*;
pub use prefixes::*;
pub use purges::*;
pub use puts::*;
pub use queries::*;
pub use reads::*;
pub use redact::*;
pub use refs::*;
pub use replication::*;
pub use repositories::*;
pub use retention::*;
pub use rollouts::*;
pub use server::*;
pub use session::{EXPIRY_HEADER, NODE_HEADER};
pub use snapshot::*;
pub use source_keys::*;
pub use states::*;
pub use status::*;
pub use transfers::*;
pub use tree::*;
pub use warm::*;
