//! Retired roots: content that a rule has released. It is the first cache to be evicted, and until then its pin can
//! be restored.
//!
//! The table `store.retired` maps a root to a [`Retired`]. A record is written before its pin ends. It protects
//! nothing, and is deleted by the first listing after its files have left.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_socket::{Claim, OwnedRoot, Owner};

use super::{Pins, TABLE, key, parse_key};
use crate::StoreError;

const RETIRED: &str = "store.retired";
/// Number of owners after which a page ends.
const PAGE_OWNERS: usize = 5000;

/// A test for a complete file in the store or in place.
type IsPresent<'a> = &'a dyn Fn(&BlobId) -> bool;

#[derive(Debug, Default, Serialize, Deserialize)]
struct Retired {
    claims: Vec<Claim>,
    /// The time of the release on the LRU clock. Content that is used later is ordinary cache.
    time: u64,
    /// The root's own file, and those that no other root needed.
    files: Vec<BlobId>,
    /// The number of all its files that the node lacked, as for a tree that is spread over several nodes.
    absent_files: usize,
    /// Its chain of deltas.
    chain: Option<Vec<u8>>,
}

impl Retired {
    fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("plain data")
    }
}

impl Pins {
    fn retired(&self, root: &ObjectId) -> Result<Option<Retired>, StoreError> {
        Ok(self.metadata_db.get(RETIRED, &key(root))?.and_then(|value| postcard::from_bytes(&value).ok()))
    }

    /// Implements [`crate::Store::retire`].
    pub fn retire(&self, claims: &[(ObjectId, Claim)], is_present: IsPresent<'_>) -> Result<(), StoreError> {
        let mut records = HashMap::<ObjectId, Retired>::new();
        // A file that only these roots share has no other user afterwards.
        let mut users = HashMap::<BlobId, u32>::new();
        for (root, claim) in claims {
            if !self.record(root)?.claims.contains(claim) {
                continue;
            }
            let mut record = match records.remove(root) {
                Some(record) => record,
                None => {
                    let (files, _) = self.set.lock().files(root);
                    files.iter().for_each(|file| *users.entry(*file).or_default() += 1);
                    Retired {
                        claims: self.retired(root)?.unwrap_or_default().claims,
                        time: self.catalog.files.tick(),
                        absent_files: files.iter().filter(|file| !is_present(file)).count(),
                        files,
                        chain: self.chain(*root)?,
                    }
                }
            };
            record.claims.retain(|earlier| earlier.owner != claim.owner);
            record.claims.push(claim.clone());
            let own_file = record.files.first().copied();
            let pins = self.set.lock();
            record.files.retain(|file| Some(*file) == own_file || pins.count(file) <= users[file]);
            records.insert(*root, record);
        }
        let entries = Vec::from_iter(records.iter().map(|(root, record)| (key(root), record.encode())));
        // A full disk must not prevent the release.
        if let Err(error) = self.metadata_db.put_many(RETIRED, &entries) {
            tracing::warn!(%error, "cannot record the released versions, so they become ordinary cache");
        }
        let mut uploads = Vec::new();
        for (root, claim) in claims {
            match claim.owner {
                Owner::Upload => uploads.push(root.blob),
                _ => _ = self.release(*root, |other| other == claim)?,
            }
        }
        if uploads.is_empty() { Ok(()) } else { self.unpin_uploads(&uploads) }
    }

    /// Implements [`crate::Store::restore`].
    pub fn restore(
        &self,
        root: ObjectId,
        retired: &Owner,
        owner: Owner,
        is_present: IsPresent<'_>,
    ) -> Result<(), StoreError> {
        let mut record = self.retired(&root)?.unwrap_or_default();
        let Some(index) = record.claims.iter().position(|claim| claim.owner == *retired) else {
            return Ok(());
        };
        let since_ms = record.claims.remove(index).since_ms;
        let mut pin = self.record(&root)?;
        let chain = record.chain.as_ref().filter(|_| pin.claims.is_empty());
        pin.since_ms = pin.since_ms.max(since_ms);
        pin.insert(Claim { owner, since_ms });
        if let Some(chain) = chain
            && self.files_in_record(root, chain)?.is_complete
        {
            self.save_with_chain(root, chain, &pin)?;
        } else {
            let files = self.files_of(root)?;
            let absent_files = files.iter().filter(|file| !is_present(file)).count();
            if files.first().is_some_and(is_present) && absent_files <= record.absent_files {
                self.save(root, &pin)?;
            }
        }
        let is_needed = !record.claims.is_empty() || !self.is_pinned_by(&root, u8::MAX);
        self.metadata_db.put_if(RETIRED, &key(&root), is_needed.then(|| record.encode()).as_deref(), None)
    }

