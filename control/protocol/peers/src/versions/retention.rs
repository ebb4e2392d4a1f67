//! Decides which companion deltas their publisher releases.
//!
//! A delta outlives its own target while it helps a node that is several versions behind.

use std::collections::{HashMap, HashSet, VecDeque};

use velo_object::BlobId;

use super::{Link, by_target};

/// Number of versions that a node can be behind and still catch up by deltas.
pub const RETAINED_STEPS: usize = 32;

/// Returns the deltas among `links` that are no longer useful. `stored` has the sizes of the local targets
/// and deltas, and `newest` are the versions that were just put.
///
/// A delta is useful if it starts a chain to a stored version that is smaller than that version, unless it
/// is more than [`RETAINED_STEPS`] before that version or one of `newest`.
pub fn expired_deltas(links: &[Link], stored: &HashMap<BlobId, u64>, newest: &[BlobId]) -> HashSet<BlobId> {
    let incoming = by_target(links.iter().copied());
    let mut expired: HashSet<BlobId> = links.iter().map(|link| link.delta).collect();
    for (version, size_bytes) in stored {
        walk_back(&incoming, stored, &[*version], |link, steps, chain_bytes| {
            let is_useful = steps <= RETAINED_STEPS && chain_bytes < *size_bytes;
            if is_useful {
                expired.remove(&link.delta);
            }
            // A stored base has a walk of its own.
            is_useful && !stored.contains_key(&link.base)
        });
    }
    walk_back(&incoming, stored, newest, |link, steps, _| {
        expired.extend((steps > RETAINED_STEPS).then_some(link.delta));
        true
    });
    expired
}

/// Visits the links before `versions`, breadth first, with the length and the size of the chain that each
/// starts. `visit` returns whether to continue at the link's base.
fn walk_back(
    incoming: &HashMap<BlobId, Vec<Link>>,
    sizes: &HashMap<BlobId, u64>,
    versions: &[BlobId],
    mut visit: impl FnMut(&Link, usize, u64) -> bool,
) {
    let mut seen: HashSet<BlobId> = versions.iter().copied().collect();
    let mut queue: VecDeque<_> = versions.iter().map(|version| (*version, 0, 0)).collect();
    while let Some((version, steps, bytes)) = queue.pop_front() {
        for link in incoming.get(&version).into_iter().flatten() {
            let bytes = bytes + sizes.get(&link.delta).copied().unwrap_or(0);
            if visit(link, steps + 1, bytes) && seen.insert(link.base) {
                queue.push_back((link.base, steps + 1, bytes));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{id, link};
    use super::*;

    /// Returns the targets of the expired deltas in a history of 40 steps. Each version has 1,000 bytes.
    fn expired(delta_bytes: u64, stored: impl IntoIterator<Item = u64>, newest: &[BlobId]) -> Vec<u64> {
        let links: Vec<Link> = (1..=40).map(|target| link(target - 1, target)).collect();
        let versions = stored.into_iter().map(|version| (id(version), 1000));
        let stored = links.iter().map(|link| (link.delta, delta_bytes)).chain(versions).collect();
        let expired = expired_deltas(&links, &stored, newest);
        (1..=40).filter(|target| expired.contains(&link(target - 1, *target).delta)).collect()
    }

    #[test]
    fn deltas_stay_while_a_short_and_small_chain_needs_them() {
        assert_eq!(expired(1, [40], &[]), Vec::from_iter(1..=8), "too many steps");
        assert_eq!(expired(300, [40], &[]), Vec::from_iter(1..=37), "larger than the file");
        assert_eq!(expired(600, 0..=40, &[]), [0; 0], "each has its target");
        assert_eq!(expired(600, 0..=40, &[id(40)]), Vec::from_iter(1..=8), "too old");
        assert_eq!(expired(1, [5], &[]), Vec::from_iter(6..=40), "no later version is left");
    }
}
