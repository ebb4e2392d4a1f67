//! The state of one read: which segments have arrived, which are granted, and which are not.

use velo_object::BlobId;

use super::segment_set::SegmentSet;
use crate::packet::limits::{DATA_OVERHEAD_BYTES, DATAGRAM_MAX_BYTES, SEGMENTS_PER_READ};
use crate::pool::Buffer;
use crate::{Read, ReadKind};

/// The null index of the list.
const NONE: u16 = u16::MAX;

const _: () = assert!(SEGMENTS_PER_READ < NONE as usize);

/// A node in the list of granted segments. The list is in grant order, which is also the sending order.
#[derive(Clone, Copy)]
struct Granted {
    previous: u16,
    next: u16,
    /// The number of the grant.
    credit: u32,
    /// The low 32 bits of the number of the packet that overtook this segment, or 0.
    overtaken_at: u32,
    /// Time of the grant in microseconds.
    at_us: u32,
}

/// The state of a segment before it arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PreviousState {
    /// In flight, as expected.
    Granted,
    /// Declared lost and granted again, but the original arrived.
    GrantedAgain,
    /// Declared lost and not granted again yet.
    Lost,
}

/// Every segment is in exactly one of three states: arrived, wanted (to be granted), or granted (in the
/// list).
pub(super) struct ReadState {
    pub(super) tag: u64,
    pub(super) blob: BlobId,
    pub(super) read_kind: ReadKind,
    pub(super) offset_bytes: u64,
    /// The requested length, or the shorter length that the sender reported.
    pub(super) len: u32,
    /// `None` between reads.
    buffer: Option<Buffer>,
    pub(super) segment_bytes: u32,
    /// Number of segments.
    segment_count: u32,
    arrived: SegmentSet,
    arrived_count: u32,
    wanted: SegmentSet,
    wanted_count: u32,
    /// A lower bound for the indices in `wanted`.
    wanted_from: u32,
    /// Index of the first segment that was never granted.
    first_never_granted: u32,
    first: u16,
    last: u16,
    /// The last overtaken segment. Overtaken segments form a prefix of the list.
    last_overtaken: u16,
    granted_bytes: u64,
    granted: Box<[Granted; SEGMENTS_PER_READ]>,
    /// Whether the sender has sent READY or data.
    pub(super) confirmed: bool,
    /// Whether credit was granted since the last request.
    pub(super) has_credit: bool,
    /// Time of the last grant or arrival.
    pub(super) last_activity_ns: u64,
    /// Consecutive tail timeouts.
    pub(super) timeouts: u32,
}

impl ReadState {
    /// Allocates an empty state for [`begin`](Self::begin).
    pub(super) fn vacant() -> Box<Self> {
        let none = Granted { previous: NONE, next: NONE, credit: 0, overtaken_at: 0, at_us: 0 };
        Box::new(Self {
            tag: 0,
            blob: BlobId::from_bytes([0; 32]),
            read_kind: ReadKind::Blob,
            offset_bytes: 0,
            len: 0,
            buffer: None,
            segment_bytes: 0,
            segment_count: 0,
            arrived: SegmentSet::default(),
            arrived_count: 0,
            wanted: SegmentSet::default(),
            wanted_count: 0,
            wanted_from: 0,
            first_never_granted: 0,
            first: NONE,
            last: NONE,
            last_overtaken: NONE,
            granted_bytes: 0,
            granted: Box::new([none; SEGMENTS_PER_READ]),
            confirmed: false,
            has_credit: false,
            last_activity_ns: 0,
            timeouts: 0,
        })
    }

    /// Initialises the state for `read`. The caller must then call
    /// [`prepare_request`](Self::prepare_request).
    pub(super) fn begin(&mut self, read: Read) {
        let Read { tag, blob, read_kind, offset_bytes, len, mut buffer } = read;
        buffer.set_len(len as usize);
        self.buffer = Some(buffer);
        (self.tag, self.blob, self.read_kind, self.offset_bytes, self.len) =
            (tag, blob, read_kind, offset_bytes, len);
        // Reset the state of the previous read.
        (self.segment_bytes, self.segment_count, self.timeouts) = (0, 0, 0);
        (self.arrived, self.wanted) = (SegmentSet::default(), SegmentSet::default());
        (self.arrived_count, self.wanted_count, self.granted_bytes) = (0, 0, 0);
        (self.first, self.last, self.last_overtaken) = (NONE, NONE, NONE);
        (self.confirmed, self.has_credit) = (false, false);
    }

