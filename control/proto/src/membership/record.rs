//! A member's record: what it says about itself, signed with its own key.

use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use velo_object::NodeId;
use velo_object::rendezvous::node_key;

use super::CERTIFICATE_LIFETIME;
use crate::signed::{Signed, Statement};

/// The most addresses that a member advertises.
pub const MAX_ADDRESSES: usize = 8;
/// The longest name of a node, a zone, a fabric or a version, in bytes.
const MAX_TEXT_BYTES: usize = 64;
const MAX_FABRICS: usize = 8;
/// The largest record that a datagram of gossip has room for, in bytes.
const MAX_RECORD_BYTES: usize = 900;
/// How often a running member signs its record again: a week.
const REFRESH_MS: u64 = 7 * 24 * 3600 * 1000;
/// How often a member checks whether its record is still true.
pub const RECORD_LOOK: Duration = Duration::from_secs(15);

/// A member. The signer of the statement is the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    /// The cluster.
    pub cluster: [u8; 32],
    /// Rises with every change; milliseconds since the epoch, but never less than one more than before.
    pub version: u64,
    /// Its name, for people.
    pub name: String,
    /// Where its velod is reached, best first.
    pub addresses: Vec<SocketAddr>,
    /// Where its gossip is reached.
    pub gossip: SocketAddr,
    /// Its zone.
    pub zone: String,
    /// What its store can still take.
    pub free_bytes: u64,
    /// Fabrics that it speaks.
    pub fabrics: Vec<String>,
    /// Its version of Velo.
    pub software: String,
    /// Whether the cluster's authority is there.
    pub authority: bool,
    /// When its control plane began, in ms since the Unix epoch: what it indexed before that is gone.
    pub started_ms: u64,
    /// What its store could take for others: what is free and what may be evicted. 0 while it is drained.
    pub room_bytes: u64,
    /// Whether it has left.
    pub left: bool,
}

impl MemberRecord {
    /// Whether the member is to sign it again although nothing has changed. The age of a record tells others how long its member has been absent.
    pub fn needs_refresh(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.version) >= REFRESH_MS
    }

    /// Whether the space in the `newer` record of `node` is worth a message to all `members`. A change of more than a sixteenth is.
    ///
    /// A gain of room from 1/1024 on is announced too, because a copy may be waiting for it. The members take turns for that, so that a cluster
    /// announces about one such gain each second at most, and each member one each minute.
    pub fn space_differs(&self, newer: &Self, node: &NodeId, members: usize) -> bool {
        let moved = |before: u64, now: u64| before.abs_diff(now) > before / 16;
        let gained = newer.room_bytes.saturating_sub(self.room_bytes) > self.room_bytes / 1024;
        let turns = (members as u64).max(60).div_ceil(RECORD_LOOK.as_secs());
        let turn = newer.version / 1000 / RECORD_LOOK.as_secs();
        moved(self.free_bytes, newer.free_bytes)
            || moved(self.room_bytes, newer.room_bytes)
            || gained && turn % turns == node_key(node) % turns
    }
}

impl Statement for MemberRecord {
    const DOMAIN: &'static str = "velo/member/3";
}

/// A record whose signature and limits have been checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckedMember {
    /// What it says.
    pub record: MemberRecord,
    /// As it was signed.
    pub signed: Signed,
}

impl CheckedMember {
    /// Checks a record that came from somewhere.
    ///
    /// # Errors
    /// Why it is not believed.
    pub fn check(signed: Signed, cluster: &[u8; 32]) -> Result<Self, String> {
        let record = signed.open().map_err(|error| error.to_string())?;
        Self::of(record, signed, cluster)
    }

    /// What is believed of a record whose signature was checked.
    pub fn of(record: MemberRecord, signed: Signed, cluster: &[u8; 32]) -> Result<Self, String> {
        let node = signed.signer;
        let refused = |reason: &str| Err(format!("the record of node {}: {reason}", node.short()));
        if signed.body_bytes() > MAX_RECORD_BYTES {
            return refused("it is too large");
        }
        let plain = |text: &str| text.len() <= MAX_TEXT_BYTES && !text.chars().any(char::is_control);
        let texts = [&record.name, &record.zone, &record.software];
        if record.cluster != *cluster {
            return refused("it belongs to another cluster");
        }
        if !texts.into_iter().chain(&record.fabrics).all(|text| plain(text)) {
            return refused("a text is too long or has control characters");
        }
        if record.addresses.len() > MAX_ADDRESSES || record.fabrics.len() > MAX_FABRICS {
            return refused("too many addresses or fabrics");
        }
        Ok(Self { record, signed })
    }

    /// Whether the node has left, and so long ago that its certificate has ended, too.
    pub fn has_ended(&self, now_ms: u64) -> bool {
        self.record.left && self.outlived_by_ms() < now_ms
    }

    /// When the certificate has ended that the node had when it signed this.
    pub fn outlived_by_ms(&self) -> u64 {
        self.record.version.saturating_add(CERTIFICATE_LIFETIME.as_millis() as u64)
    }

    /// The node.
    pub fn node(&self) -> NodeId {
        self.signed.signer
    }
}
