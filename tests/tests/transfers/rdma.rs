//! Transfers over the host's RDMA devices, usually Soft-RoCE in a guest (`tests/guest/rdma`). The tests are
//! skipped without a device. Emulation is slow, so larger files and similar cases need `VELO_FULL=1`.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use velo_fabric::rdma::device::addresses;
use velo_tests::content::{random_file, same_file};
use velo_tests::rdma::{get, put, ready, settings, warm_up};
use velo_tests::{Cluster, Node, Settings, full, skip, wait_until};

const MIB: u64 = 1 << 20;

/// Bytes that a node sent over a fabric.
fn sent(node: &Node, fabric: &str) -> u64 {
    node.counter(&format!("fabric_sent_bytes_total{{fabric=\"{fabric}\"}}"))
}

/// Bytes that a node received over a fabric.
fn received(node: &Node, fabric: &str) -> u64 {
    node.counter(&format!("fabric_received_bytes_total{{fabric=\"{fabric}\"}}"))
}

/// Bytes that a node received through one device.
fn received_by(node: &Node, device: &str) -> u64 {
    node.counter(&format!("fabric_port_received_bytes_total{{fabric=\"rdma\",port=\"{device}:1\"}}"))
}

/// Returns the kernel's count of sent packets, or `None` if a device has no counter.
fn packets() -> Option<u64> {
    let devices: std::collections::BTreeSet<_> =
        addresses().into_iter().map(|address| address.port.device).collect();
    let of = |device: &String| {
        let counter = format!("/sys/class/infiniband/{device}/ports/1/hw_counters/sent_pkts");
        fs::read_to_string(counter).ok()?.trim().parse::<u64>().ok()
    };
    devices.iter().map(of).sum()
}

#[test]
fn content_is_read_from_the_providers_memory_and_nothing_goes_by_tcp() {
    if !ready() {
        return;
    }
    let cluster = Cluster::start_with(2, &settings(""));
    warm_up(&cluster, 1, 0);
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    let size = if full() { 256 * MIB } else { 64 * MIB };
    random_file(&source, 1, size);
    let id = put(&cluster.nodes[0], &source);
    let provider = &cluster.nodes[0];
    // TCP payload, TCP bytes on the wire, RDMA payload, and RDMA packets.
    let counted = || {
        let on_sockets = provider.counter("fabric_wire_sent_bytes_total{fabric=\"tcp\"}");
        [sent(provider, "tcp"), on_sockets, sent(provider, "rdma"), packets().unwrap_or(0)]
    };
    let before = counted();
    let started_at = Instant::now();
    get(&cluster.nodes[1], &id, &dest);
    let seconds = started_at.elapsed().as_secs_f64();
    assert!(same_file(&source, &dest));
    let after = counted();
    let [by_tcp, on_sockets, by_rdma, packets] = std::array::from_fn(|at| after[at] - before[at]);
    println!(
        "{} MiB in {seconds:.1} s; the provider sent {by_rdma} bytes by RDMA, {by_tcp} by TCP, {packets} packets",
        size / MIB
    );
    assert_eq!((by_tcp, on_sockets), (0, 0), "{}", provider.log_tail());
    assert!(by_rdma >= size);
    // The kernel's counter confirms it: a packet carries at most 4 KiB.
    let soft = addresses().iter().all(|address| address.port.device.starts_with("rxe"));
    assert!(!soft || packets >= size / 4096, "the devices sent {packets} packets");
    let message = cluster.nodes[1].ok(&["status"]);
    println!("{message}");
    assert!(message.contains("over rdma") && message.contains("registered in"), "{message}");
    assert!(
        message.contains("% of its rate") && message.contains("% of what rdma has received"),
        "{message}"
    );
    // Each device has its share.
    let devices: std::collections::BTreeSet<_> =
        addresses().into_iter().map(|address| address.port.device).collect();
    for device in &devices {
        let share = received_by(&cluster.nodes[1], device);
        println!("{share} bytes by {device}");
        assert!(share > size / 4 / devices.len() as u64, "{device} carried {share} bytes");
        let best =
            format!("fabric_port_best_received_bytes_per_second{{fabric=\"rdma\",port=\"{device}:1\"}}");
        assert!(cluster.nodes[1].counter(&best) > 0, "{device} has no rate");
    }
}

