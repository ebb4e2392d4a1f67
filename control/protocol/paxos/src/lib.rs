//! The protocol with which members agree on names. `docs/concepts/names.md` states its guarantees.
//!
//! Each version of a name is one instance of single-decree Paxos. There is no log and no leader: the node
//! that changes a name proposes, and all members learn. One set of up to five *voters* serves as the
//! acceptors of all names, so a handover is one decision, and two creations of a name meet at the same nodes.
//!
//! A write that reaches no majority uses a sloppy quorum: the most senior member that responds is the
//! *substitute*, and acts as the only acceptor. Its records form another branch, so the version vector of the
//! name reveals concurrent writes when the sides meet (`velo_peers::refs`).
//!
//! | module | content |
//! |---|---|
//! | `acceptor` | promises, accepted proposals and learned states |
//! | `replica` | one node's handler for requests, and its calls to others |
//! | `exchange` | anti-entropy, and the search for the voters |
//! | `proposer` | one change of a name |
//! | `handover` | the replacement of the voters, as in Stoppable Paxos |
//! | `maintenance` | the choice of voters, and the completion of abandoned proposals |
//!
//! **Architecture invariant:** clocks, network and storage are reached only through [`Host`], and no task is
//! spawned, so `tests/simulation` runs this code in virtual time.
//!
//! **Cancellation:** run each future to its end, unless the process stops. Otherwise an abandoned write to
//! storage could overtake a later one.
#![forbid(unsafe_code)]

mod acceptor;
mod exchange;
mod handover;
mod host;
mod maintenance;
mod proposer;
mod replica;
mod selection;

pub use exchange::{discover_voters, synchronise};
pub use handover::reset_voters;
pub use host::{CallError, Host, Member, StorageError, Update, VoterState};
pub use maintenance::{MAINTENANCE_INTERVAL, Maintenance};
pub use proposer::{Write, WriteError, write};
pub use replica::{Replica, majority};
