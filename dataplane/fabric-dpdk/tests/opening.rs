//! Tests opening a device against a fake shim. By DPDK's documentation, a configured queue may hold mbufs
//! until its device is closed, so the mempool must be freed afterwards.
#![allow(unsafe_code, dead_code, reason = "the plugin's own modules, of which a test uses a part")]

#[path = "../src/mempool.rs"]
mod mempool;
#[path = "../src/port.rs"]
mod port;
mod shim;

use velo_fabric::packet::port::dpdk::table::{PortInfo, PortRequest, STAGES};

use port::Port;
use shim::{FakeDevice, Step};

const REQUEST: PortRequest = PortRequest {
    queues: 2,
    data_bytes: 2_048,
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

fn open(fake: FakeDevice) -> (Result<Port, ()>, PortInfo) {
    shim::install(fake);
    let mut info = PortInfo::default();
    (Port::open(c"net_played0", &REQUEST, &mut info), info)
}

#[test]
fn a_device_is_closed_before_its_mbufs_are_freed_wherever_opening_it_fails() {
    let steps = [
        (Step::Queue(0), "setting up a receiving queue"),
        (Step::Queue(1), "setting up a receiving queue"),
        (Step::Start, "starting it"),
    ];
    for (fails, stage) in steps {
        let (port, info) = open(FakeDevice { fails: Some(fails), ..FakeDevice::default() });
        assert!(port.is_err());
        assert_eq!((info.error, STAGES[info.stage as usize]), (-libc::EIO, stage));
        assert_eq!(shim::ended(), ["closed", "freed"], "{fails:?}");
    }
    let (port, info) = open(FakeDevice { fails: Some(Step::Mempool), ..FakeDevice::default() });
    assert!(port.is_err());
    assert_eq!((info.error, shim::ended()), (-libc::ENOMEM, vec!["closed"]));
    let (port, _) = open(FakeDevice::default());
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
        let (port, _) = open(FakeDevice { descriptors, rings, ..FakeDevice::default() });
        assert!(port.is_ok());
        assert_eq!(shim::mbufs(), 2 * of_queue, "{rings} rings of {descriptors}");
    }
}
