//! Finds the files in place without which a current version would be lost, so that `velo get` can save them.

use std::collections::{BTreeSet, HashMap, HashSet};

use velo_api::{LastFile, LastFiles};
use velo_object::{BlobId, ObjectId};
use velo_peers::messages::MAX_IDS;

use super::copies::Copies;
use super::inventory::{User, is_in_place};
use super::locator::as_blob;
use crate::velod::{Velod, VelodError};

/// Returns the last files of these versions that may have one of the sizes.
pub(super) async fn find(
    velod: &Velod,
    copies: &Copies,
    users: &HashMap<ObjectId, User>,
    sizes: &HashSet<u64>,
) -> Result<LastFiles, VelodError> {
    let parts = Vec::from_iter(BTreeSet::from_iter(users.values().flat_map(|user| &user.files).copied()));
    let mut in_place = HashMap::new();
    let mut cached = HashSet::new();
    for batch in parts.chunks(MAX_IDS) {
        let mut absent = Vec::new();
        for (&blob, stat) in batch.iter().zip(velod.stat(batch.to_vec()).await?) {
            match stat.filter(|stat| stat.complete) {
                Some(stat) if is_in_place(&stat) => {
                    let size_bytes = stat.size_bytes.filter(|size| sizes.contains(size));
                    in_place.extend(size_bytes.map(|size| (blob, Some(size))));
                }
                Some(_) => _ = cached.insert(blob),
                None => absent.push(blob),
            }
        }
        // The store does not serve a file that was moved or touched, but its bytes may be intact.
        in_place.extend(with_locations(velod, &absent).await?.into_iter().map(|blob| (blob, None)));
    }
    let last = last_among(copies, users, &|blob| in_place.contains_key(blob)).await;
    // Other versions may share a file, and no member has all of a tree that was uploaded through several.
    let files = copies.without_other_copy(&Vec::from_iter(last.keys().copied())).await;
    if files.is_empty() {
        return Ok(LastFiles::default());
    }
    let describe = |id: ObjectId| LastFile {
        id: id.to_string(),
        size_bytes: in_place[&id.blob],
        name: last[&id].name.to_string(),
    };
    let cached = last_among(copies, users, &|blob| cached.contains(blob)).await;
    Ok(LastFiles {
        in_place: files.into_iter().map(describe).collect(),
        cached: cached.keys().map(ToString::to_string).collect(),
    })
}

/// Returns the selected files of the versions that have no other copy, each with one of those versions.
async fn last_among<'a>(
    copies: &Copies,
    users: &'a HashMap<ObjectId, User>,
    is_selected: &(dyn Fn(&BlobId) -> bool + Sync),
) -> HashMap<ObjectId, &'a User> {
    let mut ids = Vec::from_iter(users.keys().copied());
    ids.retain(|id| users[id].files.iter().any(is_selected));
    let mut last = HashMap::new();
    for id in copies.without_other_copy(&ids).await {
        let user = &users[&id];
        last.extend(user.files.iter().filter(|blob| is_selected(blob)).map(|blob| (as_blob(*blob), user)));
    }
    last
}

/// Returns the blobs that have had a location. It bisects, because the response does not name them, and few have one.
async fn with_locations(velod: &Velod, blobs: &[BlobId]) -> Result<Vec<BlobId>, VelodError> {
    let mut found = Vec::new();
    let mut pending = vec![blobs];
    while let Some(blobs) = pending.pop() {
        if blobs.is_empty() || velod.locations(blobs.to_vec()).await?.is_empty() {
            continue;
        }
        match blobs {
            [blob] => found.push(*blob),
            _ => pending.extend(blobs.chunks(blobs.len().div_ceil(2))),
        }
    }
    Ok(found)
}
