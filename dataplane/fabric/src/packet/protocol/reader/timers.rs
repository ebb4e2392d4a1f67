//! Decides when a segment counts as lost: when later ones have arrived, or when it is overdue.

use super::{CREDITS, Desk, Reader, SLOTS};
use crate::bits::set_bits;
use crate::packet::limits;

impl Reader {
    /// Declares segments lost that were overtaken by enough packets or for long enough.
    pub(in crate::packet::protocol) fn lose_passed(&mut self, now: u64, newest: u64, desk: &mut Desk<'_>) {
        for slot in set_bits(self.passed) {
            self.lose_passed_of(now, slot, newest, desk);
        }
    }

    pub(super) fn lose_passed_of(&mut self, now: u64, slot: usize, newest: u64, desk: &mut Desk<'_>) {
        let Some(reading) = &mut self.slots[slot] else { return };
        let before = reading.granted_bytes();
        let (now_us, wait_us) = ((now / 1_000) as u32, (self.rtt.tail_timeout() / 1_000) as u32);
        let (came, congestion) = (&self.came, &mut self.congestion);
        let lost = reading.lose_passed(newest, self.reordering.threshold(), now_us, wait_us, |credit| {
            // If no data arrived for a grant, assume that the CREDIT was lost, which does not indicate
            // congestion.
            if came[credit as usize % CREDITS] == credit {
                congestion.lost(1);
            }
        });
        self.inflight -= before - reading.granted_bytes();
        self.lost += u64::from(lost);
        desk.counters.segments_lost += u64::from(lost);
        self.update(slot);
    }

    /// Runs the tail loss timers. Returns whether the path appears to deliver nothing.
    pub(in crate::packet::protocol) fn handle_timeout(&mut self, now: u64, desk: &mut Desk<'_>) -> bool {
        let mut silent = false;
        self.spread_until = self.spread_until.filter(|until| *until > now);
        for slot in set_bits(self.active) {
            let wait = self.wait(slot);
            let Some(reading) = self.slots[slot].as_mut() else { continue };
            if now < reading.active_ns.saturating_add(wait) {
                continue;
            }
            if !reading.is_waiting() {
                // Repeat the request, because the sender drops idle ones.
                self.ask |= u64::from(reading.is_asked()) << slot;
                reading.active_ns = now;
                continue;
            }
            desk.counters.tail_timeouts += 1;
            let before = reading.granted_bytes();
            let lost = reading.lose_all();
            self.inflight -= before;
            self.lost += u64::from(lost);
            desk.counters.segments_lost += u64::from(lost);
            reading.timeouts += 1;
            reading.active_ns = now;
            silent |= reading.timeouts > 1;
            // The READ may be lost or expired, or may wait for a buffer that other reads hold. So repeat it,
            // let other reads go first, and repeat the ENDs that free buffers.
            if !reading.confirmed || reading.timeouts > 1 {
                let waits = !reading.confirmed;
                reading.confirmed &= reading.timeouts < limits::TAILS_UNTIL_FORGOTTEN;
                reading.started &= reading.confirmed;
                self.ask |= 1 << slot;
                if waits {
                    self.put_last(slot);
                    self.held_up = SLOTS as u32;
                }
                self.tell_ends();
            }
            self.update(slot);
        }
        let silent = silent && now > self.progress_ns.saturating_add(2 * self.rtt.tail_timeout());
        if silent {
            self.congestion.silence();
        }
        silent
    }

    /// Returns the timeout of a slot: the tail loss timeout, or the repeat interval if no segment is in
    /// flight.
    fn wait(&self, slot: usize) -> u64 {
        let Some(reading) = &self.slots[slot] else { return u64::MAX };
        if !reading.is_waiting() {
            return limits::READ_AGAIN_NS;
        }
        let timeouts = reading.timeouts;
        let wait = self.rtt.tail_timeout();
        // Back off only every second time: one retransmission causes no congestion, and heavy loss needs
        // several.
        let wait = (wait << (timeouts / 2).min(16)).min(limits::TAIL_MAX_NS.max(wait));
        wait.min(self.tail_max_ns)
    }

    /// Returns the next deadline for [`handle_timeout`](Self::handle_timeout).
    pub(in crate::packet::protocol) fn next_timeout(&self, now: u64) -> Option<u64> {
        let wait = self.rtt.tail_timeout();
        let passed = set_bits(self.passed).filter_map(|slot| {
            let age_us = self.slots[slot].as_ref()?.passed_age_us((now / 1_000) as u32)?;
            Some(now + wait.saturating_sub(u64::from(age_us) * 1_000))
        });
        let waiting = set_bits(self.active).filter_map(|slot| {
            let reading = self.slots[slot].as_ref().filter(|reading| reading.is_asked())?;
            Some(reading.active_ns.saturating_add(self.wait(slot)))
        });
        // Coalesce deadlines that are close to each other.
        let tail = waiting.chain(passed).min().map(|at| at.max(now + wait / 8));
        tail.into_iter().chain(self.spread_until).min()
    }

    /// Returns the earliest time at which a new grant can time out.
    pub(in crate::packet::protocol) fn soonest_timeout(&self, now: u64) -> u64 {
        now.saturating_add(self.rtt.tail_timeout()).min(self.spread_until.unwrap_or(u64::MAX))
    }

    /// Returns the time at which the path stalls without further progress.
    pub(in crate::packet::protocol) fn stalls_at(&self, stall_timeout_ns: u64) -> Option<u64> {
        (self.active != 0).then(|| self.progress_ns.saturating_add(stall_timeout_ns))
    }
}