#[test]
fn a_killed_provider_is_replaced_by_another() {
    if !full() {
        return skip("RDMA: a killed provider is only tested in the full run");
    }
    if !ready() {
        return;
    }
    let mut cluster = Cluster::start_with(3, &settings(""));
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    random_file(&source, 2, 64 * MIB);
    let id = put(&cluster.nodes[0], &source);
    assert_eq!(put(&cluster.nodes[1], &source), id);
    warm_up(&cluster, 2, 0);
    let count = |node: usize| cluster.nodes[node].counter("pieces_verified_total");
    let before = count(2);
    let by_rdma = sent(&cluster.nodes[0], "rdma");
    let mut pull = cluster.nodes[2].command(&["get", "--no-keep", &id, dest.to_str().expect("UTF-8")]);
    let mut pull = pull.spawn().expect("velo runs");
    wait_until("some pieces have arrived", || {
        count(2) > before + 4 && sent(&cluster.nodes[0], "rdma") > by_rdma + MIB
    });
    let verified = count(2) - before;
    let from_other = content_sent(&cluster.nodes[1]);
    assert!(
        verified < 48 && pull.try_wait().expect("it runs").is_none(),
        "{verified} of 64 are here already"
    );
    cluster.nodes[0].kill();
    assert!(pull.wait().expect("it ends").success(), "{}", cluster.nodes[2].log_tail());
    assert!(same_file(&source, &dest));
    let rest = content_sent(&cluster.nodes[1]) - from_other;
    assert!(rest >= MIB, "the other sent {rest} bytes of what was missing");
}

/// Bytes that a node sent over all fabrics.
fn content_sent(node: &Node) -> u64 {
    node.counter("fabric_sent_bytes_total")
}

#[test]
fn short_leases_cause_no_corruption() {
    if !full() {
        return skip("RDMA: a short lease is only tested in the full run");
    }
    if !ready() {
        return;
    }
    let cluster = Cluster::start_with(2, &settings("lease_ms = 100\n"));
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    random_file(&source, 3, 48 * MIB);
    let id = put(&cluster.nodes[0], &source);
    warm_up(&cluster, 1, 0);
    get(&cluster.nodes[1], &id, &dest);
    assert!(same_file(&source, &dest));
    let timed_out = cluster.nodes[1].counter("fabric_leases_ran_out_total");
    let expired = cluster.nodes[0].counter("fabric_leases_expired_total");
    println!("{timed_out} leases ran out, {expired} were taken back");
    // An emulated device needs longer than one lease for its outstanding reads.
    assert!(timed_out + expired > 0 || std::env::var_os("VELO_RDMA_REQUIRED").is_none());
}

#[test]
fn a_node_without_a_device_starts_and_reports_it() {
    if !addresses().is_empty() {
        return;
    }
    let cluster = Cluster::start_with(1, &settings(""));
    let message = cluster.nodes[0].ok(&["status"]);
    assert!(message.contains("the fabric rdma is off: this host has no RDMA device"), "{message}");
}

/// Soft-RoCE devices with their interfaces. Removed devices are recreated on drop.
struct Removable(Vec<(String, String)>);

impl Removable {
    fn all() -> Option<Self> {
        let mut devices: Vec<_> = addresses()
            .into_iter()
            .filter(|address| address.port.device.starts_with("rxe"))
            .filter_map(|address| Some((address.port.device, address.interface?)))
            .collect();
        devices.sort();
        devices.dedup();
        (!devices.is_empty()).then_some(Self(devices))
    }

    fn link(arguments: &[&str]) {
        let status = Command::new("rdma").arg("link").args(arguments).status().expect("iproute2 has it");
        assert!(status.success(), "rdma link {arguments:?}");
    }

    fn remove(&self, count: usize) {
        for (device, _) in &self.0[..count] {
            Self::link(&["del", device]);
        }
    }
}

impl Drop for Removable {
    fn drop(&mut self) {
        for (device, interface) in &self.0 {
            if !Path::new("/sys/class/infiniband").join(device).exists() {
                Self::link(&["add", device, "type", "rxe", "netdev", interface]);
            }
        }
    }
}

/// The reader's counters in the middle of a transfer.
struct Middle {
    by_tcp: u64,
    by_device: Vec<(String, u64)>,
}

/// Removes devices in the middle of a transfer, which must still complete.
fn with_devices_removed(count: impl FnOnce(usize) -> usize, check: impl FnOnce(&Cluster, &Middle)) {
    if !ready() {
        return;
    }
    let Some(devices) = Removable::all() else {
        return skip("removal of RDMA devices: there is none that could be made again");
    };
    let cluster = Cluster::start_with(2, &settings(""));
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    random_file(&source, 4, 128 * MIB);
    let id = put(&cluster.nodes[0], &source);
    warm_up(&cluster, 1, 0);
    let reader = &cluster.nodes[1];
    let before = reader.counter("pieces_verified_total");
    let by_rdma = received(reader, "rdma");
    let by_tcp = received(reader, "tcp");
    let mut pull = reader.command(&["get", "--no-keep", &id, dest.to_str().expect("UTF-8")]);
    let mut pull = pull.spawn().expect("velo runs");
    wait_until("some pieces have arrived", || reader.counter("pieces_verified_total") > before + 8);
    let verified = reader.counter("pieces_verified_total") - before;
    let middle = Middle {
        by_tcp: received(reader, "tcp"),
        by_device: devices.0.iter().map(|(name, _)| (name.clone(), received_by(reader, name))).collect(),
    };
    // The transfer is less than half done, and has used only RDMA.
    assert!(
        verified < 64 && pull.try_wait().expect("it runs").is_none(),
        "{verified} of 128 are here already"
    );
    assert!(
        received(reader, "rdma") >= by_rdma + 8 * MIB && middle.by_tcp == by_tcp,
        "RDMA did not carry it"
    );
    devices.remove(count(devices.0.len()));
    assert!(pull.wait().expect("it ends").success(), "{}", reader.log_tail());
    assert!(same_file(&source, &dest));
    println!("{}", reader.ok(&["status"]));
    check(&cluster, &middle);
}

