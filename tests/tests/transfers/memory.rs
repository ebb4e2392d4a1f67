//! Transfers between memory tiers, and transfers of only the ranges that a reader wants.

use std::fs;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use velo_fabric::rdma::device::Plugin;
use velo_object::{BlobId, ObjectId, SizedBlob};
use velo_socket::{Client, JobState};
use velo_tests::content::random_file;
use velo_tests::local::{self, read};
use velo_tests::rdma::{self, put, warm_up};
use velo_tests::{Cluster, Node, Settings, TIMEOUT, skip, text, wait_until};

const MIB: u64 = 1 << 20;
/// More than one segment of a registration, and a short last piece.
const SIZE: u64 = 40 * MIB + 12_345;

fn socket(node: &Node) -> Client {
    Client::connect(&node.dir.join("data/run/velod.sock")).expect("velod responds")
}

fn start_job(cluster: &Cluster, reader: usize, root: ObjectId, holder: usize) -> u64 {
    let source = cluster.nodes[holder].id().parse().expect("an id");
    local::pull(&mut socket(&cluster.nodes[reader]), root, vec![source]).expect("a job")
}

fn finish(node: &Node, job: u64, root: ObjectId) {
    let mut socket = socket(node);
    assert_eq!(local::finish(&mut socket, job).expect("it ends").state, JobState::Complete);
    assert_eq!(BlobId::of(&read(&mut socket, root.blob)), root.blob);
}

/// Puts a new file, and waits until the node has loaded it.
fn put_in_memory(node: &Node, path: &Path, seed: u64) -> ObjectId {
    random_file(path, seed, SIZE);
    let root: ObjectId = put(node, path).parse().expect("an id");
    // The data directory may be on a tmpfs too.
    let tier = node.memory_dir.as_ref().expect("a tier").path().canonicalize().expect("it exists");
    wait_until("the file is in memory", || {
        let (file, ..) = socket(node).open(root.blob, false).expect("it is stored");
        fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).is_ok_and(|path| path.starts_with(&tier))
    });
    root
}

/// Moves a file between two tiers. Returns the bytes that the holder and the reader have copied.
fn copied_bytes(cluster: &Cluster, fabric: &str) -> [u64; 2] {
    let holder = &cluster.nodes[0];
    let reader = &cluster.nodes[1];
    let root = put_in_memory(holder, &cluster.path("source"), 1);
    let received = format!("fabric_received_bytes_total{{fabric=\"{fabric}\"}}");
    let counters = || {
        [
            holder.counter("serve_copied_bytes_total"),
            reader.counter("store_copied_bytes_total"),
            reader.counter(&received),
        ]
    };
    let before = counters();
    finish(reader, start_job(cluster, 1, root, 0), root);
    wait_until("the fabric has carried the file", || counters()[2] - before[2] >= SIZE / 2);
    let after = counters();
    [after[0] - before[0], after[1] - before[1]]
}

fn with_memory(settings: Settings) -> Settings {
    Settings { memory: Some("128MiB"), ..settings }
}

#[test]
fn tcp_and_udp_receive_in_place_and_send_from_the_tier() {
    for (fabric, trusted) in [("tcp", true), ("tcp", false), ("udp", true), ("udp", false)] {
        let cluster = Cluster::start_with(
            2,
            &with_memory(Settings { fabric: Some(fabric), trusted, ..Settings::default() }),
        );
        let [by_holder, by_reader] = copied_bytes(&cluster, fabric);
        // The record with the header of a frame gets a copy of the piece's start.
        assert!(by_holder < SIZE / 32 && by_reader == 0, "{fabric}, {trusted}: {by_holder}, {by_reader}");
    }
}

/// The holder copies only the outboard.
fn assert_no_copy_over_rdma(settings: Settings) {
    let cluster = Cluster::start_with(2, &with_memory(settings));
    warm_up(&cluster, 1, 0);
    let outboard_bytes = velo_object::Outboard::encoded_bytes(SIZE);
    let [by_holder, by_reader] = copied_bytes(&cluster, "rdma");
    assert!(
        by_holder <= outboard_bytes && by_reader == 0,
        "{by_holder}, {by_reader}\n{}",
        cluster.nodes[1].log_tail()
    );
    // The registrations end, so that the pages can be freed.
    cluster.nodes[1].ok(&["prune", "--all"]);
    wait_until("the memory is free", || cluster.nodes[1].counter("store_memory_used_bytes") == 0);
}

#[test]
fn rdma_copies_no_piece() {
    if rdma::ready() {
        assert_no_copy_over_rdma(rdma::settings(""));
    }
}

#[test]
fn libfabric_copies_no_piece() {
    match Plugin::open("tcp", None) {
        Ok(_) => assert_no_copy_over_rdma(rdma::settings("provider = \"tcp\"\ndevices = \"lo\"\n")),
        Err(error) => skip(&format!("libfabric: {error}")),
    }
}

