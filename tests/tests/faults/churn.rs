//! A fleet of short-lived nodes gets a model while a fifth of it is killed and replaced. Then all nodes restart.

use std::net::Ipv4Addr;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use velo_tests::content::{assert_same, random_file};
use velo_tests::namespaces::Hub;
use velo_tests::services::etcd_on;
use velo_tests::{Cluster, Node, Settings, full, skip, text, wait_at_most};

const MAX_NODES: usize = 128;
/// With twice as many, processes wait for a processor so long that their sessions time out.
const NODES_PER_CORE: usize = 32;
const PERMANENT: usize = 3;
const SHARDS: u64 = 4;
const SHARD_BYTES: u64 = 6 << 20;
const MBIT: u32 = 10;
/// The number of nodes that start at a time. They all share the processors of this machine.
const WAVE: usize = 32;
const TIMEOUT: Duration = Duration::from_mins(10);
const NAME: &str = "models/fleet:prod";
const COUNTER: &str = "models/counter";

#[test]
fn with_voters() {
    churn(false);
}

#[test]
fn with_etcd() {
    churn(true);
}

fn start_all(nodes: &mut [Node], arguments: &[&str]) {
    for wave in nodes.chunks_mut(WAVE) {
        std::thread::scope(|scope| wave.iter_mut().for_each(|node| _ = scope.spawn(|| node.up(arguments))));
    }
}

fn wait_for_each(nodes: &[Node], description: &str, condition: impl Fn(&Node) -> bool) {
    let started = Instant::now();
    nodes.iter().for_each(|node| wait_at_most(TIMEOUT, description, || condition(node)));
    println!("{description}: {:.0?}", started.elapsed());
}

fn wait_for_members(nodes: &[Node]) {
    wait_for_each(nodes, "each node lists exactly the running ones", |node| {
        let peers = node.json(&["peers"])["peers"].as_array().expect("a list").clone();
        peers.len() == nodes.len() && peers.iter().all(|peer| peer["state"] == "alive")
    });
}

fn get(node: &Node) -> Child {
    let mut command = node.command(&["get", NAME, text(&node.dir.join("model"))]);
    command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("velo starts")
}

fn has_version(node: &Node, version: u64) -> bool {
    let output = node.run(&["--json", "ref", "log", COUNTER]).stdout;
    serde_json::from_slice::<serde_json::Value>(&output).is_ok_and(|log| log["ref"]["version"] == version)
}

/// Replaces a version. A write that was not confirmed in time may have taken effect, so the log decides.
fn write_counter(node: &Node, id: &str, version: u64) {
    let write = ["ref", "set", COUNTER, id, "--expect", &version.to_string()];
    wait_at_most(TIMEOUT, "a write", || node.run(&write).status.success() || has_version(node, version + 1));
}

fn churn(is_fenced: bool) {
    if !full() {
        return skip("a fleet of 128 nodes: `tests/run --full` has it");
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let default_count = (cores * NODES_PER_CORE).min(MAX_NODES) as u8;
    let count = std::env::var("VELO_NODES").map_or(default_count, |count| count.parse().expect("a number"));
    let hub = match Hub::new(count + 1) {
        Ok(hub) => hub,
        Err(error) => return skip(&format!("a fleet: network namespaces cannot be made here: {error}")),
    };
    hub.prepare_fleet(1500).expect("prepared");
    (0..count.into()).for_each(|index| hub.limit_rate(index, MBIT).expect("limited"));
    let mut cluster = Cluster { nodes: Vec::new(), scratch: tempfile::tempdir().expect("a directory") };
    let server = &hub.ends[usize::from(count)];
    let scratch = cluster.path("");
    let etcd = is_fenced.then(|| server.run(|| etcd_on(&scratch.join("etcd"), Ipv4Addr::UNSPECIFIED)));
    let fence = match &etcd {
        Some(None) => return,
        Some(Some(etcd)) => format!(
            "[names]\nfenced = [\"models/\"]\n[repositories]\netcd = [\"http://{}:{}\"]\n",
            server.v4,
            etcd.address.port()
        ),
        None => String::new(),
    };
    let new_node = |index: usize, generation: &str| {
        let extra = format!(
            "[node]\nephemeral = {}\n[dataplane]\nmemory = \"32MiB\"\n[store]\nmin_free_percent = 0\n{fence}",
            index >= PERMANENT
        );
        let settings = Settings { extra, ..Settings::default() };
        let mut node = Node::new(&scratch.join(format!("{generation}{index}")), &settings);
        node.move_to(&hub.ends[index], &settings);
        node
    };
    cluster.nodes = (0..count.into()).map(|index| new_node(index, "node")).collect();
    let nodes = &mut cluster.nodes;
    nodes[0].up(&["--init"]);
    let token = nodes[0].json(&["cluster", "token", "--uses", "500"]);
    let address = nodes[0].listen().expect("an address").to_string();
    let join = ["--join", &address, "--token", token["token"].as_str().expect("a token")];
    start_all(&mut nodes[1..], &join);
    wait_for_members(nodes);

    let model = scratch.join("model");
    std::fs::create_dir(&model).expect("a folder");
    (0..SHARDS).for_each(|shard| random_file(&model.join(format!("shard-{shard}")), shard, SHARD_BYTES));
    let id = nodes[0].json(&["put", text(&model), "--name", NAME])["id"].as_str().expect("an id").to_owned();
    let started = Instant::now();
    let mut gets: Vec<Child> = nodes.iter().map(get).collect();
    let last = nodes.last().expect("a node");
    wait_at_most(TIMEOUT, "pieces arrive", || last.counter("fabric_received_bytes_total") > SHARD_BYTES);

    let kept = nodes.len() * 4 / 5;
    nodes.truncate(kept);
    for mut lost in gets.split_off(kept) {
        let _ = (lost.kill(), lost.wait());
    }
    nodes.extend((kept..count.into()).map(|index| new_node(index, "replacement")));
    start_all(&mut nodes[kept..], &join);
    gets.extend(nodes[kept..].iter().map(get));
    for (version, writer) in (0..).zip([1, PERMANENT, kept]) {
        write_counter(&nodes[writer], &id, version);
    }
    for (node, get) in nodes.iter().zip(gets) {
        let output = get.wait_with_output().expect("it ends");
        assert!(
            output.status.success(),
            "{}: {}",
            node.dir.display(),
            String::from_utf8_lossy(&output.stderr)
        );
        assert_same(&model, &node.dir.join("model"));
    }
    println!("{count} nodes have the model: {:.0?}", started.elapsed());
    wait_for_each(nodes, "all have the last write", |node| has_version(node, 3));
    wait_for_members(nodes);

    std::thread::scope(|scope| nodes.iter_mut().for_each(|node| _ = scope.spawn(|| node.stop())));
    start_all(nodes, &[]);
    wait_for_members(nodes);
    write_counter(&nodes[kept], &id, 3);
    wait_for_each(nodes, "all have the write after the restart", |node| has_version(node, 4));
}
