//! Divides a large file into the segments that different nodes download. `assemble.rs` joins them.

use velo_proto::payloads::SourceFile;
use velo_proto::readers::segment_bytes;

/// Returns the segments of a file, or `None` if it is downloaded as a whole.
pub(super) fn segments(file: &SourceFile) -> Option<impl Iterator<Item = SourceFile> + Send + use<>> {
    let size = file.size_bytes.filter(|_| file.part.is_none() && file.ranges)?;
    let segment = segment_bytes(size);
    if size <= 2 * segment {
        return None;
    }
    let whole = file.clone();
    let starts = (0..size).step_by(segment as usize);
    Some(starts.map(move |start| {
        let end = size.min(start + segment);
        SourceFile { part: Some((start, end)), size_bytes: Some(end - start), ..whole.clone() }
    }))
}
