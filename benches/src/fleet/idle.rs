//! The cost of an idle node after a transfer, in a small and in a large fleet.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use anyhow::Context as _;
use velo_tests::Node;
use velo_tests::namespaces::DEVICE;

use super::hosts::{Hosts, Setting};
use super::nodes::Fleet;
use crate::report::Report;

const NODES: [u8; 2] = [32, 128];
/// The wait for idle sessions to end, and the time over which the traffic is counted.
const SETTLE: Duration = Duration::from_secs(75);
const WINDOW: Duration = Duration::from_secs(30);
const QUANTITIES: [(&str, &str); 3] = [("sent", "kB/s"), ("descriptors", ""), ("sessions", "")];

pub(super) fn measure(report: &mut Report) -> anyhow::Result<()> {
    if !report.is_selected("idle node") {
        return Ok(());
    }
    let [few, many] = NODES;
    let small = mean_cost(NODES[0])?;
    let large = mean_cost(NODES[1])?;
    for (index, (quantity, unit)) in QUANTITIES.into_iter().enumerate() {
        report.info(&format!("idle node of {few}: {quantity}"), small[index], unit);
        report.info(&format!("idle node of {many}: {quantity}"), large[index], unit);
        let name = format!("idle node: {quantity}, {many} nodes / {few} nodes");
        report.at_most(&name, large[index] / small[index], "×", 1.5, 1.1);
    }
    Ok(())
}

/// Returns the mean of each quantity over all nodes.
fn mean_cost(nodes: u8) -> anyhow::Result<[f64; 3]> {
    let hosts = Hosts::new(Setting { nodes, mbit: 100, mib: 8, mtu: 1500 })?;
    let (fleet, _) = Fleet::start(&hosts)?;
    fleet.get_from_seed(1)?;
    let mean = |value: fn(&Node) -> anyhow::Result<u64>| {
        anyhow::Ok(fleet.nodes().iter().map(value).sum::<anyhow::Result<u64>>()? as f64 / f64::from(nodes))
    };
    sleep(SETTLE);
    let before = mean(sent_bytes)?;
    sleep(WINDOW);
    let sent_kb_per_s = (mean(sent_bytes)? - before) / 1e3 / WINDOW.as_secs_f64();
    Ok([sent_kb_per_s, mean(descriptors)?, mean(|node| Ok(node.counter("sessions")))?])
}

/// Returns the counter of the node's network device.
fn sent_bytes(node: &Node) -> anyhow::Result<u64> {
    let devices = fs::read_to_string(format!("/proc/{}/net/dev", node.velod_pid()))?;
    let (_, counters) = devices.split_once(&format!("{DEVICE}:")).context("a host has a device")?;
    Ok(counters.split_whitespace().nth(8).context("a counter of sent bytes")?.parse()?)
}

fn descriptors(node: &Node) -> anyhow::Result<u64> {
    let count = |pid| Ok(fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64);
    [node.velod_pid(), node.control_pid()].into_iter().map(count).sum()
}