#[test]
fn removing_all_devices_falls_back_to_tcp() {
    with_devices_removed(
        |all| all,
        |cluster, middle| {
            let by_tcp = received(&cluster.nodes[1], "tcp") - middle.by_tcp;
            assert!(by_tcp >= 8 * MIB, "{by_tcp} bytes came by TCP after that");
            let fallbacks = cluster.nodes[1].counter("fabric_fallbacks_total");
            let message = cluster.nodes[1].ok(&["status"]);
            assert!(
                fallbacks > 0 && message.contains("over tcp") && message.contains("rdma at rxe"),
                "{message}"
            );
            assert!(message.contains("currently unusable"), "{message}");
        },
    );
}

#[test]
fn removing_an_idle_device_releases_it_until_it_returns() {
    if !full() {
        return skip("RDMA: the removal of an idle device is only tested in the full run");
    }
    if !ready() {
        return;
    }
    let Some(devices) = Removable::all() else {
        return skip("removal of RDMA devices: there is none that could be made again");
    };
    let cluster = Cluster::start_with(2, &settings(""));
    // The removal blocks until all processes have closed the device.
    devices.remove(devices.0.len());
    let node = &cluster.nodes[1];
    wait_until("the node reports the removal", || node.ok(&["status"]).contains("0 of its ports are left"));
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    random_file(&source, 5, 8 * MIB);
    get(node, &put(&cluster.nodes[0], &source), &dest);
    assert!(same_file(&source, &dest));
    assert_eq!(sent(&cluster.nodes[0], "rdma"), 0);
    assert!(sent(&cluster.nodes[0], "tcp") >= 8 * MIB);
    drop(devices);
    for node in &cluster.nodes {
        wait_until("the node has them again", || node.ok(&["status"]).contains("is back and is used again"));
    }
    warm_up(&cluster, 1, 0);
    let node = &cluster.nodes[1];
    let before = received(&cluster.nodes[1], "rdma");
    random_file(&source, 8, 8 * MIB);
    get(node, &put(&cluster.nodes[0], &source), &dest);
    assert!(same_file(&source, &dest));
    assert!(received(node, "rdma") >= before + 8 * MIB, "{}", node.ok(&["status"]));
}

#[test]
fn removing_one_device_fails_over_to_another() {
    if !full() {
        return skip("RDMA: failover to another device is only tested in the full run");
    }
    with_devices_removed(
        |all| all - 1,
        |cluster, middle| {
            let reader = &cluster.nodes[1];
            let message = reader.ok(&["status"]);
            assert!(message.contains("rdma at rxe0 port 1 has failed"), "{message}");
            let (left, before) = middle.by_device.last().expect("one is left");
            let since = received_by(reader, left) - before;
            assert!(since >= 8 * MIB, "{left} carried {since} bytes after that");
            assert!(reader.counter("fabric_paths_lost_total") > 0, "it was not counted");
        },
    );
}

fn set_link(interface: &str, state: &str) {
    let status = Command::new("ip").args(["link", "set", interface, state]).status();
    assert!(status.expect("iproute2 has it").success(), "{interface} {state}");
}

/// Sets all links up on drop.
struct Links(Vec<String>);

impl Drop for Links {
    fn drop(&mut self) {
        self.0.iter().for_each(|link| set_link(link, "up"));
    }
}

