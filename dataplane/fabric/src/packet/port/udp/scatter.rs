//! Remembers which datagrams of a message were received directly at their destination.
//!
//! On trusted paths, payloads of at least 4 KiB are received in place; copying is faster for smaller ones.
//! The endpoint predicts which datagrams come next. If a different one arrives, its payload is copied back to
//! the slab. So a read's buffer may hold unchecked bytes, but only in segments that are still missing.

use std::ops::Range;

use super::message;
use crate::packet::port::{DatagramSink, ScatterTarget};

/// The dimensions of a [`ScatterTarget`], without a borrow of its memory.
pub(super) struct ScatterLayout {
    head_bytes: usize,
    pub(super) payload_bytes: usize,
    buffer_bytes: usize,
}

impl ScatterLayout {
    pub(super) fn of(scatter_target: &ScatterTarget<'_>) -> Self {
        let ScatterTarget { head_bytes, payload_bytes, ref buffer } = *scatter_target;
        let max = message::max_scattered(head_bytes, payload_bytes) * payload_bytes;
        Self { head_bytes, payload_bytes, buffer_bytes: buffer.len().min(max) }
    }

    /// Returns the gap that the `nth` payload left in a message of `len` bytes, if the message is that long.
    pub(super) fn gap(&self, nth: usize, len: usize) -> Option<Range<usize>> {
        let gap_len = self.buffer_bytes.checked_sub(nth * self.payload_bytes)?.min(self.payload_bytes);
        let from = nth * (self.head_bytes + self.payload_bytes) + self.head_bytes;
        let gap = from..(from + gap_len).min(len);
        (!gap.is_empty()).then_some(gap)
    }

    /// Returns the number of leading datagrams that match the prediction, and whose payloads are therefore at
    /// their destination.
    pub(super) fn count_expected(&self, message: &[u8], segment: usize, sink: &dyn DatagramSink) -> usize {
        let stride = self.head_bytes + self.payload_bytes;
        if segment != stride && (segment != message.len() || segment > stride) {
            return 0;
        }
        let is_expected = |(nth, datagram): &(usize, &[u8])| {
            let end = nth * stride + datagram.len();
            self.gap(*nth, message.len()).is_some_and(|gap| gap.end == end)
                && sink.is_expected(*nth, &datagram[..self.head_bytes])
        };
        message.chunks(stride).enumerate().take_while(is_expected).count()
    }
}
