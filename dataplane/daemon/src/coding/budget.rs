//! The coding budget of a serving thread: a token bucket of processor time, which idle time refills.

use std::cell::Cell;
use std::time::Duration;

use velo_simd::Effort;

/// Capacity of the bucket. It covers a burst of requests, and bounds the cost of a wrong start on a fast
/// link.
const CAPACITY_S: f64 = 0.02;
/// Coding time for each second of idle time. So coding takes at most three quarters of a thread's spare time
/// if the host has a free core, and otherwise one quarter.
const RATE_WITH_FREE_CORE: f64 = 3.0;
const RATE_WITHOUT_FREE_CORE: f64 = 1.0 / 3.0;

thread_local! {
    /// Idle time that is not in the balance yet.
    static IDLE: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static BALANCE_S: Cell<f64> = const { Cell::new(CAPACITY_S) };
}

/// Records that this thread had no work.
pub(crate) fn record_idle(idle: Duration) {
    IDLE.set(IDLE.get().saturating_add(idle));
}

/// Returns the highest effort that this thread can afford now.
pub(super) fn affordable_effort(has_free_core: bool) -> Option<Effort> {
    let rate = if has_free_core { RATE_WITH_FREE_CORE } else { RATE_WITHOUT_FREE_CORE };
    let balance_s = (BALANCE_S.get() + IDLE.take().as_secs_f64() * rate).min(CAPACITY_S);
    BALANCE_S.set(balance_s);
    (balance_s > 0.0).then_some(if balance_s > CAPACITY_S / 2.0 { Effort::Dense } else { Effort::Fast })
}

/// Charges this thread for coding.
pub(super) fn spend(time: Duration) {
    BALANCE_S.set(BALANCE_S.get() - time.as_secs_f64());
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Serves 10,000 pieces, and returns the number that were coded and the time in µs. A plain piece takes
    /// the thread 300 µs and the link `link_us`. Coding adds 400 µs, and saves a third of the link's time.
    fn serve(link_us: u64, has_free_core: bool) -> (u64, u64) {
        record_idle(Duration::from_hours(1));
        let mut coded = 0;
        let mut now = 0u64;
        let mut link_free_at = 0u64;
        for _ in 0..10_000 {
            // The send buffer holds three pieces.
            let idle = link_free_at.saturating_sub(now + 3 * link_us);
            record_idle(Duration::from_micros(idle));
            let codes = u64::from(affordable_effort(has_free_core).is_some());
            spend(Duration::from_micros(400 * codes));
            coded += codes;
            now += idle + 300 + 400 * codes;
            link_free_at = link_free_at.max(now) + link_us - codes * link_us / 3;
        }
        (coded, link_free_at)
    }

    #[test]
    fn a_thread_codes_as_much_as_the_link_leaves_time_for() {
        assert_eq!(serve(8400, false).0, 10_000, "1 Gbit/s");
        assert!((5000..10_000).contains(&serve(840, true).0), "10 Gbit/s");
        assert!((1000..5000).contains(&serve(840, false).0), "10 Gbit/s on a busy host");
        assert!(serve(84, true).0 <= 51, "100 Gbit/s");
    }

    #[test]
    fn coding_costs_at_most_one_bucket_at_any_link_rate() {
        for link_us in (50..2000).step_by(50) {
            assert!(serve(link_us, true).1 <= 10_000 * link_us.max(300) + 22_000, "{link_us}");
        }
    }
}
