//! Checks the host's resources: memory, cores, socket buffers and disks.

use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use velo_config::{Fabric, Poll};
use velo_context::node::Node;
use velo_context::output;

use super::{Finding, Verdict};
use crate::settings::Settings;

/// UDP buffer size that velod requests. It logs a warning if it gets less.
const SOCKET_BUFFER_BYTES: u64 = 16 << 20;
const HUGE_PAGE_BYTES: u64 = 2 << 20;

pub(super) fn check(node: &Node) -> Vec<Finding> {
    let velod = node.velod().ok().map(|velod| velod.pid());
    let mut findings = vec![
        check_huge_pages(node),
        check_locked_memory(node, velod),
        check_open_file_limit(velod),
        check_socket_buffers(),
    ];
    findings.extend(check_cores(node));
    findings.extend(check_data_disk(node.data_dir()));
    let running = Settings::of(node);
    findings.extend(running.store_dirs().iter().map(|dir| check_content_disk(dir)));
    findings.extend(check_rate_limits(&running));
    let fix = "`velo config` shows the settings in effect";
    findings.extend(running.warning().map(|warning| Finding::new(Verdict::Hint, "settings", warning, fix)));
    findings.extend(check_store_file_system(&node.paths().store_dir()));
    findings
}

/// Reports configured rate limits, which are easily mistaken for a slow network.
fn check_rate_limits(settings: &Settings) -> Option<Finding> {
    let limits = settings.effective.iter().filter(|setting| setting.key.starts_with("net.limits."));
    let rates = limits
        .filter_map(|setting| Some((&setting.key, setting.value.as_str().filter(|rate| *rate != "0")?)));
    let set: Vec<String> = rates.map(|(key, rate)| format!("`{key}` is {rate}")).collect();
    let fix = "if transfers are too slow, raise the limit in the configuration file";
    (!set.is_empty()).then(|| Finding::new(Verdict::Hint, "rate limits", set.join(", "), fix))
}

fn read_number(path: &str) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

fn check_huge_pages(node: &Node) -> Finding {
    const SUBJECT: &str = "huge pages";
    let required = node.config.dataplane.memory.0.div_ceil(HUGE_PAGE_BYTES);
    let folder = "/sys/kernel/mm/hugepages/hugepages-2048kB";
    let reserved = |pages| {
        format!("{} of 2 MiB {} reserved", output::count(pages, "page"), output::agree(pages, "is", "are"))
    };
    match read_number(&format!("{folder}/nr_hugepages")) {
        None => Finding::good(SUBJECT, "this kernel has no huge pages of 2 MiB: buffers use ordinary pages"),
        Some(pages) if pages >= required => Finding::good(SUBJECT, reserved(pages)),
        Some(pages) => Finding::new(
            Verdict::Hint,
            SUBJECT,
            format!("{}; {required} would hold all buffers (`dataplane.memory`)", reserved(pages)),
            format!("run `sysctl -w vm.nr_hugepages={}` and restart velod", required + pages / 2),
        ),
    }
}

/// Returns a soft resource limit of velod, or of this process if velod's is unavailable. `Some(None)` means
/// unlimited.
fn soft_limit(velod: Option<u32>, name: &str) -> Option<Option<u64>> {
    let read_limits = |process: String| fs::read_to_string(format!("/proc/{process}/limits")).ok();
    let text =
        velod.and_then(|pid| read_limits(pid.to_string())).or_else(|| read_limits("self".to_owned()))?;
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next().map(|soft| soft.parse().ok())
}

fn check_locked_memory(node: &Node, velod: Option<u32>) -> Finding {
    const SUBJECT: &str = "locked memory";
    let fabric = &node.config.fabric;
    // RDMA reports its exact need when it registers memory.
    let locks_buffers = !fabric.xdp.interface.is_empty();
    let required_bytes = node.config.dataplane.memory.0 * 2;
    match soft_limit(velod, "Max locked memory") {
        Some(Some(bytes)) if locks_buffers && bytes < required_bytes => Finding::new(
            Verdict::Error,
            SUBJECT,
            format!(
                "velod may lock {}, but its AF_XDP buffers need about {}",
                output::bytes(bytes),
                output::bytes(required_bytes)
            ),
            "set LimitMEMLOCK=infinity in the service, or run `ulimit -l unlimited` before `velo up`",
        ),
        Some(Some(bytes)) => Finding::good(SUBJECT, format!("velod may lock {}", output::bytes(bytes))),
        _ => Finding::good(SUBJECT, "no limit"),
    }
}

