//! Tests opening a device against a fake shim. By DPDK's documentation, a configured queue may hold mbufs
//! until its device is closed, so the mempool must be freed afterwards.
#![allow(unsafe_code, dead_code, reason = "the plugin's own modules, of which a test uses a part")]

#[path = "../src/mempool.rs"]
mod mempool;
#[path = "../src/port.rs"]
mod port;
mod shim;

use velo_fabric::packet::port::dpdk::table::{PortAnswer, PortRequest, STAGES};

use port::Port;
use shim::{Played, Step};

const REQUEST: PortRequest = PortRequest {
    queues: 2,
    room_bytes: 2_048,
    mtu: 0,
    descriptors: 256,
    mbufs: 2 * 256 + 512,
    udp_port_first: 0,
    offload: 0,
    shared: 0,
    interfaces: [0; 2],
    mac: [0; 6],
    host_mac: [0; 6],
};

fn open(played: Played) -> (Result<Port, ()>, PortAnswer) {
    shim::play(played);
    let mut answer = PortAnswer::default();
    (Port::open(c"net_played0", &REQUEST, &mut answer), answer)
}

#[test]
fn a_device_is_closed_before_its_mbufs_are_freed_wherever_opening_it_fails() {
    let steps = [
        (Step::Queue(0), "setting up a receiving queue"),
        (Step::Queue(1), "setting up a receiving queue"),
        (Step::Start, "starting it"),
    ];
    for (fails, stage) in steps {
        let (port, answer) = open(Played { fails: Some(fails), ..Played::default() });
        assert!(port.is_err());
        assert_eq!((answer.error, STAGES[answer.stage as usize]), (-libc::EIO, stage));
        assert_eq!(shim::ended(), ["closed", "freed"], "{fails:?}");
    }
    let (port, answer) = open(Played { fails: Some(Step::Mempool), ..Played::default() });
    assert!(port.is_err());
    assert_eq!((answer.error, shim::ended()), (-libc::ENOMEM, vec!["closed"]));
    let (port, _) = open(Played::default());
    assert_eq!(shim::ended(), [""; 0]);
    drop(port);
    assert_eq!(shim::ended(), ["stopped", "closed", "freed"]);
}

#[test]
fn the_mempool_fills_the_rings_that_the_driver_has() {
    // Rings of the requested size, larger rings, and several receive rings.
    for (descriptors, rings, of_queue) in
        [(256, 1, 2 * 256 + 512), (512, 1, 2 * 512 + 512), (512, 5, 6 * 512 + 512)]
    {
        let (port, _) = open(Played { descriptors, rings, ..Played::default() });
        assert!(port.is_ok());
        assert_eq!(shim::mbufs(), 2 * of_queue, "{rings} rings of {descriptors}");
    }
}