    /// Makes the release of a root final, so that no rule undoes a user's command.
    pub fn forget_retired(&self, root: &ObjectId) -> Result<(), StoreError> {
        match self.retired(root)? {
            Some(_) => self.metadata_db.put_if(RETIRED, &key(root), None, None),
            None => Ok(()),
        }
    }

    /// Returns a rank for the eviction of each file of the retired roots that were not used since. The earliest release
    /// is first. A table follows its files, and its use does not count, because Velo itself reads it.
    pub fn retired_files(
        &self,
        last_use: impl Fn(&BlobId) -> u64,
    ) -> Result<HashMap<BlobId, u64>, StoreError> {
        let mut ranks = HashMap::<BlobId, u64>::new();
        for (key, value) in self.metadata_db.scan(RETIRED, None, usize::MAX)? {
            let record: Retired = postcard::from_bytes(&value).unwrap_or_default();
            let is_tree = parse_key(&key).is_some_and(|root| root.kind == ObjectKind::Tree);
            if record.files.iter().skip(is_tree.into()).any(|file| last_use(file) > record.time) {
                continue;
            }
            for (index, file) in record.files.into_iter().enumerate() {
                let rank = ranks.entry(file).or_default();
                *rank = (record.time + u64::from(index == 0)).max(*rank);
            }
        }
        Ok(ranks)
    }

    /// Implements [`crate::Store::owners_of`].
    pub fn owners_of(&self, id: ObjectId, is_present: IsPresent<'_>) -> Result<OwnedRoot, StoreError> {
        let retired = self.retired(&id)?.filter(|record| record.files.iter().any(is_present));
        let retired = retired.into_iter().flat_map(|record| record.claims).map(|claim| claim.owner).collect();
        Ok(OwnedRoot { id, claims: self.record(&id)?.claims, retired })
    }

    /// Implements [`crate::Store::owned_roots`].
    pub fn owned_roots(
        &self,
        after: Option<ObjectId>,
        is_present: IsPresent<'_>,
    ) -> Result<Vec<OwnedRoot>, StoreError> {
        let entries = self.metadata_db.scan(TABLE, after.as_ref().map(key).as_deref(), PAGE_OWNERS)?;
        self.page(&entries, is_present)
    }

    /// Implements [`crate::Store::retired_roots`].
    pub fn retired_roots(
        &self,
        after: Option<ObjectId>,
        is_present: IsPresent<'_>,
    ) -> Result<Vec<OwnedRoot>, StoreError> {
        let has_files = |(_, value): &(Vec<u8>, Vec<u8>)| {
            postcard::from_bytes::<Retired>(value).is_ok_and(|record| record.files.iter().any(is_present))
        };
        loop {
            let entries = self.metadata_db.scan(RETIRED, after.as_ref().map(key).as_deref(), PAGE_OWNERS)?;
            let (present, gone): (Vec<_>, Vec<_>) = entries.into_iter().partition(has_files);
            if !gone.is_empty() {
                self.metadata_db
                    .put_all(&Vec::from_iter(gone.iter().map(|(key, _)| (RETIRED, &key[..], None))))?;
            }
            if gone.is_empty() || !present.is_empty() {
                return self.page(&present, is_present);
            }
        }
    }

    fn page(
        &self,
        entries: &[(Vec<u8>, Vec<u8>)],
        is_present: IsPresent<'_>,
    ) -> Result<Vec<OwnedRoot>, StoreError> {
        let mut page = Vec::new();
        let mut owners = 0;
        for id in entries.iter().filter_map(|(key, _)| parse_key(key)) {
            let root = self.owners_of(id, is_present)?;
            owners += root.claims.len() + root.retired.len();
            page.push(root);
            if owners >= PAGE_OWNERS {
                break;
            }
        }
        Ok(page)
    }
}
