//! One member in the roster: its record and its liveness.

use serde::{Deserialize, Serialize};

use super::CheckedMember;

/// Whether a member answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Liveness {
    /// Gossip has not reported on it since this node started.
    Unknown,
    /// It answers.
    Alive,
    /// It does not answer any more.
    Down,
}

/// One member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RosterEntry {
    /// Its newest record.
    pub member: CheckedMember,
    /// Whether it answers.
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
