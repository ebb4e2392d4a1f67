//! The messages between the control services of a cluster, and the rules by which each of them decides.
//!
//! **Architecture invariant:** this crate opens no socket or file, reads no clock, and depends on no Velo
//! crate that does. Callers pass in events and the time, and perform the resulting actions. So entire
//! clusters can be simulated (`tests/src/sim`).
//!
//! | module | content |
//! |---|---|
//! | [`signed`] | signed statements |
//! | [`authority`] | the transfer of the certificate authority to another member |
//! | [`access`] | access tokens, their rights, and the authors of versions |
//! | [`membership`] | member records, gossip and its keys |
//! | [`leaving`] | the requests of a node that leaves |
//! | [`table`] | the replicated table: signed records, their expiry and their repair |
//! | [`refs`] | names, and how their changes are merged |
//! | [`uploads`] | the objects that S3 clients write below names |
//! | [`versions`] | the names of deltas, and delta chains |
//! | [`directory`] | the index of content holders |
//! | [`replication`] | policies, and the placement of copies |
//! | [`retention`] | the rules for old versions of names |
//! | [`repository`] | the log of a Git repository |
//! | [`readers`] | the choice of the node that reads a remote file |
//! | [`mapping`] | the mapping from URLs to content |
//! | [`hub`] | the request budget for the Hugging Face hub |
//! | [`mirror`] | messages of the mirrors for images and packages |
//! | [`oci`] | the syntax of container registries |
//! | [`warming`] | messages for fetching content ahead of time |
//! | [`messages`] | the requests and responses between nodes |
//! | [`payloads`] | their parts that concern remote files and repositories |
#![forbid(unsafe_code)]

pub mod access;
pub mod authority;
pub mod backup;
pub mod builds;
pub mod directory;
pub mod drafts;
pub mod egress;
mod holdings;
pub mod hub;
pub mod leaving;
mod limits;
pub mod mapping;
pub mod membership;
mod message_limits;
pub mod messages;
pub mod mirror;
pub mod oci;
pub mod payloads;
pub mod readers;
pub mod refs;
pub mod replication;
pub mod repository;
pub mod retention;
pub mod signed;
pub mod table;
pub mod table_messages;
pub mod tunnel;
pub mod uploads;
pub mod versions;
pub mod warming;
