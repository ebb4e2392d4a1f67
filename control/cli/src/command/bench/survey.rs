//! `velo bench --all`: measures each fabric and each RDMA port alone, for a bug report.

use serde::Serialize;
use serde_json::json;
use velo_config::Fabric;
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_context::output;
use velo_socket::Status;

use crate::speed_test::{SpeedTest, Throughput};

/// Share of a link's rate from which it counts as the limit. Headers take some of the rest.
const FULL_LINK: f64 = 0.85;

/// One measurement.
#[derive(Default, Serialize)]
struct Row {
    fabric: &'static str,
    /// `None` for all ports together.
    port: Option<String>,
    link_bytes_per_s: Option<u64>,
    bytes_per_s: Option<u64>,
    sender_cpu_seconds_per_gb: Option<f64>,
    receiver_cpu_seconds_per_gb: Option<f64>,
    limit: Option<String>,
    error: Option<String>,
}

/// Measures and prints all rows. Fails only if none has a rate.
pub(super) fn run(
    node: &Node,
    test: &mut SpeedTest,
    size_bytes: Option<u64>,
    interrupt: &Interrupt,
) -> anyhow::Result<()> {
    let mut rows = plan(&node.velod()?.status()?);
    let mut failed_fabric = None;
    for row in &mut rows {
        // Each port of a fabric that carries nothing would only wait for the same timeout.
        if row.error.is_some() || failed_fabric == Some(row.fabric) {
            continue;
        }
        let target = row.target();
        node.output.note(format!("receiving test data from {} over {target}…", test.peer().name));
        match test
            .only(node, &target)
            .and_then(|()| test.open_paths())
            .and_then(|()| test.measure(size_bytes))
        {
            Ok(throughput) => row.record(&throughput),
            Err(error) => row.error = Some(format!("{error:#}")),
        }
        failed_fabric = (row.error.is_some() && row.port.is_none()).then_some(row.fabric);
        interrupt.check()?;
    }
    rows.retain(|row| row.bytes_per_s.is_some() || row.error.is_some());
    if rows.iter().all(|row| row.bytes_per_s.is_none()) {
        return Err(Failure::unreachable(rows.pop().and_then(|row| row.error).unwrap_or_default()));
    }
    let Status { workers, notes, .. } = node.velod()?.status()?;
    let peer = test.peer();
    let host = describe_host();
    let result = json!({
        "ok": true, "failed": rows.iter().filter(|row| row.error.is_some()).count(), "peer": peer.name, "peer_version": peer.version, "host": host, "rows": rows, "workers": workers, "notes": notes,
    });
    node.output.result(&result, || {
        let errors = rows.iter().filter_map(|row| Some(format!("{}: {}", row.target(), row.error.as_ref()?)));
        let notes = notes.iter().filter(|note| rows.iter().all(|row| row.error.as_ref() != Some(note)));
        let details = errors
            .chain(workers.iter().map(|worker| format!("worker {worker}")))
            .chain(notes.map(|note| format!("note: {note}")));
        let header = ["FABRIC", "LINK Gbit/s", "RATE Gbit/s", "SENDER s/GB", "RECEIVER s/GB", "LIMIT"];
        let table = output::table(&header, &[1, 2, 3, 4], &rows.iter().map(Row::cells).collect::<Vec<_>>());
        let details = details.collect::<Vec<_>>().join("\n");
        format!(
            "receiver: {host}\nsender: velo {} ({})\n\n{}\n\n{details}",
            peer.version,
            peer.name,
            table.trim_end()
        )
    })
}

/// Returns a row for each fabric that the node has or should have, and for each port if a fabric has several.
fn plan(status: &Status) -> Vec<Row> {
    let mut rows = Vec::new();
    for fabric in Fabric::ALL.map(Fabric::name) {
        let error = status.off_note(fabric).cloned();
        let counter = format!("fabric_received_bytes_total{{fabric=\"{fabric}\"}}");
        if error.is_none() && status.counters.iter().all(|(name, _)| *name != counter) {
            continue;
        }
        let rates = port_gauges(status, fabric, "rate_bytes_per_second");
        let port_row = |(port, usable): (&str, u64)| Row {
            fabric,
            port: Some(port.to_owned()),
            link_bytes_per_s: rates
                .iter()
                .find(|(other, _)| *other == port && usable == 1)
                .map(|(_, rate)| *rate),
            error: (usable == 0).then(|| "the port is unusable: its worker gives the reason".to_owned()),
            ..Row::default()
        };
        let ports: Vec<_> = port_gauges(status, fabric, "usable").into_iter().map(port_row).collect();
        let link_bytes_per_s =
            ports.iter().filter_map(|port| port.link_bytes_per_s).reduce(|sum, rate| sum + rate);
        let has_several = ports.len() > 1 && error.is_none();
        rows.push(Row { fabric, link_bytes_per_s, error, ..Row::default() });
        rows.extend(ports.into_iter().filter(|_| has_several));
    }
    rows
}

/// Returns the value of a gauge for each port of a fabric.
fn port_gauges<'a>(status: &'a Status, fabric: &str, gauge: &str) -> Vec<(&'a str, u64)> {
    let prefix = format!("fabric_port_{gauge}{{fabric=\"{fabric}\",port=\"");
    let sample =
        |(name, value): &'a (String, u64)| Some((name.strip_prefix(&prefix)?.strip_suffix("\"}")?, *value));
    status.gauges.iter().filter_map(sample).collect()
}

impl Row {
    fn target(&self) -> String {
        self.port.as_ref().map_or_else(|| self.fabric.to_owned(), |port| format!("{}/{port}", self.fabric))
    }

    fn record(&mut self, throughput: &Throughput) {
        self.bytes_per_s = Some(throughput.bytes_per_s as u64);
        self.sender_cpu_seconds_per_gb = throughput.sender.as_ref().map(|sender| sender.cpu_seconds_per_gb);
        self.receiver_cpu_seconds_per_gb = Some(throughput.receiver.cpu_seconds_per_gb);
        let is_full =
            self.link_bytes_per_s.is_some_and(|link| throughput.bytes_per_s >= FULL_LINK * link as f64);
        self.limit = Some(match throughput.limit() {
            _ if is_full => "link".to_owned(),
            (Some(side), resource) => format!("{resource} on the {side}"),
            (None, resource) => resource.to_owned(),
        });
    }

    fn cells(&self) -> Vec<String> {
        let gigabits = |rate: Option<u64>| rate.map(|rate| rate as f64 * 8e-9);
        let numbers = [
            gigabits(self.link_bytes_per_s),
            gigabits(self.bytes_per_s),
            self.sender_cpu_seconds_per_gb,
            self.receiver_cpu_seconds_per_gb,
        ];
        let numbers =
            numbers.map(|number| number.map_or_else(|| "-".to_owned(), |number| format!("{number:.2}")));
        let limit = self.limit.clone().unwrap_or_else(|| "failed".to_owned());
        [self.target()].into_iter().chain(numbers).chain([limit]).collect()
    }
}

fn describe_host() -> String {
    let system = rustix::system::uname();
    let processors = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = processors
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(": "))
        .map(|(_, model)| model);
    format!(
        "velo {}, Linux {}, {}, {}",
        env!("CARGO_PKG_VERSION"),
        system.release().to_string_lossy(),
        model.unwrap_or(std::env::consts::ARCH),
        output::count(std::thread::available_parallelism().map_or(1, usize::from) as u64, "core"),
    )
}
