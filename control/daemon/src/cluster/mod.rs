//! The cluster: its members, their keys, who is revoked, and the authority that certifies them.
//!
//! | here | what |
//! |---|---|
//! | `service.rs` | the members, this node's own record, and what gossip tells |
//! | `news.rs` | records, revocations and keys that other members send |
//! | `admission.rs` | newcomers, and renewed certificates |
//! | `holders.rs` | what only holders of the authority can do: revocations, the gossip key, further copies of the authority |
//! | `authority/` | the keys and files of the cluster's authority |
//! | `identity.rs` | this node's key and certificate |
//! | `gossip.rs` | the socket of gossip |
//! | `finder.rs`, `duplicate.rs` | finds other processes with this identity, and decides which one goes on |
//! | `address.rs` | the addresses that others are told to dial |
//! | `stamp.rs` | a number for each start, higher than all before |

pub(crate) mod address;
pub(crate) mod admission;
pub mod authority;
pub(crate) mod duplicate;
pub(crate) mod finder;
pub(crate) mod gossip;
mod holders;
pub mod identity;
mod news;
pub(crate) mod service;
pub(crate) mod stamp;

pub(crate) use service::{Cluster, Profile, StartError};
