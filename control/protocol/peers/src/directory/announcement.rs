//! A member's signed list of the content that it holds.
//!
//! An entry is the first 48 bits of an id. Among a million ids, a given id collides with a probability of 1
//! in 280 million, and a collision costs one useless request. Together with a member's 16-bit slot in the
//! index, an entry fits into one word.

use serde::{Deserialize, Serialize};
use velo_object::BlobId;

use crate::signed::Statement;

/// Maximum number of ids in one announcement.
pub const MAX_KEYS: usize = 8192;

/// Maximum number of ids in a gossiped announcement, which must fit into a datagram.
pub const MAX_HOT: usize = 16;

/// The first 48 bits of an id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key([u8; 6]);

impl Key {
    /// Returns the key of an id.
    pub fn of(id: &BlobId) -> Self {
        let [a, b, c, d, e, f, ..] = *id.as_bytes();
        Self([a, b, c, d, e, f])
    }

    /// Returns the key as a 48-bit number, which sorts like the id.
    pub fn number(self) -> u64 {
        let [a, b, c, d, e, f] = self.0;
        // Matches `velo_object::rendezvous::blob_number`.
        u64::from_be_bytes([0, 0, a, b, c, d, e, f])
    }

    /// Returns the first 32 bits, the shortest id prefix that users may give.
    pub fn prefix32(self) -> u32 {
        (self.number() >> 16) as u32
    }

    /// Returns the first 16 bits. Ids in the same range have the same index holders.
    pub fn range(self) -> u16 {
        u16::from_be_bytes([self.0[0], self.0[1]])
    }
}

/// An announcement. Its signer is the member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// The first bytes of the cluster's id.
    pub cluster: [u8; 8],
    /// Creation time in ms since the Unix epoch. It must increase, or the announcement counts as a replay.
    pub sent_ms: u64,
    /// The ids that the member holds, completely or in part.
    pub holds: Vec<Key>,
    /// The ids that the member no longer holds.
    pub dropped: Vec<Key>,
}

impl Statement for Announcement {
    const DOMAIN: &'static str = "velo/holds/1";
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn announcement(holds: Vec<Key>, dropped: Vec<Key>) -> Announcement {
        Announcement { cluster: [1; 8], sent_ms: 300, holds, dropped }
    }

    #[test]
    fn the_encoding_is_stable() {
        let key = Key::of(&BlobId::of(b"x"));
        let bytes = postcard::to_vec(&announcement(vec![key], vec![])).expect("plain data");
        assert_eq!(
            hex::encode(bytes),
            format!("0101010101010101ac0201{}00", &BlobId::of(b"x").to_hex()[..12])
        );
    }

    proptest! {
        #[test]
        fn announcements_round_trip_and_reject_truncation(
            holds in proptest::collection::vec(any::<[u8; 6]>(), 0..50),
            dropped in proptest::collection::vec(any::<[u8; 6]>(), 0..50),
            garbage in proptest::collection::vec(any::<u8>(), 0..200),
        ) {
            let written = announcement(holds.into_iter().map(Key).collect(), dropped.into_iter().map(Key).collect());
            let bytes = postcard::to_vec(&written).expect("plain data");
            prop_assert_eq!(postcard::from_bytes::<Announcement>(&bytes).ok(), Some(written));
            prop_assert!(postcard::from_bytes::<Announcement>(&bytes[..bytes.len() - 1]).is_err());
            let _ = postcard::from_bytes::<Announcement>(&garbage);
        }
    }

    #[test]
    fn keys_sort_like_ids() {
        let mut ids: Vec<BlobId> = (0..100u8).map(|n| BlobId::of(&[n])).collect();
        ids.sort_unstable();
        let keys: Vec<Key> = ids.iter().map(Key::of).collect();
        assert!(keys.is_sorted() && keys.iter().map(|key| key.number()).is_sorted());
        assert!(keys.iter().all(|key| key.number() >> 32 == u64::from(key.range())));
    }
}
