//! Registers memory with an RDMA port and builds its carrier, at startup and after the port recovers.
//!
//! The receive pool is registered with every device, because a read may use any path. Each port has its own
//! serve pool, which is created and filled on the cores of the device's NUMA node. That its pages end up on
//! that node has not been tested on hardware. The total of locked memory is computed before any registration,
//! so that an error can name the `RLIMIT_MEMLOCK` needed.

use std::sync::Arc;

use velo_fabric::pool::{BUFFER_BYTES, Pool};
use velo_fabric::rdma::device::{Device, DevicePort, Plugin, Purpose, Queue, is_active, locked_bytes};
use velo_fabric::rdma::{Rdma, RdmaOptions, limits};
use velo_fabric::source::ThreadedSource;

use crate::carrier::{PortCarrier, PortInfo};
use crate::engine::fatal::AbortingServe;
use crate::fabrics::{OpenDevice, open_device};
use crate::serve::StoreServe;
use crate::topology::{self, Core};

/// Settings and resources common to all RDMA ports.
pub(crate) struct RdmaSetup {
    pub(crate) serve: Arc<StoreServe>,
    pub(crate) receive_pool: Pool,
    /// Size of each port's serve pool, and the number of threads that fill it.
    pub(crate) serve_pool_bytes: u64,
    pub(crate) serve_threads: usize,
    pub(crate) cores: Vec<Core>,
    pub(crate) options: RdmaOptions,
    pub(crate) port_count: usize,
    /// The node's limit on non-TCP paths.
    pub(crate) max_paths: usize,
}

/// A port that is ready for use.
pub(super) struct RegisteredPort {
    pub(super) carrier: PortCarrier,
    pub(super) plugin: Plugin,
    pub(super) device: Device,
    pub(super) queue: Arc<Queue>,
    pub(super) max_pairs: usize,
}

impl RdmaSetup {
    pub(super) fn register(&self, port: OpenDevice) -> anyhow::Result<RegisteredPort> {
        let max_pairs = self.max_paths.min(limits::PATHS);
        let pools_bytes = (self.receive_pool.capacity() * BUFFER_BYTES) as u64 + self.serve_pool_bytes;
        topology::on_numa_node(port.numa, &self.cores, || {
            let OpenDevice { plugin, device, description, .. } = port;
            device.set_planned_lock_bytes(locked_bytes(self.port_count, pools_bytes, max_pairs));
            let serve_pool = Pool::new(self.serve_pool_bytes)?;
            let receive_region = device.register(&self.receive_pool, Purpose::ReadTarget)?;
            let serve_region = device.register(&serve_pool, Purpose::Leased)?;
            let max_pairs = device.pairs_max().min(max_pairs);
            let completions = device.create_completion_queue(max_pairs)?;
            let queue = completions.queue().clone();
            let serve = Arc::new(AbortingServe(self.serve.clone()));
            let source = ThreadedSource::copying_to_pool(serve, serve_pool, self.serve_threads)?;
            let carrier = Box::new(Rdma::new(completions, Box::new(source), self.options)?);
            let info = PortInfo {
                name: format!("{}:{}", device.port().device, device.port().number),
                rate_bytes_per_s: device.rate_bytes_per_s(),
                registered_bytes: receive_region.bytes + serve_region.bytes,
                registered_us: (receive_region.duration + serve_region.duration).as_micros() as u64,
            };
            let description = format!(
                "rdma {description}, {} MiB registered{} in {} ms",
                info.registered_bytes >> 20,
                if receive_region.on_demand { " on demand" } else { "" },
                info.registered_us / 1_000
            );
            let carrier = PortCarrier { carrier, description, info };
            Ok(RegisteredPort { carrier, plugin, device, queue, max_pairs })
        })
    }

    /// Opens and registers a failed port again. Returns `None` if it is still down. May block.
    pub(super) fn reopen(
        &self,
        plugin: Plugin,
        device_port: &DevicePort,
    ) -> Option<anyhow::Result<RegisteredPort>> {
        is_active(device_port)
            .then(|| self.register(open_device(plugin, device_port).map_err(anyhow::Error::msg)?))
    }
}
