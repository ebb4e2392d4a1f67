//! Divides a large file into the segments that different nodes download. `assemble.rs` joins them.

use velo_proto::payloads::SourceFile;
use velo_proto::readers::segment_bytes;

/// Returns the segments of a file, or `None` if it is downloaded as a whole.
pub(crate) fn segments(file: &SourceFile) -> Option<impl Iterator<Item = SourceFile> + Send + use<>> {
    let size = file.size_bytes.filter(|_| file.part.is_none() && file.ranges)?;
    let segment_size = segment_bytes(size);
    if size <= 2 * segment_size {
        return None;
    }
    let full_file = file.clone();
    let starts = (0..size).step_by(segment_size as usize);
    Some(starts.map(move |start| {
        let end = size.min(start + segment_size);
        SourceFile { part: Some((start, end)), size_bytes: Some(end - start), ..full_file.clone() }
    }))
}
