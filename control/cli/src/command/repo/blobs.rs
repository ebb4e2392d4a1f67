//! Finds the blobs that the primary of a repository pins: the updates of its log, its snapshots, and the
//! files that they reference.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt as _;

use velo_copy::get;
use velo_git::{Snapshot, Update};
use velo_object::BlobId;
use velo_peers::signed::{Signed, Statement};
use velo_socket::Client;

/// Maximum size of an update or snapshot.
const MAX_ENTRY_BYTES: u64 = 128 << 20;
/// Number of unpinned updates after which the search stops. On a former primary, the pinned updates are older
/// than the unpinned ones of its successor.
const MAX_UNPINNED_UPDATES: usize = 256;

/// Removes the blobs of the log that ends with `head` from `blobs`. An entry that is missing or damaged ends
/// the search.
pub fn remove_from(blobs: &mut BTreeSet<BlobId>, velod: &mut Client, head: BlobId) -> anyhow::Result<()> {
    let mut next = Some(head);
    let mut last_snapshot = None;
    let mut unpinned = 0;
    while let Some(id) = next.filter(|_| !blobs.is_empty() && unpinned < MAX_UNPINNED_UPDATES) {
        let Some(update) = read_entry::<Update>(velod, id) else { break };
        next = update.predecessors.first().copied();
        if !velod.stat_one(id)?.is_some_and(|stat| stat.pinned) {
            unpinned += 1;
            continue;
        }
        let snapshot = update.snapshot.blob;
        let mut referenced: Vec<BlobId> = update.content().map(|content| content.blob).collect();
        if last_snapshot.replace(snapshot) != Some(snapshot)
            && let Some(snapshot) = read_entry::<Snapshot>(velod, snapshot)
        {
            referenced.extend(snapshot.content().map(|content| content.blob));
        }
        for blob in referenced.into_iter().chain([id, snapshot]) {
            blobs.remove(&blob);
        }
    }
    Ok(())
}

/// Reads an entry from the store. The signature is not checked, because the result only selects the rows of a
/// list.
fn read_entry<T: Statement>(velod: &mut Client, id: BlobId) -> Option<T> {
    let content = get::open(velod, id).ok().filter(|content| content.size_bytes <= MAX_ENTRY_BYTES)?;
    let mut bytes = vec![0; content.size_bytes as usize];
    content.file.read_exact_at(&mut bytes, content.offset_bytes).ok()?;
    // With the hash checked, the log cannot contain a cycle.
    if BlobId::of(&bytes) != id {
        return None;
    }
    postcard::from_bytes::<Signed>(&bytes).ok()?.decode_unverified().ok()
}
