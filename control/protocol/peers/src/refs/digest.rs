//! The hashes with which two members find the names in which they differ.

use std::collections::HashMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use serde::{Deserialize, Serialize};

use super::{Entry, RefName, RefState, Refs};

/// The part of each name that is compared.
#[derive(Debug, Clone, Copy)]
enum Scope {
    /// The current record, which is all that a summary covers.
    Record,
    /// The current record and the lineage.
    State,
}

/// The cached hash of all names. It is valid only for a period, because tombstones expire.
#[derive(Debug, Clone, Copy)]
pub(super) struct CachedDigest {
    digest: [u8; 32],
    from_ms: u64,
    until_ms: u64,
}

/// The digest of one name, for anti-entropy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefDigest {
    /// The name.
    pub name: RefName,
    /// The first bytes of its hash.
    pub digest: [u8; 16],
}

impl Entry {
    pub(super) fn new(state: RefState) -> Self {
        let record = state.current.signed.digest();
        let complete = if state.lineage.is_empty() {
            record
        } else {
            *blake3::hash(&state.append_lineage(record.to_vec())).as_bytes()
        };
        Self { state, digests: [record, complete] }
    }

    fn short_digest(&self) -> [u8; 16] {
        *self.digests[Scope::State as usize].first_chunk().expect("16 of 32 bytes")
    }
}

impl Refs {
    /// Returns a hash of all current records except expired tombstones.
    pub fn digest(&self, now_ms: u64) -> [u8; 32] {
        self.digest_in(Scope::Record, now_ms)
    }

    /// Like [`Refs::digest`], but includes the lineages.
    pub fn state_digest(&self, now_ms: u64) -> [u8; 32] {
        self.digest_in(Scope::State, now_ms)
    }

    /// Returns up to `limit` digests after a name, in order. They include the lineages.
    pub fn state_page(&self, after: Option<&RefName>, limit: usize, now_ms: u64) -> Vec<RefDigest> {
        let current = self.between(after, None).filter(|entry| !entry.state.is_expired(now_ms));
        let digest =
            |entry: &Entry| RefDigest { name: entry.state.name().clone(), digest: entry.short_digest() };
        current.take(limit).map(digest).collect()
    }

    /// Compares a peer's page of digests with the local names. The page covers the names after `after` up to
    /// its last entry, or to the end if `last`. Returns the states to send, and the names to request.
    pub fn compare_states<'a>(
        &'a self,
        after: Option<&'a RefName>,
        page: &'a [RefDigest],
        last: bool,
        now_ms: u64,
    ) -> (impl Iterator<Item = &'a RefState>, Vec<RefName>) {
        let remote: HashMap<&RefName, [u8; 16]> = page.iter().map(|d| (&d.name, d.digest)).collect();
        let until = if last { None } else { page.last().map(|d| &d.name) };
        let to_send = self.between(after, until).filter(move |entry| match remote.get(entry.state.name()) {
            Some(digest) => *digest != entry.short_digest(),
            None => !entry.state.is_expired(now_ms),
        });
        let want = page.iter().filter(|remote| {
            self.entries.get(&remote.name).is_none_or(|entry| entry.short_digest() != remote.digest)
        });
        (to_send.map(|entry| &entry.state), want.map(|remote| remote.name.clone()).collect())
    }

    fn digest_in(&self, scope: Scope, now_ms: u64) -> [u8; 32] {
        let cache = &self.cached_digests[scope as usize];
        if let Some(cached) = cache.get()
            && (cached.from_ms..cached.until_ms).contains(&now_ms)
        {
            return cached.digest;
        }
        let mut from_ms = 0;
        let mut until_ms = u64::MAX;
        let mut digests = Vec::with_capacity(self.entries.len() * 32);
        for entry in self.entries.values() {
            match entry.state.current.expires_at_ms() {
                Some(at) if at <= now_ms => from_ms = at.max(from_ms),
                expiry => {
                    until_ms = expiry.unwrap_or(u64::MAX).min(until_ms);
                    digests.extend_from_slice(&entry.digests[scope as usize]);
                }
            }
        }
        let digest = *blake3::hash(&digests).as_bytes();
        cache.set(Some(CachedDigest { digest, from_ms, until_ms }));
        digest
    }

    fn between<'a>(
        &'a self,
        after: Option<&RefName>,
        until: Option<&RefName>,
    ) -> impl Iterator<Item = &'a Entry> {
        let from = after.map_or(Unbounded, Excluded);
        let empty = matches!((after, until), (Some(after), Some(until)) if until <= after);
        let to = until.map_or(Unbounded, Included);
        (!empty).then(|| self.entries.range((from, to)).map(|(_, entry)| entry)).into_iter().flatten()
    }
}