    /// Prepares a new request with this segment size. A segment of the new size counts as received if all its
    /// bytes have already arrived.
    pub(super) fn prepare_request(&mut self, segment_bytes: u32) {
        let mut arrived = SegmentSet::default();
        let count = self.len.div_ceil(segment_bytes);
        for segment in 0..count {
            let from = segment * segment_bytes;
            let to = (from + segment_bytes).min(self.len) - 1;
            // The old segment size is 0 before the first request.
            let old_segment_of = |byte: u32| byte.checked_div(self.segment_bytes);
            if let (Some(from), Some(to)) = (old_segment_of(from), old_segment_of(to))
                && self.arrived.contains_all(from..=to)
            {
                arrived.insert(segment);
            }
        }
        self.segment_bytes = segment_bytes;
        self.segment_count = count;
        self.arrived = arrived;
        self.arrived_count = arrived.len();
        self.wanted = SegmentSet::first(count).without(&arrived);
        self.wanted_count = count - self.arrived_count;
        (self.wanted_from, self.first_never_granted) = (0, 0);
        (self.first, self.last, self.last_overtaken) = (NONE, NONE, NONE);
        self.granted_bytes = 0;
        self.confirmed = false;
        self.has_credit = false;
    }

    /// Takes the buffer.
    pub(super) fn take_buffer(&mut self) -> Option<Buffer> {
        self.buffer.take()
    }

    /// Whether the read was requested. No data is valid before that.
    pub(super) fn is_requested(&self) -> bool {
        self.segment_bytes != 0
    }

    pub(super) fn is_complete(&self) -> bool {
        self.arrived_count == self.segment_count
    }

    /// Whether any segment needs a grant.
    pub(super) fn needs_grant(&self) -> bool {
        self.wanted_count > 0
    }

    /// Whether a lost segment needs a new grant.
    pub(super) fn has_lost(&self) -> bool {
        self.wanted_count > 0 && self.wanted_from < self.first_never_granted
    }

    /// Whether any segment is in flight.
    pub(super) fn has_in_flight(&self) -> bool {
        self.first != NONE
    }

    /// Whether a segment in flight was overtaken by a later one.
    pub(super) fn has_overtaken(&self) -> bool {
        self.last_overtaken != NONE
    }

    /// Bytes granted that have not arrived.
    pub(super) fn granted_bytes(&self) -> u64 {
        self.granted_bytes
    }

    /// Bytes of payload of one segment.
    fn segment_len(&self, segment: u32) -> u32 {
        self.segment_bytes.min(self.len - segment * self.segment_bytes)
    }

    /// The size of the next segment to be granted.
    pub(super) fn next_segment_len(&self) -> Option<u32> {
        self.wanted.next(self.wanted_from).map(|segment| self.segment_len(segment))
    }

    /// Grants up to `max` of the 64 segments that start at the first wanted one. Returns that segment, the
    /// mask and the granted bytes.
    pub(super) fn grant(&mut self, credit: u32, at_us: u32, max: u32) -> Option<(u16, u64, u64)> {
        let first = self.wanted.next(self.wanted_from)?;
        let mut candidates = self.wanted.mask(first);
        let mut mask = 0u64;
        let mut bytes = 0u64;
        let mut last = first;
        for _ in 0..max.min(64) {
            if candidates == 0 {
                break;
            }
            let bit = candidates.trailing_zeros();
            candidates &= candidates - 1;
            mask |= 1 << bit;
            last = first + bit;
            bytes += u64::from(self.segment_len(last));
            self.append(last as u16, credit, at_us);
        }
        if mask == 0 {
            return None;
        }
        self.wanted.remove_mask(first, mask);
        self.wanted_count -= mask.count_ones();
        self.wanted_from = last + 1;
        self.first_never_granted = self.first_never_granted.max(last + 1);
        self.granted_bytes += bytes;
        self.has_credit = true;
        Some((first as u16, mask, bytes))
    }

    fn append(&mut self, segment: u16, credit: u32, at_us: u32) {
        let granted = Granted { previous: self.last, next: NONE, credit, overtaken_at: 0, at_us };
        self.granted[usize::from(segment)] = granted;
        match self.last {
            NONE => self.first = segment,
            last => self.granted[usize::from(last)].next = segment,
        }
        self.last = segment;
    }

