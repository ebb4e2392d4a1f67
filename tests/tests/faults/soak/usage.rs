//! Resource usage of the nodes, and its allowed growth over the baseline.

use std::fmt::Write as _;
use std::time::{Duration, Instant};
use std::{fs, thread};

use velo_tests::TIMEOUT;

use super::world::{BUFFER_BYTES, NODES, World};

/// Idle threads of tokio end after 10 s.
const IDLE_TIME: Duration = Duration::from_secs(11);
/// The time that the nodes get to return to the baseline.
const SETTLING: Duration = Duration::from_secs(2 * TIMEOUT.as_secs());
const SAMPLE_EVERY: Duration = Duration::from_millis(250);

/// The allowed growth of anonymous memory in KiB. The allocator keeps up to 3 MiB of free memory in each
/// arena. velo-control also keeps an hour of samples for its live page, and the directory keeps entries for
/// 95 minutes.
const HEAP_KIB: u64 = 8 << 10;
/// The allowed growth of disk usage in KiB. The files of LMDB and the directories of ext4 keep their largest
/// size. The metadata database also keeps the history of names and the records of removed policies.
const DISK_KIB: u64 = 2 << 10;

/// velo-control keeps up to this many idle connections to velod.
const POOLED_CONNECTIONS: u64 = 32;
/// A session opens TCP streams when it first needs them, and keeps them: `net.streams_per_peer` for each
/// other node.
const TCP_STREAMS: u64 = 4 * (NODES as u64 - 1);
/// The limit of velo-control's pool of blocking threads. Its periodic tasks keep a varying number of them
/// alive.
const BLOCKING_THREADS: u64 = 32;

/// The store opens one inotify instance for directories and one for destination files, each at its first use.
const INOTIFY_INSTANCES: u64 = 2;

/// One measured quantity.
struct Measurement {
    /// A process or a disk.
    owner: String,
    resource: &'static str,
    value: u64,
    /// The allowed excess over the baseline.
    tolerance: u64,
    /// The items that were counted.
    items: Vec<String>,
}

pub struct Usage {
    measurements: Vec<Measurement>,
    processes: Vec<i32>,
    taken: Instant,
    /// The processor time of the nodes, the test and their children.
    ticks: u64,
}

