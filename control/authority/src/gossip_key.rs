//! Derives gossip keys. The authority creates one at its first start, at each revocation, and once a month.
//!
//! The epoch is derived from the time. The key is derived from the epoch, the revoked nodes and the
//! authority's key. So two holders of the authority create either the same key or keys of different epochs.

use std::time::Duration;

use velo_object::NodeId;
use velo_peers::membership::GossipKey;

use super::Authority;

/// The start of 2026, in Unix seconds.
const SECONDS_TO_2026: u64 = 1_767_225_600;
/// Rotation interval of the key.
const LIFETIME_S: u32 = 30 * 24 * 3600;
/// The highest epoch derived from the time. A clock in the far future must leave epochs for later
/// revocations.
const MAX_TIME_BASED_EPOCH: u32 = u32::MAX - (1 << 24);

/// Returns the epoch for a new key: seconds since 2026, but higher than `last`.
pub fn next_epoch(last: Option<u32>, now_ms: u64) -> u32 {
    let now = u32::try_from((now_ms / 1000).saturating_sub(SECONDS_TO_2026)).unwrap_or(u32::MAX);
    now.min(MAX_TIME_BASED_EPOCH).max(last.unwrap_or(0).saturating_add(1))
}

/// Returns whether a key is due for rotation. The epoch normally gives the key's age, but is too high if the
/// clock was ahead. So `in_use_for`, the age that this process has measured, is checked too.
pub fn is_rotation_due(epoch: u32, in_use_for: Duration, now_ms: u64) -> bool {
    in_use_for.as_secs() > u64::from(LIFETIME_S)
        || next_epoch(None, now_ms) > epoch.saturating_add(LIFETIME_S)
}

impl Authority {
    /// Derives the key for an epoch and a revocation list.
    pub fn gossip_key(&self, epoch: u32, revoked: &[NodeId], revoked_serial: u64) -> GossipKey {
        let mut hasher = blake3::Hasher::new();
        revoked.iter().for_each(|node| _ = hasher.update(node.as_bytes()));
        let key = self.signer().derive_secret(&format!("gossip key {epoch} without {}", hasher.finalize()));
        GossipKey { cluster: self.cluster(), epoch, revoked_serial, key }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_deterministic_and_change_on_revocation() {
        let dir = tempfile::tempdir().expect("a directory");
        super::super::init(dir.path(), "lab").expect("a cluster");
        let open = || Authority::open(dir.path()).expect("the authority");
        let one = open();
        let other = open();
        let revoked_node = NodeId::from_bytes([7; 32]);
        assert!(one.gossip_key(5, &[], 0) == other.gossip_key(5, &[], 0));
        let keys =
            [one.gossip_key(5, &[], 0), one.gossip_key(6, &[], 0), one.gossip_key(5, &[revoked_node], 0)];
        assert!(keys[0].key != keys[1].key && keys[0].key != keys[2].key && keys[1].key != keys[2].key);
    }

    #[test]
    fn epochs_increase_with_any_clock_and_keys_last_a_month() {
        let now_ms = (SECONDS_TO_2026 + 1000) * 1000;
        assert_eq!([next_epoch(None, 0), next_epoch(None, now_ms)], [1, 1000]);
        assert_eq!([next_epoch(Some(7), now_ms), next_epoch(Some(5000), now_ms)], [1000, 5001]);
        let later_ms = now_ms + u64::from(LIFETIME_S) * 1000;
        assert!(
            !is_rotation_due(1000, Duration::ZERO, later_ms)
                && is_rotation_due(1000, Duration::ZERO, later_ms + 1000)
        );
        let future = next_epoch(Some(7), u64::MAX);
        assert_eq!(next_epoch(Some(future), now_ms), future + 1);
        let month = Duration::from_secs(LIFETIME_S.into());
        assert!(!is_rotation_due(future, month, later_ms) && is_rotation_due(future, 2 * month, later_ms));
    }
}
