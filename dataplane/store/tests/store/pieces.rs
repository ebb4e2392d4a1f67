//! Tests of partial files as cache.

use std::ops::Range;
use std::sync::Arc;

use velo_object::BlobId;
use velo_store::{BlobPart, StageKind, Staging, Store, StoreError};

use crate::fixtures::*;
use crate::space::small_store;

const MIB: u64 = 1 << 20;

/// Writes some pieces of a blob, as for a reader of a range.
pub(crate) fn read_pieces(
    store: &Store,
    content: &[u8],
    pieces: Range<u64>,
) -> Result<Arc<Staging>, StoreError> {
    let mut outboard = outboard_of(content).expect("several pieces");
    outboard.confirm();
    let staging = store.stage_pieces(outboard.clone(), StageKind::Blob)?;
    for index in pieces {
        staging.write(&piece(content, Some(&outboard), index))?;
    }
    Ok(staging)
}

fn staged_mib(store: &Store) -> u64 {
    store.usage().expect("usage").staged_bytes / MIB
}

#[test]
fn a_partial_file_costs_its_pieces_also_after_a_restart() {
    let dir = tempdir();
    let content = noise(16 << 20, 1);
    let store = small_store(&dir, 8 * MIB);
    let id = read_pieces(&store, &content, 5..7).expect("two pieces fit").id();
    assert_eq!(staged_mib(&store), 2);
    drop(store);
    let store = small_store(&dir, 8 * MIB);
    assert_eq!(staged_mib(&store), 2);
    assert_eq!(store.stat(&id).expect("index").expect("partial").have.count(), 2);
    assert_eq!(staged_mib(&store), 2);
    let whole = store.stage(id, 16 * MIB, None, None, StageKind::Blob);
    assert!(matches!(whole, Err(StoreError::Full { .. })));
}

#[test]
fn pieces_that_were_read_are_evicted_in_order_with_files() {
    let dir = tempdir();
    let store = small_store(&dir, 7 * MIB);
    let old = cache_blob(&store, &noise(2 << 20, 1));
    let partial = read_pieces(&store, &noise(4 << 20, 2), 0..2).expect("free space").id();
    let new = cache_blob(&store, &noise(2 << 20, 3));
    let present = || [old, partial, new].map(|id| store.stat(&id).expect("index").is_some());
    cache_blob(&store, &noise(2 << 20, 4));
    assert_eq!(present(), [false, true, true]);
    cache_blob(&store, &noise(2 << 20, 5));
    assert_eq!(present(), [false, false, true]);
}

#[test]
fn an_interrupted_transfer_gives_up_its_reservation_before_its_pieces() {
    let dir = tempdir();
    let content = noise(4 << 20, 1);
    let store = small_store(&dir, 6 * MIB);
    read_pieces(&store, &content, 0..1).expect("free space").reserve_all().expect("free space");
    assert_eq!(staged_mib(&store), 4);
    cache_blob(&store, &noise(4 << 20, 2));
    assert_eq!(staged_mib(&store), 1);
}

#[test]
fn a_blob_that_cannot_fit_takes_half_of_the_store() {
    let dir = tempdir();
    let content = noise(16 << 20, 1);
    let store = small_store(&dir, 8 * MIB);
    let cached = cache_blob(&store, &noise(3 << 20, 2));
    assert!(matches!(read_pieces(&store, &content, 0..16), Err(StoreError::Full { .. })));
    assert_eq!(staged_mib(&store), 4);
    assert!(store.has(&cached).expect("index"));
}

#[test]
fn many_partial_files_keep_few_descriptors_and_are_still_served() {
    let dir = tempdir();
    let store = small_store(&dir, 1 << 30);
    let write_last_piece = |seed: u64| {
        let mut content = vec![0; MIB as usize];
        content.extend(seed.to_le_bytes());
        read_pieces(&store, &content, 1..2).expect("free space").id()
    };
    let ids: Vec<BlobId> = (1..=600).map(write_last_piece).collect();
    let descriptors = std::fs::read_dir("/proc/self/fd").expect("descriptors").flatten();
    let is_data =
        |path: &std::path::PathBuf| ids[..300].iter().any(|id| path.to_string_lossy().contains(&id.to_hex()));
    assert_eq!(descriptors.filter_map(|entry| entry.path().read_link().ok()).filter(is_data).count(), 0);
    assert_eq!(store.usage().expect("usage").partial, 600);
    let served = store.serve(&ids[0], BlobPart::Blob, MIB..2 * MIB).expect("the piece is here");
    assert_eq!(served_bytes(&served), 1u64.to_le_bytes());
}
