//! One member in the roster: its record and its liveness.

use serde::{Deserialize, Serialize};

use super::CheckedMember;

/// The result of failure detection for a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Liveness {
    /// Gossip has not reported on it since this node started.
    Unknown,
    /// The member responds to probes.
    Alive,
    /// The member has stopped responding.
    Down,
}

/// One member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RosterEntry {
    /// Its newest record.
    pub member: CheckedMember,
    /// The result of failure detection.
    pub liveness: Liveness,
}

impl RosterEntry {
    /// `alive`, `left`, `down` or `unknown`.
    pub fn state(&self) -> &'static str {
        match self.liveness {
            _ if self.member.record.left => "left",
            Liveness::Alive => "alive",
            Liveness::Down => "down",
            Liveness::Unknown => "unknown",
        }
    }
}
