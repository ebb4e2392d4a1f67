//! The defaults that follow from the size of the host: threads, buffer memory and reads in flight.

use rustix::process::{Resource, getrlimit};
use rustix::thread::{CapabilitySet, capabilities};
use velo_config::{Bytes, Config};

use crate::{rdma_ports, topology};

/// These limits are enough for about 400 Gbit/s.
pub(crate) const MAX_WORKERS: usize = 32;
const MAX_VERIFIERS: usize = 64;
const MEMORY_BYTES_PER_WORKER: u64 = 64 << 20;
/// The buffers grow to at most 1/n of the host's memory.
const MEMORY_SHARE: u64 = 32;
/// Reads in flight from one peer for each worker.
pub(crate) const READS_PER_WORKER: usize = 32;
/// RDMA ports together get 1/n of the memory for their serve pools.
pub(crate) const RDMA_SERVE_SHARE: u64 = 4;
/// The rate at which one thread copies cached pieces.
const SERVE_THREAD_BYTES_PER_S: u64 = 12_500_000_000;

/// Returns the size of a port's serve pool. It lasts 2.5 ms at the port's rate: one peer gets half of it, and holds a
/// buffer for about a millisecond.
pub(crate) fn port_serve_bytes(rate_bytes_per_s: Option<u64>) -> u64 {
    (rate_bytes_per_s.unwrap_or(0) / 400).clamp(64 << 20, 256 << 20)
}

/// Returns the number of threads that fill a port's serve pool, if the port has this many cores for itself.
pub(crate) fn port_serve_threads(rate_bytes_per_s: Option<u64>, cores: usize) -> usize {
    (rate_bytes_per_s.unwrap_or(0).div_ceil(SERVE_THREAD_BYTES_PER_S) as usize).max(2).min(cores / 2).max(1)
}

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

/// Raises the default of `dataplane.memory` on a host with many workers or with RDMA ports.
pub(crate) fn raise_memory(config: &mut Config) {
    let ports = rdma_ports::enabled_devices(&config.fabric.rdma);
    // RDMA locks the buffers, and would fail under a limit that was chosen for the default.
    let may_lock = getrlimit(Resource::Memlock).current.is_none()
        || capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::IPC_LOCK));
    if !ports.is_empty() && !may_lock {
        return;
    }
    let fastest = ports.iter().filter_map(|port| port.rate_bytes_per_s()).max();
    let rdma_bytes = RDMA_SERVE_SHARE * ports.len() as u64 * port_serve_bytes(fastest);
    let cores = topology::usable_core_count(&topology::cores());
    let host = rustix::system::sysinfo();
    config.dataplane.memory =
        Bytes(memory_bytes(config, cores, rdma_bytes, host.totalram * u64::from(host.mem_unit)));
}

fn memory_bytes(config: &Config, cores: usize, rdma_bytes: u64, host_bytes: u64) -> u64 {
    let configured = config.dataplane.memory.0;
    if config.explicit_keys.contains_key("dataplane.memory") {
        return configured;
    }
    let workers = config.dataplane.workers.fixed().unwrap_or(workers(cores));
    (workers as u64 * MEMORY_BYTES_PER_WORKER).max(rdma_bytes).min(host_bytes / MEMORY_SHARE).max(configured)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_grows_with_the_host_unless_it_is_set() {
        let mut config = Config::default();
        let hosts = [(2, 4), (32, 256), (64, 256), (384, 2048), (384, 32)];
        let mib = |config: &Config| hosts.map(|(cores, gib)| memory_bytes(config, cores, 0, gib << 30) >> 20);
        assert_eq!(mib(&config), [512, 512, 1024, 2048, 1024]);
        let rail = Some(50_000_000_000);
        assert_eq!(
            (port_serve_bytes(rail), port_serve_threads(rail, 16), port_serve_threads(rail, 1)),
            (125_000_000, 4, 1)
        );
        assert_eq!(memory_bytes(&config, 128, 4_000_000_000, 2 << 40), 4_000_000_000);
        config.explicit_keys.insert("dataplane.memory".into(), velo_config::Location::Flag);
        assert_eq!(mib(&config), [512; 5]);
    }
}