fn check_open_file_limit(velod: Option<u32>) -> Finding {
    const SUBJECT: &str = "open files";
    match soft_limit(velod, "Max open files") {
        Some(Some(count)) if count < 4096 => Finding::new(
            Verdict::Warning,
            SUBJECT,
            format!("the limit is {count}, which is too low for many connections and files"),
            "set LimitNOFILE=524288 in the service, or run `ulimit -n 65536` before `velo up`",
        ),
        Some(Some(count)) => Finding::good(SUBJECT, format!("the limit is {count}")),
        _ => Finding::good(SUBJECT, "no limit"),
    }
}

fn check_socket_buffers() -> Finding {
    const SUBJECT: &str = "socket buffers";
    match read_number("/proc/sys/net/core/rmem_max") {
        Some(bytes) if bytes < SOCKET_BUFFER_BYTES => Finding::new(
            Verdict::Hint,
            SUBJECT,
            format!(
                "a socket can buffer only {}: packets are lost while a worker is busy",
                output::bytes(bytes)
            ),
            format!(
                "run `sysctl -w net.core.rmem_max={SOCKET_BUFFER_BYTES} net.core.wmem_max={SOCKET_BUFFER_BYTES}`"
            ),
        ),
        Some(bytes) => Finding::good(SUBJECT, format!("a socket can buffer {}", output::bytes(bytes))),
        None => Finding::good(SUBJECT, "the limit is unknown"),
    }
}

fn check_cores(node: &Node) -> Vec<Finding> {
    let count = std::thread::available_parallelism().map_or(1, usize::from);
    let mut findings = vec![match count {
        1 => Finding::new(
            Verdict::Warning,
            "cores",
            "velod has only one core, so it cannot receive, verify and write at the same time",
            "give velod at least two cores",
        ),
        _ => Finding::good("cores", format!("velod can use {count}")),
    }];
    let isolated = fs::read_to_string("/sys/devices/system/cpu/isolated").unwrap_or_default();
    if node.config.dataplane.poll == Poll::Busy && isolated.trim().is_empty() {
        findings.push(Finding::new(
            Verdict::Warning,
            "polling",
            "`dataplane.poll` is \"busy\", but no core is isolated: workers slow down all other processes",
            "isolate cores (kernel option isolcpus), or set the key to \"adaptive\"",
        ));
    }
    if let Ok(governor) = fs::read_to_string("/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor") {
        findings.push(match governor.trim() {
            "performance" => Finding::good("frequency", "the governor is `performance`"),
            other => Finding::new(
                Verdict::Hint,
                "frequency",
                format!("the governor is `{other}`, so the CPU is slow at the beginning of a transfer"),
                "run `cpupower frequency-set -g performance`",
            ),
        });
    }
    if let Some(pages) = node
        .config
        .fabrics_with_device()
        .find(|fabric| *fabric == Fabric::Dpdk)
        .and(read_number("/proc/sys/vm/nr_hugepages"))
        && pages == 0
    {
        findings.push(Finding::new(
            Verdict::Error,
            "dpdk",
            "DPDK needs huge pages, and none are reserved",
            "run `sysctl -w vm.nr_hugepages=512`",
        ));
    }
    findings
}

/// Checks a directory of `store.dirs`. A full disk is not a problem, because it may hold evictable content. A
/// running node reports disk failures itself.
fn check_content_disk(dir: &Path) -> Finding {
    match rustix::fs::statvfs(dir) {
        Ok(stat) => {
            let free = stat.f_bavail * stat.f_frsize;
            let total = stat.f_blocks * stat.f_frsize;
            let message =
                format!("{}: {} of {} are free", dir.display(), output::bytes(free), output::bytes(total));
            if stat.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY) {
                let message = format!("{} is read-only", dir.display());
                return Finding::new(
                    Verdict::Error,
                    "disk",
                    message,
                    "mount it with write access, or remove it from `store.dirs`",
                );
            }
            Finding::good("disk", message)
        }
        Err(error) => {
            let message = format!("{}: {}", dir.display(), std::io::Error::from(error));
            Finding::new(
                Verdict::Error,
                "disk",
                message,
                "mount the disk or create the directory, or remove it from `store.dirs`",
            )
        }
    }
}

