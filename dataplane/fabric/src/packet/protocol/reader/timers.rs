//! Decides when a segment counts as lost: when later ones have arrived, or when it is overdue.

use super::{Reader, ReaderContext, SLOTS, TRACKED_CREDITS};
use crate::bits::set_bits;
use crate::packet::limits;

impl Reader {
    /// Declares segments lost that were overtaken by enough packets or for long enough.
    pub(in crate::packet::protocol) fn detect_loss(
        &mut self,
        now: u64,
        newest: u64,
        context: &mut ReaderContext<'_>,
    ) {
        for slot in set_bits(self.overtaken) {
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
        let (now_us, wait_us) = ((now / 1_000) as u32, (self.rtt.tail_timeout() / 1_000) as u32);
        let (delivered_credits, congestion) = (&self.delivered_credits, &mut self.congestion);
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
        for slot in set_bits(self.active) {
            let wait = self.slot_timeout(slot);
            let Some(state) = self.slots[slot].as_mut() else { continue };
            if now < state.last_activity_ns.saturating_add(wait) {
                continue;
            }
            if !state.has_in_flight() {
                // Repeat the request, because the sender drops idle ones.
                self.request |= u64::from(state.is_requested()) << slot;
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
                self.request |= 1 << slot;
                if unconfirmed {
                    self.move_to_back(slot);
                    self.sender_backlog = SLOTS as u32;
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

    /// Returns the timeout of a slot: the tail loss timeout, or the repeat interval if no segment is in
    /// flight.
    fn slot_timeout(&self, slot: usize) -> u64 {
        let Some(state) = &self.slots[slot] else { return u64::MAX };
        if !state.has_in_flight() {
            return limits::READ_REPEAT_NS;
        }
        let timeouts = state.timeouts;
        let wait = self.rtt.tail_timeout();
        // Back off only every second time: one retransmission causes no congestion, and heavy loss needs
        // several.
        let wait = (wait << (timeouts / 2).min(16)).min(limits::TAIL_MAX_NS.max(wait));
        wait.min(self.tail_max_ns)
    }

    /// Returns the next deadline for [`handle_timeout`](Self::handle_timeout).
    pub(in crate::packet::protocol) fn next_timeout(&self, now: u64) -> Option<u64> {
        let wait = self.rtt.tail_timeout();
        let overtaken = set_bits(self.overtaken).filter_map(|slot| {
            let age_us = self.slots[slot].as_ref()?.overtaken_age_us((now / 1_000) as u32)?;
            Some(now + wait.saturating_sub(u64::from(age_us) * 1_000))
        });
        let waiting = set_bits(self.active).filter_map(|slot| {
            let state = self.slots[slot].as_ref().filter(|state| state.is_requested())?;
            Some(state.last_activity_ns.saturating_add(self.slot_timeout(slot)))
        });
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
        (self.active != 0).then(|| self.last_progress_ns.saturating_add(stall_timeout_ns))
    }
}
