//! Schedules the READ, END and CREDIT messages of a reader.

use super::{Reader, SEGMENTS_PER_CREDIT, SLOTS};
use crate::packet::protocol::frame::{Credit, ReadRequest};
use crate::packet::protocol::pacer::Pacer;

/// Minimum frequency of paced grants.
const PACING_STEPS_PER_S: u64 = 1_000;
/// Steps that a late timer may catch up on at once. A router's queue does not grow with the length of a path.
const MAX_BURST_STEPS: u64 = 12;

impl Reader {
    /// Whether a message can be sent now.
    pub(in crate::packet::protocol) fn has_messages(&self) -> bool {
        !self.request.is_empty() || !self.pending_end.is_empty() || self.may_grant()
    }

    /// Whether a grant is worth a frame now.
    fn may_grant(&self) -> bool {
        if self.grantable.is_empty() || self.paced || self.paced_until.is_some() {
            return false;
        }
        let available_window = self.available_window();
        // Retransmissions do not wait for a full batch.
        let batch_bytes = if !self.needs_retransmit.is_empty() {
            u64::from(self.segment_bytes)
        } else {
            self.batch_bytes()
        };
        available_window >= batch_bytes || self.inflight == 0
    }

    /// Returns the bytes that the window allows for the next grant.
    fn available_window(&self) -> u64 {
        let window = self.congestion.window();
        let available_window = window.saturating_sub(self.inflight);
        if !self.confirmed.is_empty() || self.grants_ahead() {
            return available_window;
        }
        let half = (window / 2).max(self.segment_bytes.into());
        if self.sender_backlog == 0 {
            return available_window.min(half);
        }
        // Unconfirmed reads may be waiting for buffers. Limit their total to half the window, so that they
        // cannot block other reads.
        let tentative = self.tentative.iter().filter_map(|slot| self.slots[slot].as_ref());
        let granted: u64 = tentative.map(|state| state.granted_bytes()).sum();
        available_window.min(half.saturating_sub(granted))
    }

    /// Returns the batch size of grants, which avoids one CREDIT for each received segment.
    fn batch_bytes(&self) -> u64 {
        let segment = u64::from(self.segment_bytes);
        (self.congestion.window() / 8).clamp(segment, 32 * segment)
    }

    /// Returns the next pending READ.
    pub(in crate::packet::protocol) fn next_request(&mut self) -> Option<ReadRequest> {
        let slot = self.first_scheduled(&self.request)?;
        self.request.remove(slot);
        let state = self.slots[slot].as_ref()?;
        Some(ReadRequest {
            slot: slot as u16,
            read: self.read_numbers[slot],
            blob: state.blob,
            read_kind: state.read_kind,
            offset_bytes: state.offset_bytes,
            len: state.len,
            segment_bytes: state.segment_bytes as u16,
            omit_checksum: self.omit_checksum,
        })
    }

    /// Passes the slot and read number of each pending END to `push`, until it returns false.
    pub(in crate::packet::protocol) fn write_ends(&mut self, mut push: impl FnMut(u16, u32) -> bool) {
        // Each END is repeated in the next frame, in case this one is lost.
        let pending = self.pending_end;
        let repeats = self.end_repeat.iter().filter(|slot| !pending.contains(*slot));
        for slot in pending.iter().chain(repeats) {
            if !push(slot as u16, self.read_numbers[slot]) {
                return;
            }
            self.end_repeat.set(slot, pending.contains(slot));
            self.pending_end.remove(slot);
        }
    }

    /// Queues END again for all idle slots that were used before.
    pub(in crate::packet::protocol) fn repeat_ends(&mut self) {
        for slot in (0..SLOTS).filter(|slot| self.read_numbers[*slot] != 0 && !self.active.contains(*slot)) {
            self.pending_end.insert(slot);
        }
    }

    /// Returns the next grant that the window, the pacer and the byte budget `budget` allow.
    pub(in crate::packet::protocol) fn next_credit(
        &mut self,
        now: u64,
        budget: &mut u64,
        pacer: &mut Pacer,
    ) -> Option<Credit> {
        // Prefer reads whose data the sender has loaded.
        let mut available_window = self.available_window();
        let slot = self.first_scheduled(&self.confirmed).or_else(|| self.first_scheduled(&self.grantable))?;
        let state = self.slots[slot].as_mut()?;
        let next_bytes = u64::from(state.next_segment_len()?);
        let window = self.congestion.window();
        if self.inflight == 0 {
            available_window = available_window.max(next_bytes);
        }
        if available_window < next_bytes {
            self.congestion.on_window_limited();
            return None;
        }
        if let Some(rate) = self.congestion.pacing_rate(&self.rtt) {
            let added = u128::from(now - self.refilled_ns) * u128::from(rate) / 1_000_000_000;
            let max = self
                .congestion
                .burst_bytes()
                .min(MAX_BURST_STEPS * rate / PACING_STEPS_PER_S)
                .max(4 * u64::from(self.segment_bytes));
            self.pacing_tokens = (added as u64).saturating_add(self.pacing_tokens).min(max);
            self.refilled_ns = now;
            if self.pacing_tokens < next_bytes && self.inflight > 0 {
                // Larger steps need fewer timers, but each arrives at the bottleneck as a burst.
                let step = (self.congestion.burst_bytes() / 2).min(rate / PACING_STEPS_PER_S);
                let missing = u128::from(step.max(next_bytes) - self.pacing_tokens);
                if self.rtt.is_long() {
                    // The pacing rate follows from the window.
                    self.congestion.on_window_limited();
                }
                self.paced_until = Some(now + (missing * 1_000_000_000 / u128::from(rate.max(1))) as u64 + 1);
                return None;
            }
            available_window = available_window.min(self.pacing_tokens.max(next_bytes));
        }
        let cost = Pacer::cost(next_bytes, 1);
        if pacer.available().min(*budget) < cost {
            self.paced = true;
            return None;
        }
        let max = available_window.min(pacer.available()).min(*budget)
            / Pacer::cost(u64::from(state.segment_bytes), 1).max(1);
        let max = (max.max(1)).min(SEGMENTS_PER_CREDIT.into()) as u32;
        let number = self.next_credit;
        let stamp = (now / 1_000) as u32;
        let (first, mask, bytes) = state.grant(number, stamp, max)?;
        self.next_credit = number.wrapping_add(1);
        self.inflight += bytes;
        self.pacing_tokens = self.pacing_tokens.saturating_sub(bytes);
        state.last_activity_ns = now;
        if self.inflight + self.batch_bytes() > window {
            self.congestion.on_window_limited();
        }
        let cost = Pacer::cost(bytes, mask.count_ones().into());
        pacer.spend(cost);
        *budget = budget.saturating_sub(cost);
        self.update_masks(slot);
        Some(Credit { slot: slot as u16, read: self.read_numbers[slot], number, stamp, first, mask })
    }
}
