//! Membership: signed records of members, the gossip protocol that spreads them and detects failures, and the
//! keys that protect it.

mod absent;
mod admission;
mod echo;
mod entry;
mod ephemeral;
mod machine;
mod network;
mod outbox;
mod partners;
mod peer;
mod reconnector;
mod record;
mod roster;
mod routes;
mod seal;
mod suspicion;
mod tenure;

use std::net::SocketAddr;
use std::time::Duration;

pub use crate::limits::MAX_MEMBERS;
pub use absent::{KEPT_ABSENT, RECORD_LIFETIME};
pub use echo::{Echo, EchoKind, MAX_ECHO_BYTES};
pub use entry::{Liveness, PeerState, RosterEntry};
pub use ephemeral::EPHEMERAL_LIFETIME;
pub use machine::{GossipCounts, GossipEvent, GossipOptions, MAX_PACKET_BYTES, Machine, Transmit};
pub use network::{MAX_SURVEYED, NetworkRequest, PathReport};
pub use outbox::{Outbox, Recipient};
pub use partners::{rank_for, repair_partner};
pub use reconnector::Reconnector;
pub use record::{CheckedMember, Departure, MAX_ADDRESSES, MemberRecord, RECORD_CHECK_INTERVAL, Role};
pub use roster::Roster;
pub use routes::{RouteAction, Routes};
pub use seal::{GossipKey, Keyring, MAX_SEALED_OVERHEAD_BYTES, OpenError, Sealer};
pub use tenure::{Absences, Tenure};

/// Validity period of a member's certificate.
pub const CERTIFICATE_LIFETIME: Duration = Duration::from_hours(30 * 24);

/// Another process with this node's identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Duplicate {
    /// Its gossip address.
    pub gossip: SocketAddr,
    /// Whether it has run for longer than this one.
    pub older: bool,
}
