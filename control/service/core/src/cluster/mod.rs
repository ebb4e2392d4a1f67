//! Cluster membership: members, keys, revocations and admission.
//!
//! | file | content |
//! |---|---|
//! | `service.rs` | the roster and this node's record |
//! | `events.rs` | gossip events |
//! | `refresh.rs` | changes of this node's record and addresses, and the absences of others |
//! | `updates.rs` | records, revocations and keys from other members |
//! | `admission.rs` | joins and certificate renewal |
//! | `holders.rs` | revocation, key rotation, and copies of the authority |
//! | `tokens.rs` | shares of join tokens for the other holders |
//! | `gossip.rs` | the gossip socket |
//! | `tunnel.rs` | gossip over sessions, where datagrams do not pass |
//! | `survey.rs` | measurements of the network for `velo doctor` |
//! | `finder.rs`, `duplicate.rs` | detection of other processes with this identity |
//! | `address.rs`, `interfaces.rs` | the advertised addresses |
//! | `contacts.rs` | the members at the join addresses |
//! | `stamp.rs` | a number that increases with each start |
//!
//! A control service that stops cleanly publishes a record that marks its node as having left. After a crash,
//! gossip reports the node as down. In both cases the node stops being an index holder or a target for
//! warming, and its copies and primaries are replaced after the configured delays. The node stays in velod's
//! member list, because its own velod may still be running.

pub mod address;
pub mod admission;
pub(crate) mod contacts;
pub(crate) mod duplicate;
pub(crate) mod events;
pub mod finder;
pub mod gossip;
mod holders;
mod interfaces;
mod refresh;
pub mod service;
pub mod stamp;
pub mod survey;
mod tokens;
mod tunnel;
mod updates;

pub use service::{Cluster, Profile, StartError};
