//! Sources that sent damaged pieces of a blob. Such a source pauses and then serves other pieces, because it may be the only one with the
//! blob. It is asked for the damaged pieces again only when nothing else is left: they may have been repaired, or damaged on the way.

use velo_object::NodeId;

use crate::blob::{Blob, Phase};
use crate::flight::OUTBOARD;

/// How long a source rests; twice as long each time that the same thing comes damaged again, up to 256 times.
const REST_US: u64 = 1_000_000;
/// A source that sent so many things damaged is asked for the blob no more, unless far more of the blob is whole.
const DAMAGED_FEW: usize = 16;
const DAMAGED_MAX: usize = 1024;
/// So many pieces must be whole for each damaged one.
const WHOLE_FOR_EACH: u64 = 4;

/// What one source sent damaged of a blob.
#[derive(Debug)]
pub(crate) struct Doubt {
    pub(crate) node: NodeId,
    /// Pieces, or [`OUTBOARD`].
    damaged: Vec<u64>,
    repeated: u32,
    /// When it may be asked again.
    pub(crate) until_us: u64,
}

/// How something damaged weighs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Offence {
    /// It did not come damaged from there before.
    New,
    /// It did: that says nothing new of the source.
    Repeated,
    /// There were too many.
    TooMany,
}

impl Blob {
    /// A source has sent something damaged.
    pub(crate) fn doubt(&mut self, now: u64, node: NodeId, what: u64) -> Offence {
        let whole = self.verified.count();
        let at = self.corruption.iter().position(|doubt| doubt.node == node).unwrap_or_else(|| {
            self.corruption.push(Doubt { node, damaged: Vec::new(), repeated: 0, until_us: 0 });
            self.corruption.len() - 1
        });
        let doubt = &mut self.corruption[at];
        let repeated = doubt.damaged.contains(&what);
        if repeated {
            doubt.repeated += 1;
        } else {
            doubt.damaged.push(what);
        }
        doubt.until_us = now + (REST_US << doubt.repeated.min(8));
        let count = doubt.damaged.len();
        let most = count >= DAMAGED_MAX || count as u64 * WHOLE_FOR_EACH > whole;
        match repeated {
            _ if count >= DAMAGED_FEW && most => Offence::TooMany,
            true => Offence::Repeated,
            false => Offence::New,
        }
    }

    /// Until when a source rests; 0 for most.
    pub(crate) fn rests_until(&self, node: &NodeId) -> u64 {
        self.corruption.iter().find(|doubt| doubt.node == *node).map_or(0, |doubt| doubt.until_us)
    }

    /// Whether this came damaged from there.
    pub(crate) fn has_sent_damaged(&self, node: &NodeId, what: u64) -> bool {
        self.corruption.iter().any(|doubt| doubt.node == *node && doubt.damaged.contains(&what))
    }

    /// Whether all that is missing came damaged from there.
    pub(crate) fn has_only_damaged(&self, node: &NodeId) -> bool {
        let Some(doubt) = self.corruption.iter().find(|doubt| doubt.node == *node) else { return false };
        match self.phase {
            Phase::Open => {
                let open = doubt.damaged.iter().filter(|index| self.unrequested.contains(**index)).count();
                open as u64 == self.unrequested.count()
            }
            _ => true,
        }
    }

    /// Takes what came damaged from a source out of what it may be asked for. Gives it, to be [put back](Self::put_back).
    pub(crate) fn set_aside(&mut self, node: &NodeId) -> Vec<u64> {
        let Some(doubt) = self.corruption.iter().find(|doubt| doubt.node == *node) else { return Vec::new() };
        let aside = |index: &u64| *index != OUTBOARD && self.unrequested.contains(*index);
        let aside: Vec<u64> = doubt.damaged.iter().copied().filter(aside).collect();
        for index in &aside {
            self.unrequested.remove(*index);
            self.from_seeds.remove(*index);
        }
        aside
    }

    pub(crate) fn put_back(&mut self, aside: &[u64]) {
        for index in aside {
            self.unrequested.insert(*index);
            self.from_seeds.insert(*index);
        }
    }
}
