//! The stored form of a pin.
//!
//! | bytes | content | since |
//! |---|---|---|
//! | 1 | one bit for each class of owners. An empty value means [`BY_CALLER`] | |
//! | 8 | [`Root::since_ms`], little-endian, or 0 | 0.16.0 |
//! | rest | the claims of the classes in [`BY_USER`], as `postcard` | 0.17.0 |
//!
//! Release 0.16.0 ignores the claims, and drops them when a user pins the root. So the bits decide: a claim without
//! its bit has been released, and a bit without a claim has an unknown owner.

use std::time::UNIX_EPOCH;

use velo_object::ObjectId;
use velo_socket::{Claim, Owner, Root};

pub(crate) const BY_CALLER: u8 = 1;
pub(crate) const BY_POLICY: u8 = 2;
pub(crate) const BY_WATCH: u8 = 4;
pub(crate) const BY_UPLOAD: u8 = 8;
/// The pins that users can list and remove.
pub(crate) const BY_USER: u8 = BY_CALLER | BY_WATCH;

fn class(owner: &Owner) -> u8 {
    match owner {
        Owner::Policy => BY_POLICY,
        Owner::Upload => BY_UPLOAD,
        Owner::Watch(_) => BY_WATCH,
        _ => BY_CALLER,
    }
}

pub(crate) fn is_of_user(owner: &Owner) -> bool {
    class(owner) & BY_USER != 0
}

/// The claims on one root.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PinRecord {
    pub since_ms: u64,
    pub claims: Vec<Claim>,
}

impl PinRecord {
    pub fn decode(value: &[u8]) -> Self {
        Self::with_classes(value.first().copied().unwrap_or(BY_CALLER), value)
    }

    /// Decodes a value as if its first byte were `classes`.
    pub fn with_classes(classes: u8, value: &[u8]) -> Self {
        let (time, rest) = value.get(1..).and_then(<[u8]>::split_first_chunk).unwrap_or((&[0; 8], &[]));
        let since_ms = u64::from_le_bytes(*time);
        let mut record = Self { since_ms, claims: postcard::from_bytes(rest).unwrap_or_default() };
        record.claims.retain(|claim| class(&claim.owner) & classes != 0);
        let unclaimed = classes & !record.classes();
        for owner in [Owner::Unknown, Owner::Watch(String::new()), Owner::Policy, Owner::Upload] {
            if class(&owner) & unclaimed != 0 {
                record.claims.push(Claim { since_ms: if is_of_user(&owner) { since_ms } else { 0 }, owner });
            }
        }
        record
    }

    pub fn encode(&self) -> Vec<u8> {
        let claims = Vec::from_iter(self.claims.iter().filter(|claim| is_of_user(&claim.owner)));
        let claims = postcard::to_vec(&claims).expect("plain data");
        [&[self.classes()][..], &self.since_ms.to_le_bytes(), &claims].concat()
    }

    pub fn classes(&self) -> u8 {
        self.claims.iter().fold(0, |classes, claim| classes | class(&claim.owner))
    }

    /// Adds or renews the claim of an owner.
    pub fn add(&mut self, owner: Owner) {
        let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        if is_of_user(&owner) || self.claims.is_empty() {
            self.since_ms = now_ms;
        }
        let next_ms = self.claims.iter().map(|claim| claim.since_ms.saturating_add(1)).fold(now_ms, u64::max);
        self.insert(Claim { since_ms: if is_of_user(&owner) { next_ms } else { 0 }, owner });
    }

    /// Adds a claim, unless its owner has a later one.
    pub fn insert(&mut self, claim: Claim) {
        match self.claims.iter_mut().find(|known| known.owner == claim.owner) {
            Some(known) => known.since_ms = known.since_ms.max(claim.since_ms),
            None => self.claims.push(claim),
        }
    }

    pub fn summary(&self, id: ObjectId) -> Root {
        let classes = self.classes();
        Root {
            id,
            since_ms: Some(self.since_ms).filter(|time| *time > 0),
            by_user: classes & BY_CALLER != 0,
            by_policy: classes & BY_POLICY != 0,
            by_watch: classes & BY_WATCH != 0,
            by_upload: classes & BY_UPLOAD != 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_is_stable_and_survives_the_changes_of_earlier_releases() {
        let owners = |value: &[u8]| {
            Vec::from_iter(PinRecord::decode(value).claims.into_iter().map(|claim| claim.owner))
        };
        let mut value = *b"\x03\x05\0\0\0\0\0\0\0\x01\x01\x01a\x05";
        assert_eq!(owners(&value), [Owner::Version("a".into()), Owner::Policy]);
        assert_eq!(PinRecord::decode(&value).encode(), value);
        assert_eq!(owners(&[]), [Owner::Unknown]);
        for length in 1..value.len() {
            assert_eq!(owners(&value[..length]), [Owner::Unknown, Owner::Policy]);
        }
        value[0] = BY_POLICY;
        assert_eq!(owners(&value), [Owner::Policy]);
    }
}
