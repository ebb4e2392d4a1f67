//! Streams a xorb: chunk headers, alternating with ranges of the file.

use std::io;
use std::ops::Range;

use std::sync::Arc;

use axum::body::{Body, Bytes};
use velo_http_server::content::{COPY_BYTES, read_start};
use velo_http_server::reader::OpenBlob;
use velo_http_server::sendfile::SendfileQueue;
use velo_object::PIECE_BYTES;

use super::layout::{Layout, Part};

/// A xorb that is being sent.
struct XorbStream {
    opened: OpenBlob,
    sendfile_queue: Option<SendfileQueue>,
    parts: std::vec::IntoIter<Part>,
    /// The end of the last part in the file.
    end: u64,
    /// The offset up to which the file is known to have arrived.
    ready_end: u64,
    /// The offset and bytes of the last read from disk.
    buffered: (u64, Bytes),
}

/// Streams a range of a xorb. Data in the page cache is sent by `sendfile`.
pub(super) fn body(opened: OpenBlob, layout: Layout, xorb: u64, range: Range<u64>) -> Body {
    let parts = layout.parts(xorb, range);
    let last = parts.iter().rev().find_map(|part| match part {
        Part::File(range) => Some(range.end),
        Part::Header(_) => None,
    });
    let stream = XorbStream {
        opened,
        sendfile_queue: SendfileQueue::current(),
        parts: parts.into_iter(),
        end: last.unwrap_or(0),
        ready_end: 0,
        buffered: (0, Bytes::new()),
    };
    Body::from_stream(futures_util::stream::try_unfold(stream, |mut stream| async {
        Ok::<_, io::Error>(match stream.parts.next() {
            None => None,
            Some(Part::Header(header)) => Some((Bytes::from(header), stream)),
            Some(Part::File(range)) => Some((stream.read_range(range).await?, stream)),
        })
    }))
}

impl XorbStream {
    async fn read_range(&mut self, range: Range<u64>) -> io::Result<Bytes> {
        // Content arrives in pieces, so wait for one piece at a time.
        let end = self.end.min((range.start / PIECE_BYTES + 1) * PIECE_BYTES);
        if range.start >= self.ready_end {
            self.opened.wait_with_read_ahead(range.start..end, self.end).await.map_err(io::Error::other)?;
            self.ready_end = end;
        }
        if self.buffered(&range).is_none() {
            let (file, offset) = self.opened.position();
            let file = &file;
            let at = offset + range.start;
            let bytes = range.end - range.start;
            if let Some(placeholder) =
                self.sendfile_queue.as_ref().and_then(|ranges| ranges.placeholder(file, at, bytes))
            {
                return Ok(placeholder);
            }
            let chunks = read_start(Arc::clone(file), at..offset + end, COPY_BYTES.max(bytes)).await?;
            self.buffered = (range.start, chunks.into());
        }
        self.buffered(&range).ok_or_else(|| io::Error::other("a chunk spans two pieces"))
    }

    /// Returns a range of the file if the buffer contains it.
    fn buffered(&self, range: &Range<u64>) -> Option<Bytes> {
        let (start, bytes) = &self.buffered;
        let at = usize::try_from(range.start.checked_sub(*start)?).ok()?;
        let end = usize::try_from(range.end - start).ok().filter(|end| *end <= bytes.len())?;
        Some(bytes.slice(at..end))
    }
}