    fn unlink(&mut self, segment: u16) {
        let Granted { previous, next, .. } = self.granted[usize::from(segment)];
        match previous {
            NONE => self.first = next,
            previous => self.granted[usize::from(previous)].next = next,
        }
        match next {
            NONE => self.last = previous,
            next => self.granted[usize::from(next)].previous = previous,
        }
        if self.last_overtaken == segment {
            self.last_overtaken = previous;
        }
        self.granted_bytes -= u64::from(self.segment_len(u32::from(segment)));
    }

    /// Applies the total length that the sender reports. Returns false if it is inconsistent.
    pub(super) fn set_reported_len(&mut self, len: u32) -> bool {
        if len == self.len {
            return true;
        }
        // The length can only shrink, and only between the request and the first segment.
        let count = len.div_ceil(self.segment_bytes.max(1));
        if self.segment_count == 0 || len > self.len || self.arrived.next(0).is_some() {
            return false;
        }
        for segment in count..self.segment_count {
            if self.wanted.contains(segment) {
                self.wanted.remove(segment);
                self.wanted_count -= 1;
            } else {
                self.unlink(segment as u16);
            }
        }
        // The last segment has become shorter.
        let last = count - 1;
        if !self.wanted.contains(last) && !self.arrived.contains(last) {
            let before = self.segment_len(last);
            self.granted_bytes -= u64::from(before - (len - last * self.segment_bytes));
        }
        self.len = len;
        self.segment_count = count;
        self.first_never_granted = self.first_never_granted.min(count);
        true
    }

