//! This node's RDMA ports: their queue pair budgets, their failure and their recovery.
//!
//! When a port goes down or its device is removed, both the engine and the worker drop their handles, because
//! the removal may wait for that. After a backoff, a task polls the kernel's port state, reopens the port,
//! and registers memory again. The worker then gets a new carrier and keeps its counters. A port that is down
//! when velod starts is not used until the next start.

use std::collections::VecDeque;
use std::sync::Arc;
use std::{fmt, io};

use velo_fabric::rdma::device::{Device, DevicePort, Plugin, Queue};
use velo_object::NodeId;

use super::backoff::{is_stable, retry_at};
use super::queue_pairs::{self, PairOperation, PairResult, PairSlot, PendingPair};
use super::rdma_setup::{RdmaSetup, RegisteredPort};
use crate::carrier::PortCarrier;
use crate::engine::task_queue::TaskQueue;
use crate::fabrics::OpenDevice;
use crate::metrics::Metrics;
use crate::session::paths::MAX_PATHS_PER_OFFER;

/// Polling interval for a port that is down.
const POLL_INTERVAL_US: u64 = 2_000_000;

pub(crate) struct RdmaFabric {
    /// Position in the order of preference. Lower is better.
    pub(super) rank: u8,
    ports: Vec<Port>,
    setup: Arc<RdmaSetup>,
    tasks: Arc<TaskQueue<DeviceTask>>,
}

struct Port {
    worker: usize,
    device_port: DevicePort,
    plugin: Plugin,
    /// `None` after a failure.
    handles: Option<(Device, Arc<Queue>)>,
    /// Number of queue pairs that exist or are reserved.
    pair_count: usize,
    max_pairs: usize,
    failures: u32,
    opened_at: u64,
    reopen_at: Option<u64>,
}

impl Port {
    fn back_off(&mut self, now: u64) {
        self.failures = self.failures.saturating_add(1);
        self.reopen_at = Some(retry_at(now, self.failures));
    }
}

/// A device operation that may block.
enum DeviceTask {
    Pairs {
        node: NodeId,
        session: u64,
        operation: PairOperation,
    },
    Destroy(Vec<PendingPair>),
    /// Drop the handles, which closes the device if they are the last ones.
    Close(Device, Arc<Queue>),
    Reopen {
        port: usize,
        plugin: Plugin,
        device_port: DevicePort,
    },
}

/// The result of a device task. It is opaque outside the transport.
pub(crate) struct DeviceResult(pub(super) DeviceEvent);

pub(super) enum DeviceEvent {
    Pairs(PairResult),
    /// `result` is `None` if the port is still down.
    Reopened {
        port: usize,
        result: Option<anyhow::Result<RegisteredPort>>,
    },
}

impl fmt::Debug for DeviceResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeviceResult").finish_non_exhaustive()
    }
}

impl DeviceTask {
    fn run(self, setup: &RdmaSetup) -> Option<DeviceEvent> {
        match self {
            Self::Pairs { node, session, operation } => {
                Some(DeviceEvent::Pairs(queue_pairs::run(node, session, operation)))
            }
            Self::Reopen { port, plugin, device_port } => {
                Some(DeviceEvent::Reopened { port, result: setup.reopen(plugin, &device_port) })
            }
            Self::Destroy(pairs) => {
                drop(pairs);
                None
            }
            Self::Close(device, queue) => {
                drop((queue, device));
                None
            }
        }
    }
}

impl RdmaFabric {
    pub(crate) fn new(rank: u8, setup: RdmaSetup) -> Self {
        Self { rank, ports: Vec::new(), setup: Arc::new(setup), tasks: TaskQueue::new(VecDeque::pop_front) }
    }

    /// Registers a port at startup, and returns the carrier for its worker.
    pub(crate) fn add_port(&mut self, worker: usize, device: OpenDevice) -> anyhow::Result<PortCarrier> {
        let RegisteredPort { carrier, plugin, device, queue, max_pairs } = self.setup.register(device)?;
        self.ports.push(Port {
            worker,
            device_port: device.port().clone(),
            plugin,
            handles: Some((device, queue)),
            pair_count: 0,
            max_pairs,
            failures: 0,
            opened_at: 0,
            reopen_at: None,
        });
        Ok(carrier)
    }

    pub(crate) fn has_ports(&self) -> bool {
        !self.ports.is_empty()
    }

