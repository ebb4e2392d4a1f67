//! Decides when a segment counts as lost: when later ones have arrived, or when it is overdue.

use super::{Reader, ReaderContext, TRACKED_CREDITS};
use crate::packet::limits;

impl Reader {
    /// Declares segments lost that were overtaken by enough packets or for long enough.
    pub(in crate::packet::protocol) fn detect_loss(
        &mut self,
        now: u64,
        newest: u64,
        context: &mut ReaderContext<'_>,
    ) {
        for slot in self.overtaken.iter() {
            self.detect_loss_in(now, slot, newest, context);
        }
    }

    pub(super) fn detect_loss_in(
        &mut self,
        now: u64,
        slot: usize,
        newest: u64,
        context: &mut ReaderContext<'_>,
    ) {
        let Some(state) = &mut self.slots[slot] else { return };
        let granted_before = state.granted_bytes();
        let now_us = (now / 1_000) as u32;
        let wait_us = (self.rtt.tail_timeout() / 1_000) as u32;
        let delivered_credits = &self.delivered_credits;
        let congestion = &mut self.congestion;
        let lost = state.detect_loss(newest, self.reordering.threshold(), now_us, wait_us, |credit| {
            // If no data arrived for a grant, assume that the CREDIT was lost, which does not indicate
            // congestion.
            if delivered_credits[credit as usize % TRACKED_CREDITS] == credit {
                congestion.on_loss(1);
            }
        });
        self.inflight -= granted_before - state.granted_bytes();
        self.lost += u64::from(lost);
        context.counters.segments_lost += u64::from(lost);
        self.update_masks(slot);
    }

    /// Runs the tail loss timers. Returns whether the path appears to deliver nothing.
    pub(in crate::packet::protocol) fn handle_timeout(
        &mut self,
        now: u64,
        context: &mut ReaderContext<'_>,
    ) -> bool {
        let mut unresponsive = false;
        self.paced_until = self.paced_until.filter(|until| *until > now);
        for slot in self.active.iter() {
            let is_due = self.slot_deadline(slot) <= now;
            let Some(state) = self.slots[slot].as_mut().filter(|_| is_due) else { continue };
            if !state.has_in_flight() {
                // Repeat the request, because the sender drops idle ones.
                if state.is_requested() {
                    self.request.insert(slot);
                }
                state.last_activity_ns = now;
                continue;
            }
            context.counters.tail_timeouts += 1;
            let granted_before = state.granted_bytes();
            let lost = state.mark_all_lost();
            self.inflight -= granted_before;
            self.lost += u64::from(lost);
            context.counters.segments_lost += u64::from(lost);
            state.timeouts += 1;
            state.last_activity_ns = now;
            unresponsive |= state.timeouts > 1;
            // The READ may be lost or expired, or may wait for a buffer that other reads hold. So repeat it,
            // let other reads go first, and repeat the ENDs that free buffers.
            if !state.confirmed || state.timeouts > 1 {
                let unconfirmed = !state.confirmed;
                state.confirmed &= state.timeouts < limits::MAX_TAIL_TIMEOUTS;
                state.has_credit &= state.confirmed;
                self.request.insert(slot);
                if unconfirmed {
                    self.move_to_back(slot);
                    self.sender_backlog = limits::BASE_READS_PER_PATH as u32;
                }
                self.repeat_ends();
            }
            self.update_masks(slot);
        }
        let unresponsive =
            unresponsive && now > self.last_progress_ns.saturating_add(2 * self.rtt.tail_timeout());
        if unresponsive {
            self.congestion.on_timeout();
        }
        unresponsive
    }

    /// Returns the time of a slot's tail loss timeout, or of its next READ if no segment is in flight.
    fn slot_deadline(&self, slot: usize) -> u64 {
        let Some(state) = &self.slots[slot] else { return u64::MAX };
        let timeouts = state.timeouts;
        let wait = self.rtt.tail_timeout();
        if !state.has_in_flight() {
            // Confirmed reads go first, so a read whose READ or READY was lost could wait for long.
            let may_be_lost = !state.confirmed && self.rtt.is_long();
            let interval = if may_be_lost { 2 * wait } else { u64::MAX };
            return state.last_activity_ns.saturating_add(interval.min(limits::READ_REPEAT_NS));
        }
        // Back off only every second time: one retransmission causes no congestion, and heavy loss needs
        // several.
        let wait = (wait << (timeouts / 2).min(16)).min(limits::TAIL_MAX_NS.max(wait));
        // The cap must not expire segments that cannot have arrived yet.
        let wait = wait.min(self.tail_max_ns.max(self.rtt.min_rtt() / 2 * 3));
        let deadline = state.last_activity_ns.saturating_add(wait);
        // Data arrives in the order of the grants. While earlier ones deliver, this one is only queued.
        let is_queued = state
            .next_expected()
            .is_some_and(|(_, credit)| credit.wrapping_sub(self.last_received.1) as i32 > 0);
        if is_queued && (state.confirmed || self.grants_ahead()) {
            deadline.max(self.last_progress_ns.saturating_add(wait / 2))
        } else {
            deadline
        }
    }

    /// Returns the next deadline for [`handle_timeout`](Self::handle_timeout).
    pub(in crate::packet::protocol) fn next_timeout(&self, now: u64) -> Option<u64> {
        let wait = self.rtt.tail_timeout();
        let overtaken = self.overtaken.iter().filter_map(|slot| {
            let age_us = self.slots[slot].as_ref()?.overtaken_age_us((now / 1_000) as u32)?;
            Some(now + wait.saturating_sub(u64::from(age_us) * 1_000))
        });
        let waiting = self
            .active
            .iter()
            .filter(|&slot| self.slots[slot].as_ref().is_some_and(|read| read.is_requested()))
            .map(|slot| self.slot_deadline(slot));
        // Coalesce deadlines that are close to each other.
        let tail = waiting.chain(overtaken).min().map(|at| at.max(now + wait / 8));
        tail.into_iter().chain(self.paced_until).min()
    }

    /// Returns the earliest time at which a new grant can time out.
    pub(in crate::packet::protocol) fn earliest_timeout(&self, now: u64) -> u64 {
        now.saturating_add(self.rtt.tail_timeout()).min(self.paced_until.unwrap_or(u64::MAX))
    }

    /// Returns the time at which the path stalls without further progress.
    pub(in crate::packet::protocol) fn stalls_at(&self, stall_timeout_ns: u64) -> Option<u64> {
        (!self.active.is_empty()).then(|| self.last_progress_ns.saturating_add(stall_timeout_ns))
    }
}
