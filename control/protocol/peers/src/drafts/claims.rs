//! Claims on files that one node downloads alone: small ones, and those without ranges or a size.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use velo_object::NodeId;

use super::{Claim, PARTICIPANT_TIMEOUT, Turn};
use crate::readers::Key;
use crate::signed::Signed;

/// Interval at which a claim must be repeated.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Time without progress after which another node may take a file.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for which a mapping stays. By then the waiting nodes and the witnesses have it.
const MAPPING_TTL: Duration = Duration::from_secs(10);
/// Maximum number of entries. Beyond it every claim is granted, which only repeats downloads.
const MAX_ENTRIES: usize = 1 << 16;

#[derive(Debug)]
enum Entry<S> {
    Held { node: NodeId, ticket: u64, read_bytes: u64, renewed_at: Instant, progress_at: Instant },
    Mapped(S, Instant),
}

impl<S> Entry<S> {
    fn is_current(&self, now: Instant) -> bool {
        match self {
            Self::Held { renewed_at, progress_at, .. } => {
                now.duration_since(*renewed_at) < PARTICIPANT_TIMEOUT
                    && now.duration_since(*progress_at) < STALL_TIMEOUT
            }
            Self::Mapped(_, at) => now.duration_since(*at) < MAPPING_TTL,
        }
    }
}

/// The claims that one node hosts. `S` is a signed mapping.
#[derive(Debug)]
pub struct Claims<S = Signed> {
    entries: HashMap<Key, Entry<S>>,
    expired_at: Option<Instant>,
}

impl<S> Default for Claims<S> {
    fn default() -> Self {
        Self { entries: HashMap::new(), expired_at: None }
    }
}

impl<S: Clone> Claims<S> {
    /// Grants or renews a claim on each file that no other claim has.
    pub fn claim(&mut self, now: Instant, node: NodeId, claim: &Claim) -> Vec<Turn<S>> {
        if self.expired_at.is_none_or(|at| now.duration_since(at) >= MAPPING_TTL) {
            self.expired_at = Some(now);
            self.entries.retain(|_, entry| entry.is_current(now));
        }
        let turn = |key: &Key| {
            let progress_at = match self.entries.get(key) {
                Some(Entry::Held { ticket, read_bytes, progress_at, .. }) if *ticket == claim.ticket => {
                    if claim.is_delayed || claim.read_bytes != *read_bytes {
                        now
                    } else {
                        *progress_at
                    }
                }
                Some(entry @ Entry::Held { node, ticket, read_bytes, .. }) if entry.is_current(now) => {
                    return Turn::Held { node: *node, ticket: *ticket, read_bytes: *read_bytes };
                }
                Some(entry @ Entry::Mapped(mapping, _))
                    if entry.is_current(now) && !claim.ignores_mappings =>
                {
                    return Turn::Mapped(mapping.clone());
                }
                None if self.entries.len() >= MAX_ENTRIES => return Turn::Granted,
                _ => now,
            };
            let ticket = claim.ticket;
            let read_bytes = claim.read_bytes;
            self.entries.insert(*key, Entry::Held { node, ticket, read_bytes, renewed_at: now, progress_at });
            Turn::Granted
        };
        claim.keys.iter().map(turn).collect()
    }

    /// Ends a claim. A mapping counts even if another claim has taken the file over.
    pub fn release(&mut self, now: Instant, ticket: u64, files: Vec<(Key, Option<S>)>) {
        for (key, mapping) in files {
            match (mapping, self.entries.get_mut(&key)) {
                (Some(mapping), Some(entry)) => *entry = Entry::Mapped(mapping, now),
                (None, Some(Entry::Held { ticket: held, .. })) if *held == ticket => {
                    _ = self.entries.remove(&key)
                }
                _ => {}
            }
        }
    }
}