    /// Returns the destination of a segment, if `len` is its length and it has not arrived yet.
    pub(super) fn segment_buffer(&mut self, segment: u32, len: usize) -> SegmentBuffer<'_> {
        if segment >= self.segment_count || self.segment_len(segment) as usize != len {
            return SegmentBuffer::Invalid;
        }
        if self.arrived.contains(segment) {
            return SegmentBuffer::Filled;
        }
        let from = segment as usize * self.segment_bytes as usize;
        match self.buffer.as_mut().and_then(|buffer| buffer.as_mut().get_mut(from..from + len)) {
            Some(destination) => SegmentBuffer::Free(destination),
            None => SegmentBuffer::Invalid,
        }
    }

    /// Returns the destination of the next expected segments, as far as they are contiguous and fit into one
    /// GRO message.
    pub(super) fn expected_buffer(&mut self) -> Option<&mut [u8]> {
        let (first, _) = self.next_expected()?;
        let max = (DATAGRAM_MAX_BYTES / (self.segment_bytes as usize + DATA_OVERHEAD_BYTES)).max(1);
        let mut last = first;
        while let next = self.granted[last as usize].next
            && u32::from(next) == last + 1
            && ((last - first) as usize) < max - 1
        {
            last += 1;
        }
        let from = first * self.segment_bytes;
        let to = last * self.segment_bytes + self.segment_len(last);
        self.buffer.as_mut()?.as_mut().get_mut(from as usize..to as usize)
    }

    /// Returns the next expected segment and its grant: the first one that was not overtaken.
    pub(super) fn next_expected(&self) -> Option<(u32, u32)> {
        let next = self.first_not_overtaken();
        let granted = self.granted.get(usize::from(next))?;
        Some((next.into(), granted.credit))
    }

    fn first_not_overtaken(&self) -> u16 {
        match self.last_overtaken {
            NONE => self.first,
            last => self.granted[usize::from(last)].next,
        }
    }

    /// Records the first arrival of a segment, for the grant `credit` and in packet `number`.
    pub(super) fn mark_received(&mut self, segment: u32, credit: u32, number: u64) -> PreviousState {
        self.arrived.insert(segment);
        self.arrived_count += 1;
        if self.wanted.contains(segment) {
            self.wanted.remove(segment);
            self.wanted_count -= 1;
            return PreviousState::Lost;
        }
        let granted = self.granted[segment as usize];
        let segment = segment as u16;
        if granted.credit != credit {
            self.unlink(segment);
            return PreviousState::GrantedAgain;
        }
        if granted.overtaken_at == 0 {
            // It has overtaken all segments before it in the list.
            let mut at = self.first_not_overtaken();
            while at != segment {
                let overtaken = &mut self.granted[usize::from(at)];
                overtaken.overtaken_at = (number as u32).max(1);
                self.last_overtaken = at;
                at = overtaken.next;
            }
        }
        self.unlink(segment);
        PreviousState::Granted
    }

    /// Declares overtaken segments lost if `threshold` packets have followed, or if their grant is older than
    /// `wait_us`. Passes the grant of each to the callback, and returns their number.
    pub(super) fn detect_loss(
        &mut self,
        newest: u64,
        threshold: u32,
        now_us: u32,
        wait_us: u32,
        mut callback: impl FnMut(u32),
    ) -> u32 {
        let mut lost = 0;
        while self.last_overtaken != NONE {
            let first = self.first;
            let Granted { overtaken_at, at_us, credit, .. } = self.granted[usize::from(first)];
            let distance = (newest as u32).wrapping_sub(overtaken_at) as i32;
            if distance < threshold as i32 && now_us.wrapping_sub(at_us) < wait_us {
                break;
            }
            self.mark_lost(first);
            callback(credit);
            lost += 1;
        }
        lost
    }

    /// Returns the age of the grant of the first overtaken segment.
    pub(super) fn overtaken_age_us(&self, now_us: u32) -> Option<u32> {
        let first = self.granted.get(usize::from(self.first)).filter(|_| self.last_overtaken != NONE)?;
        Some(now_us.wrapping_sub(first.at_us))
    }

    /// Declares all segments in flight lost, and returns their number.
    pub(super) fn mark_all_lost(&mut self) -> u32 {
        let mut lost = 0;
        while self.first != NONE {
            self.mark_lost(self.first);
            lost += 1;
        }
        lost
    }

    fn mark_lost(&mut self, segment: u16) {
        self.unlink(segment);
        let segment = u32::from(segment);
        self.wanted.insert(segment);
        self.wanted_count += 1;
        self.wanted_from = self.wanted_from.min(segment);
    }

    /// Asserts that every segment is in exactly one state, and that the counts match.
    #[cfg(test)]
    fn check(&self) {
        let mut listed = SegmentSet::default();
        let mut at = self.first;
        let mut previous = NONE;
        let mut bytes = 0;
        while at != NONE {
            let granted = self.granted[usize::from(at)];
            assert_eq!(granted.previous, previous);
            listed.insert(u32::from(at));
            bytes += u64::from(self.segment_len(u32::from(at)));
            (previous, at) = (at, granted.next);
        }
        assert_eq!((self.last, self.granted_bytes), (previous, bytes));
        assert_eq!((self.wanted.len(), self.arrived.len()), (self.wanted_count, self.arrived_count));
        for segment in 0..self.segment_count {
            let states = [&listed, &self.wanted, &self.arrived].map(|set| u8::from(set.contains(segment)));
            assert_eq!(states.iter().sum::<u8>(), 1, "segment {segment} is in {states:?}");
        }
        assert_eq!(listed.len() + self.wanted_count + self.arrived_count, self.segment_count);
        assert!(self.wanted.next(0).is_none_or(|segment| segment >= self.wanted_from));
    }
}