    /// Starts the task threads. `send` delivers a result, and returns false if the engine has stopped.
    pub(crate) fn start_tasks(
        &self,
        threads: usize,
        send: impl Fn(DeviceResult) -> bool + Clone + Send + 'static,
    ) -> io::Result<()> {
        let setup = self.setup.clone();
        self.tasks.spawn(threads, move |task| task.run(&setup).is_none_or(|event| send(DeviceResult(event))))
    }

    pub(super) fn stop_tasks(&self) {
        self.tasks.close();
    }

    pub(super) fn worker_of(&self, port: usize) -> usize {
        self.ports[port].worker
    }

    pub(super) fn device_port_of(&self, worker: usize) -> Option<&DevicePort> {
        self.ports.iter().find(|port| port.worker == worker).map(|port| &port.device_port)
    }

    pub(super) fn is_open(&self, worker: usize) -> bool {
        self.ports.iter().any(|port| port.worker == worker && port.handles.is_some())
    }

    /// Reserves up to `count` queue pairs, at most one per port.
    pub(super) fn reserve(&mut self, count: usize) -> Vec<PairSlot> {
        let free = self.ports.iter_mut().enumerate().filter(|(_, port)| port.pair_count < port.max_pairs);
        let slots = free.filter_map(|(index, port)| {
            let (device, queue) = port.handles.clone()?;
            port.pair_count += 1;
            Some(PairSlot { port: index, device, queue })
        });
        slots.take(count.min(MAX_PATHS_PER_OFFER)).collect()
    }

    /// Returns one reservation to a port.
    pub(super) fn release(&mut self, port: usize) {
        self.ports[port].pair_count = self.ports[port].pair_count.saturating_sub(1);
    }

    pub(super) fn release_for_worker(&mut self, worker: usize) {
        if let Some(port) = self.ports.iter().position(|port| port.worker == worker) {
            self.release(port);
        }
    }

    pub(super) fn submit(&self, node: NodeId, session: u64, operation: PairOperation) {
        self.tasks.push(DeviceTask::Pairs { node, session, operation });
    }

    /// Destroys unused queue pairs on a task thread.
    pub(super) fn discard(&mut self, pairs: Vec<PendingPair>) {
        pairs.iter().for_each(|pair| self.release(pair.port));
        if !pairs.is_empty() {
            self.tasks.push(DeviceTask::Destroy(pairs));
        }
    }

    /// Closes a worker's failed port. On the first call, returns its name and the number of remaining ports.
    pub(super) fn close_failed_port(&mut self, worker: usize) -> Option<(String, usize)> {
        let port = self.ports.iter_mut().find(|port| port.worker == worker)?;
        let (device, queue) = port.handles.take()?;
        self.tasks.push(DeviceTask::Close(device, queue));
        let name = port.device_port.to_string();
        Some((name, self.ports.iter().filter(|port| port.handles.is_some()).count()))
    }

    /// Schedules the reopening of a failed port, now that its worker has released it.
    pub(super) fn schedule_reopen(&mut self, now: u64, worker: usize) {
        let Some(port) = self.ports.iter_mut().find(|port| port.worker == worker) else { return };
        if is_stable(now, port.opened_at) {
            port.failures = 0;
        }
        port.back_off(now);
    }

    pub(super) fn reopen_due_ports(&mut self, now: u64) {
        for (index, port) in self.ports.iter_mut().enumerate() {
            if port.reopen_at.take_if(|at| now >= *at).is_some() {
                let (plugin, device_port) = (port.plugin, port.device_port.clone());
                self.tasks.push(DeviceTask::Reopen { port: index, plugin, device_port });
            }
        }
    }

    /// Handles an attempt to reopen a port. On success, returns the port's worker and its new carrier.
    pub(super) fn handle_reopened(
        &mut self,
        now: u64,
        port: usize,
        result: Option<anyhow::Result<RegisteredPort>>,
        metrics: &Metrics,
    ) -> Option<(usize, PortCarrier)> {
        let port = self.ports.get_mut(port)?;
        match result {
            Some(Ok(RegisteredPort { carrier, device, queue, max_pairs, .. })) => {
                port.handles = Some((device, queue));
                (port.max_pairs, port.opened_at, port.reopen_at) = (max_pairs, now, None);
                metrics.note(format!("rdma at {} is back and is used again", port.device_port));
                return Some((port.worker, carrier));
            }
            Some(Err(error)) => {
                port.back_off(now);
                metrics.note(format!("rdma at {} is up again but cannot be used: {error}", port.device_port));
            }
            None => port.reopen_at = Some(now + POLL_INTERVAL_US),
        }
        None
    }
}
