//! The defaults that follow from the size of the host: threads, buffer memory and reads in flight.

use rustix::process::{Resource, getrlimit};
use velo_config::{Bytes, Config};

use crate::topology;

/// These limits are enough for about 400 Gbit/s.
pub(crate) const MAX_WORKERS: usize = 32;
const MAX_VERIFIERS: usize = 64;
const MEMORY_BYTES_PER_WORKER: u64 = 64 << 20;
/// The buffers grow to at most 1/n of the host's memory.
const MEMORY_SHARE: u64 = 32;
/// Reads in flight from one peer for each worker.
pub(crate) const READS_PER_WORKER: usize = 32;

/// Returns the default number of workers of one fabric.
pub(crate) fn workers(cores: usize) -> usize {
    (cores / 4).clamp(1, MAX_WORKERS)
}

/// Returns the default number of verifiers. Only as many run as the load needs.
pub(crate) fn verifiers(cores: usize) -> usize {
    cores.clamp(1, MAX_VERIFIERS)
}

/// Returns the number of threads that open and commit blobs.
pub(crate) fn store_threads(cores: usize) -> usize {
    cores.clamp(2, 4).max(workers(cores))
}

/// Returns whether idle workers can spin without taking cores from other threads.
pub(crate) fn can_spin(cores: usize, workers: usize) -> bool {
    cores >= workers + (workers + 2).min(18)
}

/// Raises the default of `dataplane.memory` on a host with many workers.
pub(crate) fn raise_memory(config: &mut Config) {
    // RDMA locks the buffers, and would fail under a limit that was chosen for the default.
    let has_rdma =
        std::fs::read_dir("/sys/class/infiniband").is_ok_and(|mut devices| devices.next().is_some());
    if has_rdma && getrlimit(Resource::Memlock).current.is_some() {
        return;
    }
    let (cores, host) = (topology::usable_core_count(&topology::cores()), rustix::system::sysinfo());
    config.dataplane.memory = Bytes(memory_bytes(config, cores, host.totalram * u64::from(host.mem_unit)));
}

fn memory_bytes(config: &Config, cores: usize, host_bytes: u64) -> u64 {
    let configured = config.dataplane.memory.0;
    if config.explicit_keys.contains("dataplane.memory") {
        return configured;
    }
    let workers = config.dataplane.workers.fixed().unwrap_or(workers(cores));
    (workers as u64 * MEMORY_BYTES_PER_WORKER).min(host_bytes / MEMORY_SHARE).max(configured)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_grows_with_the_host_unless_it_is_set() {
        let mut config = Config::default();
        let hosts = [(2, 4), (32, 256), (64, 256), (384, 2048), (384, 32)];
        let mib = |config: &Config| hosts.map(|(cores, gib)| memory_bytes(config, cores, gib << 30) >> 20);
        assert_eq!(mib(&config), [512, 512, 1024, 2048, 1024]);
        config.explicit_keys.insert("dataplane.memory".into());
        assert_eq!(mib(&config), [512; 5]);
    }
}