/// The destination of a payload.
pub(super) enum SegmentBuffer<'a> {
    Free(&'a mut [u8]),
    /// The segment has already arrived.
    Filled,
    /// The index or the length is invalid.
    Invalid,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::pool::{BUFFER_BYTES, Pool};

    fn state(len: u32, segment_bytes: u32) -> Box<ReadState> {
        let mut state = ReadState::vacant();
        let buffer = Pool::new(BUFFER_BYTES as u64).unwrap().take().unwrap();
        let blob = BlobId::from_bytes([1; 32]);
        state.begin(Read { tag: 1, blob, read_kind: ReadKind::Blob, offset_bytes: 0, len, buffer });
        state.prepare_request(segment_bytes);
        state
    }

    #[test]
    fn overtaken_segments_are_declared_lost() {
        let mut state = state(10 * 1_024, 1_024);
        assert_eq!(state.grant(1, 0, 8), Some((0, 0xff, 8 * 1_024)));
        assert_eq!(state.mark_received(2, 1, 100), PreviousState::Granted);
        assert!(state.has_overtaken());
        assert_eq!(state.detect_loss(102, 3, 0, 1_000, |_| {}), 0);
        assert_eq!(state.mark_received(1, 1, 99), PreviousState::Granted, "a reordered segment is not lost");
        assert_eq!(state.detect_loss(103, 3, 0, 1_000, |_| {}), 1);
        assert!(state.has_lost() && !state.has_overtaken());
        // A lost segment is granted first, and a late original is still accepted.
        assert_eq!(state.grant(2, 0, 1), Some((0, 1, 1_024)));
        assert_eq!(state.mark_received(0, 1, 98), PreviousState::GrantedAgain);
        assert_eq!(state.mark_all_lost(), 5);
        assert_eq!(state.mark_received(5, 1, 120), PreviousState::Lost);
        state.check();
    }

    #[test]
    fn a_response_may_be_shorter_than_its_request() {
        let mut state = state(10 * 1_024, 1_024);
        state.grant(1, 0, 5);
        assert!(state.set_reported_len(2 * 1_024 + 7));
        assert!(matches!(state.segment_buffer(3, 1_024), SegmentBuffer::Invalid));
        assert!(
            matches!(state.segment_buffer(2, 1_024), SegmentBuffer::Invalid),
            "the last segment is shorter"
        );
        assert!(matches!(state.segment_buffer(2, 7), SegmentBuffer::Free(_)));
        for segment in 0..3 {
            state.mark_received(segment, 1, 1);
        }
        state.confirmed = true;
        state.check();
        assert!(state.is_complete() && !state.set_reported_len(7), "the reported length must not change");
    }

    /// A later change of the length could complete a read without reporting it.
    #[test]
    fn the_length_is_fixed_after_the_first_segment() {
        let mut state = state(10 * 1_024, 1_024);
        state.grant(1, 0, 5);
        assert!(state.set_reported_len(10 * 1_024));
        state.mark_received(0, 1, 1);
        state.confirmed = true;
        state.mark_all_lost();
        state.prepare_request(1_024);
        assert!(!state.confirmed && !state.set_reported_len(1_024) && state.set_reported_len(10 * 1_024));
        state.check();
    }

    /// A sender could guess the number of a read that waits for the path to be validated.
    #[test]
    fn data_before_the_request_is_rejected() {
        let mut state = ReadState::vacant();
        let buffer = Pool::new(BUFFER_BYTES as u64).unwrap().take().unwrap();
        let blob = BlobId::from_bytes([1; 32]);
        state.begin(Read { tag: 1, blob, read_kind: ReadKind::Blob, offset_bytes: 0, len: 5_000, buffer });
        assert!(!state.set_reported_len(2_000));
        assert!(matches!(state.segment_buffer(0, 2_000), SegmentBuffer::Invalid));
        state.prepare_request(1_024);
        assert!(state.set_reported_len(2_000));
        state.check();
    }

    proptest! {
        /// The invariants hold after any sequence of operations.
        #[test]
        fn every_segment_is_in_one_state(
            len in 1u32..=BUFFER_BYTES as u32,
            size in 0usize..3,
            steps in prop::collection::vec((0u8..8, any::<u32>(), any::<u16>()), 1..120),
        ) {
            let sizes = [1_152, 1_408, 8_896];
            let mut state = state(len, sizes[size]);
            let mut credit = 0;
            let mut number = 0u64;
            for (step, a, b) in steps {
                match step {
                    0..=2 => {
                        credit += 1;
                        state.grant(credit, number as u32, a % 65);
                    }
                    3 | 4 => {
                        number += 1;
                        let segment = a % state.segment_count.max(1);
                        if !state.arrived.contains(segment) && (!state.wanted.contains(segment) || state.has_credit) {
                            let credit = if step == 3 { state.granted[segment as usize].credit } else { u32::from(b) };
                            state.mark_received(segment, credit, number + u64::from(b % 4));
                        }
                    }
                    5 => { state.detect_loss(number, u32::from(b % 8), number as u32, 50, |_| {}); }
                    6 => { state.mark_all_lost(); }
                    _ => match b % 8 {
                        0 => state.prepare_request(sizes[a as usize % 3]),
                        1 => { state.set_reported_len(a % BUFFER_BYTES as u32 + 1); }
                        _ => {}
                    },
                }
                state.check();
            }
        }
    }
}
