//! Tests senders with few buffers or slow storage.

use std::time::Duration;

use velo_simulation::transfer::Transfer;

#[test]
fn a_sender_with_few_buffers_is_read_at_its_pace() {
    for (buffers, load_ms) in [(1, 0), (1, 5), (2, 5), (16, 5), (16, 100)] {
        for (loss, seed) in [(0.0, 1), (0.01, 2), (0.05, 3), (0.1, 4)] {
            let mut transfer = Transfer::new(seed, 64 << 20, 125_000_000, Duration::from_millis(1));
            transfer = transfer.with_loss(loss);
            (transfer.buffers, transfer.load_time) = (buffers, Duration::from_millis(load_ms));
            let outcome = transfer.run();
            assert!(outcome.complete, "{buffers} buffers, {load_ms} ms, loss {loss}: {outcome:#?}");
            // The upper bound is the line rate, or one piece for each buffer in the time to load and send it.
            let rate = 125e6;
            let piece = f64::from(1 << 20);
            let filled = buffers as f64 * piece / (load_ms as f64 * 1e-3 + piece / rate);
            let share = outcome.goodput() / f64::min(rate, filled);
            println!("{buffers:>2} buffers, {load_ms:>3} ms, loss {loss:>4}: {share:.2} of what can be");
            // A buffer is idle while its END is in flight or lost.
            let min = if buffers > 2 { 0.6 } else { 0.05 };
            assert!(share > min, "{buffers} buffers, {load_ms} ms, loss {loss}: {share:.2} of what can be");
        }
    }
}

#[test]
fn a_long_queued_read_does_not_expire() {
    // The 64 pieces take over 50 s, which exceeds the sender's idle timeout.
    let mut transfer = Transfer::new(5, 64 << 20, 1_250_000, Duration::from_millis(20));
    transfer.datagram_max_bytes = 65_487;
    for loss in [0.0, 0.01] {
        let outcome = transfer.clone().with_loss(loss).run();
        assert!(outcome.complete, "loss {loss}: {outcome:#?}");
        let share = outcome.goodput() / 1.25e6;
        println!("loss {loss:>4}: {share:.2} of the rate, {} tails", outcome.receiver.tail_timeouts);
        assert!(share > 0.7, "loss {loss}: {share:.2} of the rate");
    }
}
