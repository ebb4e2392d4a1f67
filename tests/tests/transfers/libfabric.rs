//! Transfers between nodes over the software providers of libfabric.

use rustix::process::{Pid, Signal, kill_process};
use velo_fabric::rdma::device::Plugin;
use velo_tests::content::{random_file, same_file};
use velo_tests::rdma::{get, put, settings, warm_up};
use velo_tests::{Cluster, Node, Settings, skip, text, wait_until};

const MIB: u64 = 1 << 20;

/// Returns the settings for a provider, or reports a skip.
fn over(provider: &str) -> Option<Settings> {
    Plugin::open(provider, None).map_err(|error| skip(&format!("libfabric: {error}"))).ok()?;
    let devices = if provider == "tcp" { "lo" } else { "" };
    Some(settings(&format!("provider = \"{provider}\"\ndevices = \"{devices}\"\n")))
}

fn received(node: &Node, fabric: &str) -> u64 {
    node.counter(&format!("fabric_received_bytes_total{{fabric=\"{fabric}\"}}"))
}

/// Transfers a new file from the first node to the second. Returns the bytes that came by RDMA.
fn transfer(cluster: &Cluster, seed: u64, bytes: u64) -> u64 {
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    let reader = &cluster.nodes[1];
    random_file(&source, seed, bytes);
    let before = received(reader, "rdma");
    get(reader, &put(&cluster.nodes[0], &source), &dest);
    assert!(same_file(&source, &dest));
    received(reader, "rdma") - before
}

#[test]
fn content_travels_over_each_provider_and_again_after_a_restart() {
    for provider in ["tcp", "shm"] {
        let Some(settings) = over(provider) else { return };
        let mut cluster = Cluster::start_with(2, &settings);
        for seed in 0..2 {
            warm_up(&cluster, 1, 0);
            assert!(transfer(&cluster, seed, 32 * MIB) >= 16 * MIB, "{}", cluster.nodes[1].ok(&["status"]));
            cluster.nodes[0].stop();
            cluster.nodes[0].up(&[]);
            cluster.wait_for_members();
        }
        let status = cluster.nodes[1].ok(&["status"]);
        assert!(
            status.contains(&format!("libfabric provider {provider}")) && status.contains("rdma: "),
            "{status}"
        );
    }
}

#[test]
fn a_frozen_holder_costs_no_job_and_no_buffer() {
    let Some(mut settings) = over("tcp") else { return };
    settings.environment.push(("VELO_NET_LIMITS_DOWNLOAD", "200Mbit/s".to_owned()));
    let cluster = Cluster::start_with(3, &settings);
    let source = cluster.path("large");
    let dest = cluster.path("large-copy");
    let reader = &cluster.nodes[1];
    random_file(&source, 2, 96 * MIB);
    let id = put(&cluster.nodes[0], &source);
    put(&cluster.nodes[2], &source);
    warm_up(&cluster, 1, 2);
    let sent = || cluster.nodes[2].counter("fabric_sent_bytes_total{fabric=\"rdma\"}");
    let before = sent();
    let mut job = reader.command(&["get", &id, text(&dest)]).spawn().expect("velo runs");
    wait_until("the holder sends", || sent() > before);
    let holder = Pid::from_raw(cluster.nodes[2].velod_pid()).expect("a process");
    kill_process(holder, Signal::STOP).expect("it stops");
    assert!(job.wait().expect("it ends").success(), "{}", reader.log_tail());
    assert!(same_file(&source, &dest));
    wait_until("all buffers are back", || reader.counter("pool_buffers_in_use") == 0);
    let mut seeds = 3..;
    wait_until("the port carries content again", || {
        transfer(&cluster, seeds.next().expect("a seed"), 4 * MIB) > 0
    });
    kill_process(holder, Signal::CONT).expect("it continues");
}

#[test]
fn nodes_with_different_providers_use_tcp_and_say_why() {
    let (Some(tcp), Some(shm)) = (over("tcp"), over("shm")) else { return };
    let mut cluster = Cluster::start_with(1, &tcp);
    cluster.join(&shm);
    cluster.wait_for_members();
    assert_eq!(transfer(&cluster, 1, 4 * MIB), 0);
    wait_until("the cause is shown", || {
        cluster.nodes[0].ok(&["status"]).contains("the same `fabric.rdma.provider`")
    });
    wait_until("the reader shows it too", || {
        cluster.nodes[1].ok(&["status"]).contains("that node declines it")
    });
}

#[test]
fn a_provider_without_devices_is_a_warning() {
    let Some(settings) = over("efa") else { return };
    let cluster = Cluster::start_with(1, &settings);
    let node = &cluster.nodes[0];
    let is_warning = |line: &str| line.starts_with("warning") && line.contains("the fabric rdma is off");
    wait_until("the warning is shown", || node.ok(&["status"]).lines().any(is_warning));
    assert_eq!(node.counter("fabric_off{fabric=\"rdma\"}"), 1);
}
