//! What the control planes of a cluster say to each other, and the rules by which each of them decides.
//!
//! Nothing here opens a socket, reads a file or asks for the time: callers pass in what has arrived and what time it is, and carry out what comes out.
//! So whole clusters can be simulated (`tests/src/sim`).
//!
//! | module | what |
//! |---|---|
//! | [`signed`] | statements that bear the signature of a node |
//! | [`authority`] | a copy of the cluster's authority on its way to another member |
//! | [`membership`] | records of members, gossip, and the keys that seal it |
//! | [`refs`] | names, and how changes of them are merged |
//! | [`versions`] | the names of deltas, and chains of them |
//! | [`directory`] | which members hold what |
//! | [`replication`] | policies, and where copies belong |
//! | [`readers`] | which node reads a file elsewhere for all |
//! | [`mapping`] | which content a URL had |
//! | [`hub`] | the budget of requests for the Hugging Face hub |
//! | [`warming`] | content that is brought to nodes ahead of time |
//! | [`messages`] | the questions and answers that nodes exchange |
//! | [`questions`] | those of them about files elsewhere and repositories |
//! | [`backoff`] | pauses between attempts |
#![forbid(unsafe_code)]

pub mod authority;
pub mod backoff;
pub mod directory;
pub mod hub;
pub mod mapping;
pub mod membership;
pub mod messages;
pub mod questions;
pub mod readers;
pub mod refs;
pub mod replication;
pub mod signed;
pub mod versions;
pub mod warming;
