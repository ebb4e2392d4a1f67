//! Streams a xorb: chunk headers, alternating with ranges of the file.

use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use velo_object::PIECE_BYTES;

use super::layout::{Layout, Part};
use crate::endpoint::reader::Opened;
use crate::endpoint::sendfile::Ranges;

/// A xorb that is being sent.
struct Sending {
    opened: Opened,
    ranges: Option<Ranges>,
    parts: std::vec::IntoIter<Part>,
    /// The end of the last part in the file.
    end: u64,
    /// The offset up to which the file is known to have arrived.
    ready: u64,
    /// The offset and bytes of the last read from disk.
    read: (u64, Bytes),
}

/// Streams a range of a xorb. Data in the page cache is sent by `sendfile`.
pub(super) fn body(opened: Opened, layout: Layout, xorb: u64, range: Range<u64>) -> Body {
    let parts = layout.parts(xorb, range);
    let last = parts.iter().rev().find_map(|part| match part {
        Part::File(range) => Some(range.end),
        Part::Header(_) => None,
    });
    let sending = Sending {
        opened,
        ranges: Ranges::current(),
        parts: parts.into_iter(),
        end: last.unwrap_or(0),
        ready: 0,
        read: (0, Bytes::new()),
    };
    Body::from_stream(futures_util::stream::try_unfold(sending, |mut sending| async {
        Ok::<_, io::Error>(match sending.parts.next() {
            None => None,
            Some(Part::Header(header)) => Some((Bytes::from(header), sending)),
            Some(Part::File(range)) => Some((sending.part(range).await?, sending)),
        })
    }))
}

impl Sending {
    async fn part(&mut self, range: Range<u64>) -> io::Result<Bytes> {
        // Content arrives in pieces, so wait for one piece at a time.
        let end = self.end.min((range.start / PIECE_BYTES + 1) * PIECE_BYTES);
        if range.start >= self.ready {
            self.opened.wait_before(range.start..end, self.end).await.map_err(io::Error::other)?;
            self.ready = end;
        }
        if self.read(&range).is_none() {
            let (file, offset) = self.opened.position();
            let (file, at, bytes) = (&file, offset + range.start, range.end - range.start);
            if let Some(stand_in) = self.ranges.as_ref().and_then(|ranges| ranges.stand_in(file, at, bytes)) {
                return Ok(stand_in);
            }
            let file = Arc::clone(file);
            let read = tokio::task::spawn_blocking(move || {
                let mut piece = vec![0; usize::try_from(end - range.start).unwrap_or(0)];
                file.read_exact_at(&mut piece, at).map(|()| Bytes::from(piece))
            });
            self.read = (range.start, read.await.map_err(io::Error::other)??);
        }
        self.read(&range).ok_or_else(|| io::Error::other("a chunk lies in two pieces"))
    }

    /// Returns a range of the file if the buffer contains it.
    fn read(&self, range: &Range<u64>) -> Option<Bytes> {
        let (start, bytes) = &self.read;
        let at = usize::try_from(range.start.checked_sub(*start)?).ok()?;
        let end = usize::try_from(range.end - start).ok().filter(|end| *end <= bytes.len())?;
        Some(bytes.slice(at..end))
    }
}