fn check_data_disk(data_dir: &Path) -> Vec<Finding> {
    let mut findings = Vec::new();
    match rustix::fs::statvfs(data_dir) {
        Ok(stat) => {
            let free = stat.f_bavail * stat.f_frsize;
            let total = stat.f_blocks * stat.f_frsize;
            let message = format!("{} of {} are free", output::bytes(free), output::bytes(total));
            let remedy = "free disk space, or set `store.capacity` so that Velo evicts old content in time";
            findings.push(match free {
                ..0x400_0000 => Finding::new(Verdict::Error, "disk", message, remedy),
                _ if free < total / 20 => Finding::new(Verdict::Warning, "disk", message, remedy),
                _ => Finding::good("disk", message),
            });
            // File systems that allocate inodes dynamically report 0.
            if stat.f_files > 0 && stat.f_favail < 10_000 {
                let message = format!("only {} can be created", output::count(stat.f_favail, "more file"));
                findings.push(Finding::new(
                    Verdict::Warning,
                    "inodes",
                    message,
                    "delete small files, or use a file system without this limit",
                ));
            }
        }
        Err(error) => {
            let message = format!("{}: {error}", data_dir.display());
            findings.push(Finding::new(
                Verdict::Error,
                "disk",
                message,
                "create or join a cluster, or set another `node.data_dir`",
            ));
            return findings;
        }
    }
    match supports_reflinks(data_dir) {
        Ok(true) => findings.push(Finding::good(
            "reflinks",
            "`velo get` shares the blocks of the store instead of copying them",
        )),
        Ok(false) => findings.push(Finding::new(
            Verdict::Hint,
            "reflinks",
            "the file system does not support them: a file that `velo get` writes is the node's only copy, \
             or takes its space a second time in the store",
            "use XFS or Btrfs for both the data directory and the destinations, so that they share blocks",
        )),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
        Err(error) => {
            let message = format!("cannot create a file in {}: {error}", data_dir.display());
            let fix = velo_files::disk::remedy(&error).strip_prefix(": ");
            findings.push(Finding::new(
                Verdict::Error,
                "disk",
                message,
                fix.unwrap_or("give the user of the node write permission"),
            ));
        }
    }
    findings
}

fn check_store_file_system(store: &Path) -> Option<Finding> {
    let message =
        format!("{} is on FUSE or a network file system, which can damage its databases", store.display());
    let fix = "put `node.data_dir` on a local file system";
    velo_files::disk::is_shared(store)
        .ok()?
        .then(|| Finding::new(Verdict::Warning, "file system", message, fix))
}

/// Whether a file can share the blocks of another.
fn supports_reflinks(folder: &Path) -> std::io::Result<bool> {
    let original = tempfile::tempfile_in(folder)?;
    rustix::fs::ftruncate(&original, 4096)?;
    let clone = tempfile::Builder::new().prefix(".doctor-").tempfile_in(folder)?;
    Ok(rustix::fs::ioctl_ficlone(clone.as_file(), &original).is_ok())
}

/// Returns the link speed of the interface that routes to `address`, if the kernel knows it.
pub(super) fn line_rate_gbit(address: SocketAddr) -> Option<f64> {
    let socket = std::net::UdpSocket::bind(if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect(address).ok()?;
    let local_ip = socket.local_addr().ok()?.ip();
    let interface = interface_of(local_ip)?;
    let mbit = read_number(&format!("/sys/class/net/{interface}/speed"))?;
    Some(mbit as f64 / 1000.0)
}

/// Finds the interface of a local address by longest-prefix match in the routing table.
fn interface_of(local_ip: IpAddr) -> Option<String> {
    let IpAddr::V4(local_ip) = local_ip else { return None };
    let routes = fs::read_to_string("/proc/net/route").ok()?;
    let hex = |text: &str| u32::from_str_radix(text, 16).ok().map(u32::swap_bytes);
    let matching_routes = routes.lines().skip(1).filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let network = hex(fields.get(1)?)?;
        let mask = hex(fields.get(7)?)?;
        (u32::from(local_ip) & mask == network).then(|| (mask, fields[0].to_owned()))
    });
    matching_routes.max_by_key(|(mask, _)| *mask).map(|(_, interface)| interface)
}
