//! `velo bench`: measures transfers from another member.

use std::time::Duration;

use serde_json::json;
use velo_config::{Bytes, Fabric};

use crate::interrupt::Interrupt;
use crate::node::Node;
use crate::output;
use crate::speed_test::SpeedTest;

const LATENCY_SAMPLES: u32 = 200;
const SMALL_BYTES: u64 = 4096;

/// Measure throughput and latency of transfers from another node
#[derive(Debug, clap::Args)]
pub struct Bench {
    /// Node to receive from: its name, or at least 8 digits of its id
    #[arg(long, value_name = "NODE")]
    peer: String,
    /// Amount to transfer, such as 256MiB: 1MiB to 4GiB [default: enough for two seconds]
    #[arg(long)]
    size: Option<Bytes>,
    /// Fabric to measure: rdma, dpdk, xdp, udp or tcp [default: the best that works]
    #[arg(long)]
    fabric: Option<Fabric>,
}

impl Bench {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let interrupt = Interrupt::catch()?;
        let mut speed_test = SpeedTest::new(node, &self.peer)?;
        self.fabric.map_or(Ok(()), |fabric| speed_test.only(fabric))?;
        node.output.note(format!("receiving test data from {} into memory…", self.peer));
        let throughput = match self.size {
            Some(size) => speed_test.throughput(size.0)?,
            None => speed_test.throughput_for_two_seconds()?,
        };
        interrupt.check()?;
        let elapsed = speed_test.latencies(LATENCY_SAMPLES, SMALL_BYTES, &interrupt)?;
        let percentile = |fraction: f64| elapsed[((elapsed.len() - 1) as f64 * fraction).round() as usize];
        let ms = |elapsed: Duration| elapsed.as_secs_f64() * 1e3;
        let percentiles = [
            ("p50", percentile(0.5)),
            ("p90", percentile(0.9)),
            ("p99", percentile(0.99)),
            ("max", percentile(1.0)),
        ];
        let result = json!({
            "ok": true,
            "peer": self.peer,
            "fabric": throughput.fabric,
            "bytes": throughput.bytes,
            "bytes_per_s": throughput.bytes_per_s as u64,
            "small_bytes": SMALL_BYTES,
            "latency_ms": percentiles.map(|(name, elapsed)| (name, ms(elapsed))).into_iter().collect::<std::collections::BTreeMap<_, _>>(),
        });
        node.output.result(&result, || {
            let percentiles = percentiles.map(|(name, elapsed)| format!("{name} {:.2} ms", ms(elapsed))).join(", ");
            format!(
                "{}/s ({:.2} Gbit/s) over {}, measured with {}\nlatency of a 4 KiB file, {LATENCY_SAMPLES} transfers: {percentiles}",
                output::bytes(throughput.bytes_per_s as u64),
                throughput.bytes_per_s * 8.0 / 1e9,
                throughput.fabric,
                output::bytes(throughput.bytes),
            )
        })
    }
}