#[test]
fn a_link_that_goes_down_and_up_is_used_again() {
    if !full() {
        return skip("RDMA: a link that goes down is only tested in the full run");
    }
    if !ready() {
        return;
    }
    let Some(devices) = Removable::all() else {
        return skip("links of RDMA devices: there is none that could be set down");
    };
    let cluster = Cluster::start_with(2, &settings(""));
    let reader = &cluster.nodes[1];
    let (device, link) = devices.0.last().expect("one");
    let _up = Links(devices.0.iter().map(|(_, link)| link.clone()).collect());
    warm_up(&cluster, 1, 0);
    // Transfers a new file.
    let small = cluster.path("more");
    let copy = cluster.path("copy");
    let more = |seed| {
        random_file(&small, seed, 4 * MIB);
        get(reader, &put(&cluster.nodes[0], &small), &copy);
        assert!(same_file(&small, &copy));
    };
    set_link(link, "down");
    let failed = format!("rdma at {device} port 1 has failed");
    wait_until("the failure is reported", || reader.ok(&["status"]).contains(&failed));
    let device_bytes = received_by(reader, device);
    let by_rdma = received(reader, "rdma");
    more(1);
    assert_eq!(received_by(reader, device), device_bytes, "the link is down");
    assert!(devices.0.len() == 1 || received(reader, "rdma") > by_rdma, "the other does not carry on");
    set_link(link, "up");
    for node in &cluster.nodes {
        let back = format!("rdma at {device} port 1 is back");
        wait_until("the port is used again", || node.ok(&["status"]).contains(&back));
    }
    let mut seed = 10;
    wait_until("it carries again", || {
        seed += 1;
        more(seed);
        received_by(reader, device) > device_bytes
    });
    println!("{}", reader.ok(&["status"]));
}

#[test]
fn rdma_is_off_on_an_untrusted_network() {
    if !ready() {
        return;
    }
    let extra = "[fabric.rdma]\ntrusted = false\n".to_owned();
    let cluster = Cluster::start_with(2, &Settings { extra, ..settings("") });
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    random_file(&source, 6, 8 * MIB);
    get(&cluster.nodes[1], &put(&cluster.nodes[0], &source), &dest);
    assert!(same_file(&source, &dest));
    for node in &cluster.nodes {
        let message = node.ok(&["status"]);
        assert!(
            message.contains("the fabric rdma is off: nothing is encrypted on the network of rxe0"),
            "{message}"
        );
        assert!(message.contains("set `fabric.rdma.trusted = true`"), "{message}");
        assert_eq!(node.counter("fabric_paths_opened_total{fabric=\"rdma\"}"), 0);
    }
    // This also shows that the TCP counters, which another test expects to be zero, work.
    assert_eq!(sent(&cluster.nodes[0], "rdma"), 0);
    assert!(sent(&cluster.nodes[0], "tcp") >= 8 * MIB);
    assert!(cluster.nodes[0].counter("fabric_wire_sent_bytes_total{fabric=\"tcp\"}") >= 8 * MIB);
}

#[test]
fn a_missing_plugin_is_reported() {
    if !ready() {
        return;
    }
    let cluster = Cluster::start_with(1, &settings("plugin = \"/nowhere/libvelo_fabric_rdma.so\"\n"));
    let message = cluster.nodes[0].ok(&["status"]);
    assert!(
        message.contains("the fabric rdma is off") && message.contains("/nowhere/libvelo_fabric_rdma.so"),
        "{message}"
    );
}

#[test]
fn too_low_a_memlock_limit_is_reported_with_the_required_value() {
    if !ready() {
        return;
    }
    if !["prlimit", "setpriv"].into_iter().all(velo_tests::has_program) {
        return skip("RDMA under a limit of locked memory: util-linux is missing");
    }
    let mut cluster = Cluster::start_with(1, &settings(""));
    let node = &mut cluster.nodes[0];
    let ports = node.ok(&["status"]).matches("MiB registered").count() as u64;
    let registered = node.counter("fabric_port_registered_bytes");
    assert!(ports > 0 && registered > 0);
    node.stop();
    // The limit is too low for the pools. CAP_IPC_LOCK is dropped, because it would lift the limit.
    let limit = registered / ports / 2;
    let limit = format!("--memlock={limit}:{limit}");
    let caps = ["--bounding-set=-ipc_lock", "--inh-caps=-ipc_lock"];
    node.wrapped(&["prlimit", &limit, "setpriv", caps[0], caps[1]]);
    node.up(&[]);
    let message = node.ok(&["status"]);
    let named = message.split("raise RLIMIT_MEMLOCK to ").nth(1).and_then(|rest| rest.split(' ').next());
    let named: u64 = named.and_then(|kib| kib.parse().ok()).unwrap_or_else(|| panic!("{message}"));
    println!("{named} KiB are named, for {} KiB of pools", registered >> 10);
    assert!(named << 10 > registered, "not even the pools of all devices: {message}");
    assert_eq!(node.counter("fabric_port_registered_bytes"), 0);
    // The suggested limit is sufficient.
    node.stop();
    let limit = format!("--memlock={0}:{0}", named << 10);
    node.wrapped(&["prlimit", &limit, "setpriv", caps[0], caps[1]]);
    node.up(&[]);
    assert_eq!(node.counter("fabric_port_registered_bytes"), registered, "{}", node.ok(&["status"]));
}
