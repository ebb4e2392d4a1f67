//! Turns imported files into a tree.

use velo_core::transfers::origin;
use velo_core::transfers::tree::{PackWriter, TreeWriteError, TreeWriter};
use velo_core::velod::Velod;
use velo_object::{BlobId, Entry, EntryKind, ObjectId, PACKED_FILE_BYTES, Readers, SizedBlob, path_order};

use super::ImportError;

/// Builds and stores the tree of imported files. `packs` has received the small files `packed`, in this order. The
/// content of the others is in the store.
pub(super) async fn build_tree(
    velod: &Velod,
    url: &str,
    mut files: Vec<(String, SizedBlob)>,
    (packs, packed): (PackWriter<'_>, Vec<BlobId>),
) -> Result<ObjectId, ImportError> {
    let tree_error = |reason: String| ImportError::Tree { url: url.to_owned(), reason };
    let import_error = |error: TreeWriteError| match error {
        TreeWriteError::Tree(error) => tree_error(error.to_string()),
        TreeWriteError::Velod(error) => error.into(),
    };
    files.sort_by(|(a, _), (b, _)| path_order(a.as_bytes(), b.as_bytes()));
    // The packs do not fit if a file has changed its size since the listing.
    let small = files.iter().filter(|(_, content)| content.size_bytes <= PACKED_FILE_BYTES);
    let has_packs = small.map(|(_, content)| content.blob).eq(packed);
    let mut writer = match has_packs {
        true => TreeWriter::with_packs(packs),
        false => packs.finish().await.map(|_| TreeWriter::new(velod))?,
    };
    for (path, SizedBlob { blob, size_bytes }) in &files {
        let path = path.as_bytes();
        let kind = EntryKind::File;
        let readers = Readers::Everybody;
        let entry = Entry { path, kind, blob: *blob, size_bytes: *size_bytes, mtime_ns: 0, readers };
        let packed_content = if entry.is_packed() && !has_packs {
            let content = origin::read(velod, *blob, PACKED_FILE_BYTES).await;
            content.map_err(|error| tree_error(error.to_string()))?
        } else {
            Vec::new()
        };
        writer.add(&entry, &packed_content).await.map_err(import_error)?;
    }
    writer.finish().await.map_err(import_error)
}
