//! Validates a reader's plan.

use std::collections::HashSet;
use std::ops::Range;

use velo_api::{MAX_PLANNED_FILES, MAX_PLANNED_RANGES, PlannedRead};
use velo_http_server::ApiError;
use velo_object::{BlobId, ChainingValue, MAX_BLOB_BYTES, ObjectId, PIECE_BYTES};

/// One file of a plan.
#[derive(Debug)]
pub(super) struct Planned {
    /// The id, or the version of a listed file.
    pub(super) key: BlobId,
    /// The index in the listing of the plan's import.
    pub(super) listed: Option<usize>,
    pub(super) size_bytes: Option<u64>,
    pub(super) is_whole: bool,
    /// There is at least one, and none is empty.
    pub(super) ranges: Vec<Range<u64>>,
    pub(super) seen: Vec<(u64, ChainingValue)>,
    pub(super) has_copied: bool,
}

/// Returns the pieces of a byte range.
pub(super) fn pieces_of(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / PIECE_BYTES..bytes.end.div_ceil(PIECE_BYTES)
}

/// Parses the files. Of files with the same content, only the first counts.
pub(super) fn parse(files: Vec<PlannedRead>) -> Result<Vec<Planned>, ApiError> {
    let is_long = |file: &PlannedRead| file.ranges.len().max(file.seen.len()) > MAX_PLANNED_RANGES;
    if files.len() > MAX_PLANNED_FILES || files.iter().any(is_long) {
        return Err(ApiError::invalid(format!(
            "a plan has at most {MAX_PLANNED_FILES} files with {MAX_PLANNED_RANGES} ranges each: send the rest later"
        )));
    }
    let mut planned = files.into_iter().map(parse_file).collect::<Result<Vec<_>, _>>()?;
    let mut keys = HashSet::new();
    planned.retain(|file| keys.insert(file.key));
    Ok(planned)
}

fn parse_file(file: PlannedRead) -> Result<Planned, ApiError> {
    let PlannedRead { id, listed, size_bytes, whole, ranges, seen, copied } = file;
    let key = match listed {
        Some(_) => BlobId::from_hex(&id).map_err(ApiError::invalid)?,
        None => id.parse::<ObjectId>().map_err(ApiError::invalid)?.blob,
    };
    let limit = size_bytes.unwrap_or(u64::MAX).min(MAX_BLOB_BYTES);
    if ranges.is_empty() || ranges.iter().any(|(start, end)| start >= end || *end > limit) {
        return Err(ApiError::invalid(format!("{id} needs ranges that are within the file, and not empty")));
    }
    let parse_value =
        |(index, hex): (u64, String)| BlobId::from_hex(&hex).map(|value| (index, *value.as_bytes()));
    let seen = seen.into_iter().map(parse_value).collect::<Result<_, _>>().map_err(ApiError::invalid)?;
    let ranges = ranges.into_iter().map(|(start, end)| start..end).collect();
    Ok(Planned { key, listed, size_bytes, is_whole: whole, ranges, seen, has_copied: copied })
}
