//! Remembers which datagrams of a message were received directly at their destination.
//!
//! Payloads of trusted paths are received in place if they have at least 4 KiB; for smaller ones a copy is
//! faster. The endpoint predicts their locations, and a datagram that arrives instead is copied out again. So
//! a buffer may hold unchecked bytes, but only in ranges that have not arrived yet.

use std::ops::Range;

use super::message;
use crate::packet::port::{Arrivals, Landing};

/// How a [`Landing`] was cut: the sizes of what was received where it belongs, without the memory.
pub(super) struct Places {
    head_bytes: usize,
    pub(super) payload_bytes: usize,
    space_bytes: usize,
}

impl Places {
    pub(super) fn of(landing: &Landing<'_>) -> Self {
        let Landing { head_bytes, payload_bytes, ref space } = *landing;
        let most = message::landed_max(head_bytes, payload_bytes) * payload_bytes;
        Self { head_bytes, payload_bytes, space_bytes: space.len().min(most) }
    }

    /// The gap that the `nth` payload has left in a message of `len` bytes, if that reaches it.
    pub(super) fn gap(&self, nth: usize, len: usize) -> Option<Range<usize>> {
        let space = self.space_bytes.checked_sub(nth * self.payload_bytes)?.min(self.payload_bytes);
        let from = nth * (self.head_bytes + self.payload_bytes) + self.head_bytes;
        let gap = from..(from + space).min(len);
        (!gap.is_empty()).then_some(gap)
    }

    /// How many datagrams of a message are the expected ones, from the first on, and so have their payloads where they belong.
    pub(super) fn expected(&self, whole: &[u8], segment: usize, arrivals: &dyn Arrivals) -> usize {
        let stride = self.head_bytes + self.payload_bytes;
        if segment != stride && (segment != whole.len() || segment > stride) {
            return 0;
        }
        let is_expected = |(nth, datagram): &(usize, &[u8])| {
            let end = nth * stride + datagram.len();
            self.gap(*nth, whole.len()).is_some_and(|gap| gap.end == end)
                && arrivals.is_expected(*nth, &datagram[..self.head_bytes])
        };
        whole.chunks(stride).enumerate().take_while(is_expected).count()
    }
}
