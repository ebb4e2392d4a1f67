//! Schedules the READ, END and CREDIT messages of a reader.

use super::{MASK, Reader};
use crate::bits::set_bits;
use crate::packet::protocol::frame::{Credit, ReadRequest};
use crate::packet::protocol::pacer::Pacer;

impl Reader {
    /// Whether a message can be sent now.
    pub(in crate::packet::protocol) fn has_messages(&self) -> bool {
        (self.ask | self.end) != 0 || self.may_grant()
    }

    /// Whether a grant is worth a frame now.
    fn may_grant(&self) -> bool {
        if self.wanting == 0 || self.paced || self.spread_until.is_some() {
            return false;
        }
        let room = self.room();
        // Retransmissions do not wait for a full batch.
        let handful = if self.lossy != 0 { u64::from(self.segment_bytes) } else { self.handful() };
        room >= handful || self.inflight == 0
    }

    /// Returns the bytes that the window allows for the next grant.
    fn room(&self) -> u64 {
        let window = self.congestion.window();
        let room = window.saturating_sub(self.inflight);
        if self.wanting & self.confirmed != 0 {
            return room;
        }
        let half = (window / 2).max(self.segment_bytes.into());
        if self.held_up == 0 {
            return room.min(half);
        }
        // Unconfirmed reads may be waiting for buffers. Limit their total to half the window, so that they
        // cannot block other reads.
        let tentative = set_bits(self.tentative).filter_map(|slot| self.slots[slot].as_ref());
        let granted: u64 = tentative.map(|reading| reading.granted_bytes()).sum();
        room.min(half.saturating_sub(granted))
    }

    /// Returns the batch size of grants, which avoids one CREDIT for each received segment.
    fn handful(&self) -> u64 {
        let segment = u64::from(self.segment_bytes);
        (self.congestion.window() / 8).clamp(segment, 32 * segment)
    }

    /// Returns the next pending READ.
    pub(in crate::packet::protocol) fn next_ask(&mut self) -> Option<ReadRequest> {
        let slot = self.first_of(self.ask)?;
        self.ask &= !(1 << slot);
        let reading = self.slots[slot].as_ref()?;
        Some(ReadRequest {
            slot: slot as u16,
            read: self.numbers[slot],
            blob: reading.blob,
            what: reading.what,
            offset_bytes: reading.offset_bytes,
            len: reading.len,
            segment_bytes: reading.segment_bytes as u16,
            unsummed: self.unsummed,
        })
    }

    /// Passes the slot and read number of each pending END to `push`, until it returns false.
    pub(in crate::packet::protocol) fn tell(&mut self, mut push: impl FnMut(u16, u32) -> bool) {
        // Each END is repeated in the next frame, in case this one is lost.
        let again = self.end_again & !self.end;
        for slot in set_bits(self.end).chain(set_bits(again)) {
            if !push(slot as u16, self.numbers[slot]) {
                return;
            }
            let bit = 1 << slot;
            self.end_again = (self.end_again & !bit) | (self.end & bit);
            self.end &= !bit;
        }
    }

    /// Queues END again for all idle slots that were used before.
    pub(in crate::packet::protocol) fn tell_ends(&mut self) {
        for slot in set_bits(!self.active).filter(|slot| self.numbers[*slot] != 0) {
            self.end |= 1 << slot;
        }
    }

    /// Returns the next grant that the window, the pacer and the byte budget `left` allow.
    pub(in crate::packet::protocol) fn next_credit(
        &mut self,
        now: u64,
        left: &mut u64,
        pacer: &mut Pacer,
    ) -> Option<Credit> {
        // Prefer reads whose data the sender has loaded.
        let mut room = self.room();
        let slot = self.first_of(self.wanting & self.confirmed).or_else(|| self.first_of(self.wanting))?;
        let reading = self.slots[slot].as_mut()?;
        let next = u64::from(reading.next_bytes()?);
        let window = self.congestion.window();
        if self.inflight == 0 {
            room = room.max(next);
        }
        if room < next {
            self.congestion.hold_back();
            return None;
        }
        if let Some(rate) = self.congestion.pace(&self.rtt) {
            let added = u128::from(now - self.allowed_ns) * u128::from(rate) / 1_000_000_000;
            let most = (window / 8).max(4 * u64::from(self.segment_bytes));
            self.allowance = (added as u64).saturating_add(self.allowance).min(most);
            self.allowed_ns = now;
            if self.allowance < next && self.inflight > 0 {
                // Wait for a sixteenth of the window at a time, to limit the number of timers.
                let missing = u128::from((window / 16).max(next) - self.allowance);
                self.spread_until =
                    Some(now + (missing * 1_000_000_000 / u128::from(rate.max(1))) as u64 + 1);
                return None;
            }
            room = room.min(self.allowance.max(next));
        }
        let cost = Pacer::cost(next, 1);
        if pacer.available().min(*left) < cost {
            self.paced = true;
            return None;
        }
        let most =
            room.min(pacer.available()).min(*left) / Pacer::cost(u64::from(reading.segment_bytes), 1).max(1);
        let most = (most.max(1)).min(MASK.into()) as u32;
        let (number, stamp) = (self.next_credit, (now / 1_000) as u32);
        let (first, mask, bytes) = reading.grant(number, stamp, most)?;
        self.next_credit = number.wrapping_add(1);
        self.inflight += bytes;
        self.allowance = self.allowance.saturating_sub(bytes);
        reading.active_ns = now;
        if self.inflight + self.handful() > window {
            self.congestion.hold_back();
        }
        let cost = Pacer::cost(bytes, mask.count_ones().into());
        pacer.spend(cost);
        *left = left.saturating_sub(cost);
        self.update(slot);
        Some(Credit { slot: slot as u16, read: self.numbers[slot], number, stamp, first, mask })
    }
}
