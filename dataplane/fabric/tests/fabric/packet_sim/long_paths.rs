//! Paths between datacentres: goodput, round trips, and background flows.

use std::time::Duration;

use velo_fabric::PathId;
use velo_simulation::transfer::{RenoFlow, Transfer, World, long_path};

const RATE: u64 = 25_000_000;
const RTT: Duration = Duration::from_millis(80);
const SECOND: u64 = 1_000_000_000;

/// Returns the goodput as a share of the link.
fn share(transfer: &Transfer) -> f64 {
    let outcome = transfer.run();
    assert!(outcome.complete, "{outcome:?}");
    let share = outcome.goodput() / transfer.down.rate_bytes_per_s as f64;
    println!(
        "{share:.3} of the link; {} dropped, {} spurious",
        outcome.overflowed, outcome.receiver.segments_spurious
    );
    share
}

#[test]
fn a_long_link_is_filled_with_and_without_loss() {
    for (loss, min) in [(0.0, 0.92), (0.01, 0.9)] {
        let mut transfer = long_path(1, 400_000_000, RATE, RTT).with_loss(loss);
        transfer.reads = 10;
        assert!(share(&transfer) >= min, "loss {loss}");
    }
}

#[test]
fn a_satellite_link_is_filled() {
    let mut transfer = long_path(1, 150_000_000, RATE / 10, Duration::from_millis(600));
    transfer.reads = 10;
    assert!(share(&transfer) >= 0.85);
}

#[test]
fn a_sender_needs_buffers_for_about_two_round_trips() {
    // Ten pieces fill the path.
    for (buffers, min) in [(4, 0.3), (24, 0.85)] {
        let mut transfer = long_path(1, buffers * 25_000_000, 5 * RATE, RTT);
        (transfer.reads, transfer.buffers, transfer.datagram_max_bytes) = (50, buffers as usize, 8_972);
        assert!(share(&transfer) >= min, "{buffers} buffers");
    }
}

#[test]
fn a_small_read_takes_one_round_trip() {
    let outcome = long_path(1, 100_000, RATE, RTT).run();
    assert!(outcome.complete && outcome.elapsed < RTT * 5 / 4, "{outcome:?}");
}

/// An endless transfer.
struct Flow {
    world: World,
    receiver: usize,
    path: PathId,
    rate: u64,
}

impl Flow {
    /// Starts the transfer, and TCP on the same bottleneck at `tcp_start_ns`.
    fn start(transfer: &Transfer, tcp_start_ns: u64) -> Self {
        let mut world = World::new(transfer.seed, transfer.datagram_max_bytes);
        let shared = world.network.add_link(transfer.down.clone());
        let [up, uplink, downlink, a, b, c] =
            [(); 6].map(|()| world.network.add_link(transfer.sender.clone()));
        let receiver = world.add_station(up, shared, transfer, None);
        let sender = world.add_station(uplink, downlink, transfer, None);
        let path = world.connect(receiver, sender, transfer);
        world.fetch(receiver, sender, 1 << 40, transfer.reads);
        world.add_reno((a, b), (c, shared), RenoFlow { start_ns: tcp_start_ns, window_max: 10_000.0 });
        Self { world, receiver, path, rate: transfer.down.rate_bytes_per_s }
    }

    /// Runs for some seconds, and returns the shares of the transfer and of TCP.
    fn run(&mut self, seconds: u64) -> [f64; 2] {
        let bytes = |world: &World| {
            [world.endpoint(self.receiver).counters().fabric.payload_bytes_in, world.reno_outcome(0).bytes]
        };
        let before = bytes(&self.world);
        self.world.run_until(self.world.now() + seconds * SECOND);
        let after = bytes(&self.world);
        let shares = [0, 1].map(|flow| (after[flow] - before[flow]) as f64 / (seconds * self.rate) as f64);
        println!("{shares:.3?}");
        shares
    }
}

#[test]
fn one_path_fills_ten_gigabits_across_an_ocean() {
    let mut transfer = long_path(1, 0, 1_250_000_000, Duration::from_millis(150));
    transfer.datagram_max_bytes = 8_972;
    let mut flow = Flow::start(&transfer, u64::MAX);
    flow.run(3);
    assert!(flow.run(1)[0] >= 0.95);
}

#[test]
fn a_queue_of_a_tenth_of_the_round_trip_is_enough() {
    let mut transfer = long_path(1, 0, RATE, 5 * RTT);
    (transfer.reads, transfer.down.queue_bytes) = (40, RATE * 40 / 1_000);
    let mut flow = Flow::start(&transfer, u64::MAX);
    flow.run(4);
    assert!(flow.run(8)[0] >= 0.88);
}

#[test]
fn a_background_flow_uses_an_idle_link_and_yields_to_tcp() {
    let mut transfer = long_path(1, 0, RATE / 2, RTT);
    (transfer.reads, transfer.down.queue_bytes) = (10, RATE / 2 * 80 / 1_000);
    let mut flow = Flow::start(&transfer, 15 * SECOND);
    flow.world.set_background(flow.receiver, flow.path, true);
    assert!(flow.run(15)[0] >= 0.75);
    let [background, tcp] = flow.run(20);
    assert!(tcp >= 0.8 && background >= 0.02, "it must yield, but not starve");
    flow.world.set_background(flow.receiver, flow.path, false);
    let [normal, tcp] = flow.run(15);
    assert!(tcp >= 0.25 && normal >= 2.0 * background);
}