#[test]
fn a_pinned_transfer_survives_the_loss_of_the_memory() {
    let mut cluster = Cluster::start_with(2, &with_memory(Settings::default()));
    let root = put_in_memory(&cluster.nodes[0], &cluster.path("source"), 1);
    cluster.nodes[1].ok(&["pin", &root.to_string()]);
    assert_eq!(cluster.nodes[1].counter("store_memory_used_bytes"), SIZE);
    cluster.nodes[0].stop();
    let reader = &mut cluster.nodes[1];
    reader.kill();
    let memory_dir = reader.memory_dir.as_ref().expect("a tier").path();
    fs::read_dir(memory_dir)
        .expect("readable")
        .for_each(|dir| fs::remove_dir_all(dir.expect("an entry").path()).expect("removed"));
    reader.up(&[]);
    assert_eq!(BlobId::of(&read(&mut socket(reader), root.blob)), root.blob);
}

#[test]
fn a_job_on_demand_fetches_only_wanted_ranges_until_another_job_needs_all() {
    let cluster = Cluster::start_with(2, &Settings::default());
    let source = cluster.path("source");
    let reader = &cluster.nodes[1];
    random_file(&source, 1, SIZE);
    let root: ObjectId = put(&cluster.nodes[0], &source).parse().expect("an id");
    let mut socket = socket(reader);
    let holder = cluster.nodes[0].id().parse().expect("an id");
    let start = |socket: &mut Client| {
        socket.pull_on_demand(SizedBlob { blob: root.blob, size_bytes: SIZE }, vec![holder]).expect("a job")
    };
    let job = start(&mut socket);
    socket.want(root.blob, 3 * MIB + 1..6 * MIB).expect("accepted");
    socket.demand(root.blob, 20 * MIB..20 * MIB + 1, TIMEOUT).expect("it arrives");
    let status = local::finish(&mut socket, job).expect("it ends");
    assert_eq!(
        (status.state, status.received_bytes, status.total_bytes),
        (JobState::Complete, 4 * MIB, 4 * MIB)
    );
    socket.wait(root.blob, 3 * MIB..6 * MIB, Duration::ZERO).expect("the pieces stay");
    let mut bytes = vec![0; MIB as usize];
    fs::File::from(socket.open(root.blob, true).expect("partial").0)
        .read_exact_at(&mut bytes, 4 * MIB)
        .expect("readable");
    assert!(bytes == fs::read(&source).expect("readable")[4 * MIB as usize..5 * MIB as usize]);

    start(&mut socket);
    let job = start_job(&cluster, 1, root, 0);
    finish(reader, job, root);
    assert_eq!(local::job(&mut socket, job).received_bytes, SIZE - 4 * MIB);
}

#[test]
fn link_copies_a_file_of_the_tier() {
    let cluster = Cluster::start_with(1, &with_memory(Settings::default()));
    let root = put_in_memory(&cluster.nodes[0], &cluster.path("source"), 1);
    let linked = cluster.path("linked");
    cluster.nodes[0].ok(&["get", "--link", &root.to_string(), text(&linked)]);
    assert_eq!(BlobId::of(&fs::read(linked).expect("readable")), root.blob);
}

#[test]
fn prune_frees_a_partial_transfer_of_a_blob_that_is_in_place() {
    let cluster = Cluster::start_with(2, &with_memory(Settings::default()));
    let source = cluster.path("source");
    let reader = &cluster.nodes[1];
    random_file(&source, 1, SIZE);
    let root: ObjectId = put(&cluster.nodes[0], &source).parse().expect("an id");
    let mut socket = socket(reader);
    let holder = cluster.nodes[0].id().parse().expect("an id");
    let job = socket.pull_on_demand(SizedBlob { blob: root.blob, size_bytes: SIZE }, vec![holder]);
    socket.demand(root.blob, 0..1, TIMEOUT).expect("it arrives");
    socket.cancel(job.expect("a job")).expect("cancelled");
    drop(socket);
    reader.ok(&["put", "--in-place", text(&source)]);
    reader.ok(&["unpin", &root.to_string()]);
    assert_eq!(reader.counter("store_memory_used_bytes"), 2 << 20);
    wait_until("the memory is free", || {
        reader.ok(&["prune", "--all"]);
        reader.counter("store_memory_used_bytes") == 0
    });
}

#[test]
fn reads_that_outgrow_the_tier_continue_on_the_disk() {
    let cluster = Cluster::start_with(2, &Settings { memory: Some("48MiB"), ..Settings::default() });
    let reader = &cluster.nodes[1];
    let holder = cluster.nodes[0].id().parse().expect("an id");
    let blobs = [1, 2].map(|seed| {
        let source = cluster.path(&format!("source-{seed}"));
        random_file(&source, seed, SIZE);
        put(&cluster.nodes[0], &source).parse::<ObjectId>().expect("an id").blob
    });
    let mut socket = socket(reader);
    socket.hold(blobs.to_vec()).expect("held");
    for end in [1, 32 << 20, SIZE] {
        for blob in blobs {
            socket.pull_on_demand(SizedBlob { blob, size_bytes: SIZE }, vec![holder]).expect("a job");
            socket.demand(blob, 0..end, TIMEOUT).expect("it arrives");
        }
        assert!(reader.counter("store_memory_used_bytes") <= if end == 1 { 4 << 20 } else { 48 << 20 });
    }
    for blob in blobs {
        let mut bytes = Vec::new();
        std::io::copy(&mut std::fs::File::from(socket.open(blob, true).expect("stored").0), &mut bytes)
            .expect("read");
        assert_eq!(velo_object::BlobId::of(&bytes), blob);
    }
}
