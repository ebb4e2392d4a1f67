//! Opens an RDMA port, registers memory with it and builds its carrier, at startup and after the port recovers.
//!
//! The receive pool is registered with every device, because a read may use any path. Each port has its own
//! serve pool, which is created and filled on the cores of the device's NUMA node. That its pages end up on
//! that node has not been tested on hardware. The total of locked memory is computed before any registration,
//! so that an error can name the `RLIMIT_MEMLOCK` needed.

use std::sync::Arc;

use velo_fabric::pool::{BUFFER_BYTES, Pool};
use velo_fabric::rdma::device::{Device, DevicePort, FileRegions, Plugin, PortOptions, Purpose, Queue};
use velo_fabric::rdma::verbs::LeaseMode;
use velo_fabric::rdma::{Rdma, RdmaOptions, limits};
use velo_fabric::source::ThreadedSource;

use crate::carrier::{PortCarrier, PortInfo};
use crate::fatal::AbortingServe;
use crate::serve::StoreServe;
use crate::sizing;
use crate::topology::{self, Core};

/// Settings and resources common to all RDMA ports.
pub(crate) struct RdmaSetup {
    pub(crate) serve: Arc<StoreServe>,
    pub(crate) receive_pool: Pool,
    pub(crate) plugin: Plugin,
    pub(crate) port_options: PortOptions,
    /// Maximum size of each port's serve pool.
    pub(crate) max_serve_bytes: u64,
    pub(crate) cores: Vec<Core>,
    pub(crate) options: RdmaOptions,
    pub(crate) port_count: usize,
    /// The node's limit on non-TCP paths.
    pub(crate) max_paths: usize,
}

/// A port that is ready for use.
pub(super) struct RegisteredPort {
    pub(super) carrier: PortCarrier,
    pub(super) device: Device,
    pub(super) queue: Arc<Queue>,
    pub(super) files: FileRegions,
    pub(super) max_pairs: usize,
}

impl RdmaSetup {
    /// Opens a port and prepares it for use. Returns `None` if its link is down. May block.
    pub(super) fn open(&self, port: &DevicePort) -> Option<anyhow::Result<RegisteredPort>> {
        self.plugin
            .is_active(port)
            .then(|| self.register(Device::open(&self.plugin, port, self.port_options)?))
    }

    fn register(&self, device: Device) -> anyhow::Result<RegisteredPort> {
        let max_pairs = (self.max_paths.min(limits::PATHS)).min(device.pairs_max());
        let rate = device.rate_bytes_per_s();
        let serve_bytes = sizing::port_serve_bytes(rate).min(self.max_serve_bytes);
        let serve_threads =
            sizing::port_serve_threads(rate, topology::usable_core_count(&self.cores) / self.port_count);
        let receive_bytes = (self.receive_pool.capacity() * BUFFER_BYTES) as u64;
        // Other ports may be faster than this one.
        let port_bytes = device.locked_bytes(receive_bytes, self.max_serve_bytes, max_pairs);
        device.set_planned_lock_bytes(self.port_count as u64 * port_bytes);
        topology::on_numa_node(device.port().numa_node(), &self.cores, || {
            let serve_pool = Pool::new(serve_bytes)?;
            let receive_region = device.register(&self.receive_pool, Purpose::ReadTarget)?;
            let serve_region = device.register(&serve_pool, Purpose::Leased)?;
            let completions = device.create_completion_queue(max_pairs)?;
            let queue = completions.queue().clone();
            let serve = Arc::new(AbortingServe(self.serve.clone()));
            let files = FileRegions::new(device.clone())?;
            let source = ThreadedSource::sending(serve, serve_pool, serve_threads, &files.sendable())?;
            let carrier = Box::new(Rdma::new(completions, Box::new(source), self.options)?);
            let info = PortInfo {
                name: device.port().label(),
                rate_bytes_per_s: rate,
                failure: None,
                registered_bytes: receive_region.bytes + serve_region.bytes,
                registered_us: (receive_region.duration + serve_region.duration).as_micros() as u64,
            };
            let description = format!(
                "rdma {}, {} MiB registered{} in {} ms",
                self.describe(&device),
                info.registered_bytes >> 20,
                if receive_region.on_demand { " on demand" } else { "" },
                info.registered_us / 1_000
            );
            let carrier = PortCarrier { carrier, description, info };
            Ok(RegisteredPort { carrier, device, queue, files, max_pairs })
        })
    }

    fn describe(&self, device: &Device) -> String {
        let address = device.addresses().first().map(|address| address.ip).filter(|ip| !ip.is_unspecified());
        let location = address.map_or_else(String::new, |ip| format!(" at {ip}"));
        let rate = match device.rate_bytes_per_s() {
            Some(rate) => format!("{:.1} Gbit/s", rate as f64 * 8.0 / 1e9),
            None => "rate not known".to_owned(),
        };
        let access = match (self.plugin.provider(), device.lease_mode()) {
            ("", LeaseMode::Windows) => "lends by memory windows".to_owned(),
            ("", LeaseMode::WholePool) => "lends whole slabs".to_owned(),
            (provider, _) => format!("libfabric provider {provider}"),
        };
        format!("{}{location}, {rate}, {access}", device.port())
    }
}