/// A number in `/proc/PID/status`, or 0 if the process has ended.
pub fn status_field(process: i32, name: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let value = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.and_then(|value| value.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

fn ticks(process: i32) -> u64 {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    let fields = stat.rsplit_once(") ").map_or("", |(_, fields)| fields).split(' ');
    // utime, stime, cutime and cstime.
    fields.skip(11).take(4).filter_map(|field| field.parse::<u64>().ok()).sum()
}

/// The sorted descriptions of the entries of `/proc/PID/DIR`.
fn entries(process: i32, dir: &str, describe: impl Fn(&std::path::Path) -> Option<String>) -> Vec<String> {
    let entries = fs::read_dir(format!("/proc/{process}/{dir}")).into_iter().flatten().flatten();
    let mut items: Vec<_> = entries.filter_map(|entry| describe(&entry.path())).collect();
    items.sort();
    items
}

fn descriptors(process: i32) -> Vec<String> {
    entries(process, "fd", |path| Some(fs::read_link(path).ok()?.display().to_string()))
}

fn threads(process: i32) -> Vec<String> {
    entries(process, "task", |path| Some(fs::read_to_string(path.join("comm")).ok()?.trim().to_owned()))
}

/// The number of sockets of a process that have a matching row in `/proc/PID/net/TABLE`.
fn sockets(process: i32, table: &str, inode_column: usize, matches: impl Fn(&[&str]) -> bool) -> u64 {
    let table = fs::read_to_string(format!("/proc/{process}/net/{table}")).unwrap_or_default();
    let own = descriptors(process);
    let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let is_own =
        |row: &[&str]| row.get(inode_column).is_some_and(|inode| own.contains(&format!("socket:[{inode}]")));
    rows.filter(|row| is_own(row) && matches(row)).count() as u64
}

fn unix_sockets(process: i32) -> u64 {
    sockets(process, "unix", 6, |_| true)
}

fn established_tcp_sockets(process: i32) -> u64 {
    sockets(process, "tcp", 9, |row| row[3] == "01")
}

impl Usage {
    fn now(world: &World) -> Self {
        let mut figures = Vec::new();
        let mut processes = Vec::new();
        for node_index in 0..NODES {
            let mut add = |owner: &str, resource, value, tolerance, items| {
                figures.push(Measurement {
                    owner: format!("node {node_index} {owner}"),
                    resource,
                    value,
                    tolerance,
                    items,
                });
            };
            let [up, velod, control] = world.processes(node_index);
            let pooled = unix_sockets(control);
            let streams = established_tcp_sockets(velod);
            let inotify =
                descriptors(velod).iter().filter(|name| *name == "anon_inode:inotify").count() as u64;
            // Each pooled connection has two descriptors and one thread in velod, and one descriptor in
            // velo-control. These and the TCP connections are subtracted, so their tolerances cannot hide
            // another leak. The pages of velod's buffers become resident at their first use.
            for (name, process, counted_files, counted_threads, more_threads, more_kib) in [
                ("up", up, 0, 0, 0, 0),
                ("velod", velod, 2 * pooled + streams + inotify, pooled, 0, BUFFER_BYTES >> 10),
                ("control", control, pooled, 0, BLOCKING_THREADS, 0),
            ] {
                let files = descriptors(process);
                let threads = threads(process);
                add(name, "descriptors", (files.len() as u64).saturating_sub(counted_files), 0, files);
                add(
                    name,
                    "threads",
                    (threads.len() as u64).saturating_sub(counted_threads),
                    more_threads,
                    threads,
                );
                add(name, "KiB anonymous", status_field(process, "RssAnon"), HEAP_KIB + more_kib, Vec::new());
                if process == velod {
                    add(name, "TCP", streams, TCP_STREAMS, Vec::new());
                    add(name, "inotify", inotify, INOTIFY_INSTANCES, Vec::new());
                }
                processes.push(process);
            }
            add("control", "pooled", pooled, POOLED_CONNECTIONS, Vec::new());
            add("disk", "inodes", world.disks[node_index].used_inodes(), 0, Vec::new());
            add("disk", "KiB used", world.disks[node_index].used_bytes() >> 10, DISK_KIB, Vec::new());
        }
        let ticks = processes.iter().copied().chain([std::process::id() as i32]).map(ticks).sum();
        Self { measurements: figures, processes, taken: Instant::now(), ticks }
    }

    /// The usage of idle nodes. Each figure is the median of several samples, which excludes files that are
    /// open for a moment.
    pub fn when_idle(world: &World) -> Self {
        thread::sleep(IDLE_TIME);
        let sample = |_| {
            thread::sleep(SAMPLE_EVERY);
            Self::now(world)
        };
        let samples = [(); 5].map(sample);
        let mut usage = Self::now(world);
        for (index, figure) in usage.measurements.iter_mut().enumerate() {
            let mut values = samples.each_ref().map(|sample| sample.measurements[index].value);
            values.sort_unstable();
            figure.value = values[values.len() / 2];
        }
        usage
    }

    /// The first sample within the tolerances, or the last one after [`SETTLING`].
    pub fn returned_to(baseline: &Self, world: &World) -> Self {
        let started_at = Instant::now();
        loop {
            let usage = Self::now(world);
            if usage.excesses(baseline).is_empty() || started_at.elapsed() > SETTLING {
                return usage;
            }
            thread::sleep(SAMPLE_EVERY);
        }
    }

    /// Describes each figure that exceeds its tolerance.
    pub fn excesses(&self, baseline: &Self) -> Vec<String> {
        let mut found = Vec::new();
        if self.processes != baseline.processes {
            found.push(format!(
                "a daemon was restarted: {:?}, before {:?}",
                self.processes, baseline.processes
            ));
        }
        for (Measurement { owner, resource, value, tolerance, items }, before) in
            self.measurements.iter().zip(&baseline.measurements)
        {
            if *value > before.value + tolerance {
                let limit = format!("the baseline is {} and the tolerance {tolerance}", before.value);
                found.push(format!(
                    "{owner}: {value} {resource}; {limit}\nnow: {items:?}\nbefore: {:?}",
                    before.items
                ));
            }
        }
        found
    }

    /// One line for each process and disk, with the differences from the baseline.
    pub fn table(&self, baseline: &Self) -> String {
        let pairs: Vec<_> = self.measurements.iter().zip(&baseline.measurements).collect();
        let mut table = String::new();
        for row in pairs.chunk_by(|one, other| one.0.owner == other.0.owner) {
            let _ = write!(table, "  {:15}", row[0].0.owner);
            for (figure, before) in row {
                let difference = format!("({:+})", figure.value as i64 - before.value as i64);
                let _ = write!(table, " {:6} {difference:8} {:13}", figure.value, figure.resource);
            }
            table = table.trim_end().to_owned() + "\n";
        }
        let seconds = (self.taken - baseline.taken).as_secs_f64();
        if seconds > 0.0 {
            let busy = self.ticks.saturating_sub(baseline.ticks) as f64
                / rustix::param::clock_ticks_per_second() as f64;
            let _ = writeln!(table, "  load since the baseline: {:.0} % of one core", 100.0 * busy / seconds);
        }
        table
    }
}
