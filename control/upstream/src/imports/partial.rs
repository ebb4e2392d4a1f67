//! Gives access to segments of a file whose import is still running.
//!
//! If the server reports a digest, readers must wait until the complete file has been verified. Without a
//! digest, a segment is as trustworthy as the complete file: all its responses had the same version, a second
//! node may have cross-checked it, and its id is signed. A requested segment is downloaded at once, ahead of
//! earlier ones. If the file is replaced meanwhile, the reader gets an error, never bytes of two versions.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use velo_object::BlobId;
use velo_proto::payloads::SourceFile;
use velo_proto::readers::segment_bytes;

use super::mapping::Mapping;
use super::segments::segments;
use super::{ImportError, Imports};

/// A blob in the cluster, and the range of a file that it holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    /// The id of the content.
    pub blob: BlobId,
    /// The part's range in the file.
    pub bytes: Range<u64>,
}

impl Part {
    pub(crate) fn complete_file(mapping: &Mapping) -> Self {
        Self { blob: mapping.blob, bytes: 0..mapping.size_bytes }
    }
}

impl Imports {
    /// Returns the blob that holds the byte `offset` of a file. The rest of the file is imported in the
    /// background while parts of it are requested.
    pub async fn part_at(self: &Arc<Self>, file: &SourceFile, offset: u64) -> Result<Part, ImportError> {
        Ok(self.mapped_part_at(file, None, offset, &AtomicU64::new(0)).await?.0)
    }

    /// Like [`Self::part_at`], and also returns the mapping of the part.
    pub(super) async fn mapped_part_at(
        self: &Arc<Self>,
        file: &SourceFile,
        token: Option<&str>,
        offset: u64,
        done_bytes: &AtomicU64,
    ) -> Result<(Part, Mapping), ImportError> {
        let complete_file = |mapping: Mapping| (Part::complete_file(&mapping), mapping);
        let key = file.key();
        if let Some((mapping, _)) = self.mappings.get(&key).await
            && self.mappings.has_holder(&mapping).await
        {
            return Ok(complete_file(mapping));
        }
        let segment_index = offset / segment_bytes(file.size_bytes.unwrap_or(0));
        let parts = segments(file).filter(|_| !file.version.is_digest() && token.is_none());
        let segment = parts.and_then(|mut parts| parts.nth(usize::try_from(segment_index).ok()?));
        let Some(segment) = segment.filter(|_| self.in_flight.is_segmented(&key) != Some(false)) else {
            return Ok(complete_file(self.in_flight.fetch(file, token, done_bytes).await?));
        };
        // A running import has already queried the witnesses.
        if self.in_flight.is_segmented(&key).is_none()
            && let Some(mapping) = self.mappings.fetch_from_witnesses(&key, file).await
            && self.mappings.has_holder(&mapping).await
        {
            return Ok(complete_file(mapping));
        }
        let mapping = self.dispatcher.download(&segment, token, done_bytes).await?;
        self.in_flight.fetch_in_background(file);
        let start = segment.part.map_or(0, |(start, _)| start);
        Ok((Part { blob: mapping.blob, bytes: start..start + mapping.size_bytes }, mapping))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use axum::http::{StatusCode, header};
    use axum::response::IntoResponse as _;
    use velo_proto::payloads::Version;
    use velo_remote::mock::{file, serve};

    use super::*;

    const SIZE: usize = 65 << 20;

    #[tokio::test]
    async fn a_requested_segment_comes_first_and_versions_are_not_mixed() {
        let (nodes, _net) = crate::tests::cluster(1, None).await;
        let (content, replaced) = (Arc::new(vec![b'a'; SIZE]), Arc::new(AtomicBool::new(false)));
        let (is_replaced, first_requested) = (Arc::clone(&replaced), Arc::new(AtomicBool::new(false)));
        let request_flag = Arc::clone(&first_requested);
        let url = serve(move |request| {
            let tag = if is_replaced.load(Ordering::Relaxed) { "\"b\"" } else { "\"a\"" };
            if request.header(header::RANGE).starts_with("bytes=0-") {
                request_flag.store(true, Ordering::Relaxed);
                // The first segment is unavailable until the file is replaced.
                if !is_replaced.load(Ordering::Relaxed) {
                    return StatusCode::SERVICE_UNAVAILABLE.into_response();
                }
            }
            file(&request, &content, &[(header::ETAG, tag)])
        });
        let (url, version) = (format!("{}/weights", url.await), Version::Tag("\"a\"".to_owned()));
        let source = SourceFile { url, version, size_bytes: Some(SIZE as u64), ranges: true, part: None };
        let imports = &nodes[0].services.imports;
        let last = imports.part_at(&source, SIZE as u64 - 1).await.expect("the version is unchanged");
        assert_eq!(last.bytes, 64 << 20..SIZE as u64);
        assert_eq!(nodes[0].velod.state.lock().blobs[&last.blob].len(), 1 << 20);
        crate::tests::until("the rest is requested", || first_requested.load(Ordering::Relaxed)).await;
        replaced.store(true, Ordering::Relaxed);
        let error = imports.part_at(&source, 0).await.expect_err("the file was replaced");
        assert!(error.to_string().contains("was changed while it was read"), "{error}");
    }
}
