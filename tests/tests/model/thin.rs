//! Checks a stored file as the model sees it: a thin pack is intact if it can be assembled from the disk.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use velo_object::BlobId;
use velo_object::pack::ThinFooter;

/// The paths at which a thin pack was found.
pub static SEEN: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Returns whether the file at `path` yields the blob, and its bases.
pub fn check(blob: BlobId, path: &Path) -> (bool, Vec<BlobId>) {
    let Ok(mut bytes) = fs::read(path) else { return (false, Vec::new()) };
    let footer_bytes = bytes.last_chunk().and_then(ThinFooter::encoded_bytes).unwrap_or(0);
    let size = bytes.len().saturating_sub(footer_bytes as usize);
    let Some(ThinFooter { extents, .. }) = ThinFooter::parse(&blob, size as u64, &bytes[size..]) else {
        return (BlobId::of(&bytes) == blob, Vec::new());
    };
    SEEN.lock().insert(path.to_owned());
    let is_readable = extents.as_slice().iter().all(|extent| {
        let part = &mut bytes[extent.offset_bytes as usize..][..extent.len as usize];
        let base = File::open(path.with_file_name(extent.base.to_hex()));
        base.and_then(|base| base.read_exact_at(part, extent.base_offset_bytes.into())).is_ok()
    });
    (is_readable && BlobId::of(&bytes[..size]) == blob, extents.bases())
}
