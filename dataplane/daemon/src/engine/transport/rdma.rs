//! This node's RDMA ports: their queue pair budgets, their failure and their recovery.
//!
//! When a port goes down or its device is removed, both the engine and the worker drop their handles, because
//! the removal may wait for that. After a backoff, a task polls the kernel's port state, reopens the port,
//! and registers memory again. The worker then gets a new carrier and keeps its counters. A port that is
//! unusable when velod starts has an idle worker, and recovers in the same way.

use std::collections::VecDeque;
use std::sync::Arc;
use std::{fmt, io};

use velo_config::Fabric;
use velo_fabric::rdma::device::{Device, DevicePort, FileRegions, Queue};
use velo_object::NodeId;

use super::backoff::{is_stable, retry_at};
use super::pairing;
use super::queue_pairs::{self, PairOperation, PairResult, PairSlot, PendingPair};
use super::rdma_setup::{RdmaSetup, RegisteredPort};
use crate::carrier::PortCarrier;
use crate::engine::task_queue::TaskQueue;
use crate::metrics::Metrics;
use crate::notes::Subject;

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
    /// The last rate at which the link was up, and the NUMA node.
    rate_bytes_per_s: Option<u64>,
    numa: Option<usize>,
    /// `None` while the port is unusable.
    handles: Option<(Device, Arc<Queue>)>,
    files: Option<FileRegions>,
    /// The last reason for that.
    problem: String,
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

    /// Records an attempt to open the port, and returns its new carrier if it succeeded.
    fn record_attempt(
        &mut self,
        now: u64,
        result: Option<anyhow::Result<RegisteredPort>>,
        metrics: &Metrics,
    ) -> Option<PortCarrier> {
        match result {
            Some(Ok(RegisteredPort { carrier, device, queue, files, max_pairs })) => {
                self.rate_bytes_per_s = device.rate_bytes_per_s();
                (self.handles, self.files) = (Some((device, queue)), Some(files));
                (self.max_pairs, self.opened_at, self.reopen_at) = (max_pairs, now, None);
                return Some(carrier);
            }
            Some(Err(error)) => {
                self.back_off(now);
                self.problem = error.to_string();
                metrics.notes.set(
                    Subject::Port(self.worker),
                    format!("the fabric rdma skips {}: {error}", self.device_port),
                );
            }
            None => {
                self.reopen_at = Some(now + POLL_INTERVAL_US);
                self.problem =
                    format!("the link of {} is down (see `rdma link` and `ip address`)", self.device_port);
            }
        }
        None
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
    Close(Device, Arc<Queue>, Option<FileRegions>),
    Reopen {
        port: usize,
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
            Self::Reopen { port, device_port } => {
                Some(DeviceEvent::Reopened { port, result: setup.open(&device_port) })
            }
            Self::Destroy(pairs) => {
                drop(pairs);
                None
            }
            Self::Close(device, queue, files) => {
                drop((files, queue, device));
                None
            }
        }
    }
}

impl RdmaFabric {
    pub(crate) fn new(rank: u8, setup: RdmaSetup) -> Self {
        Self { rank, ports: Vec::new(), setup: Arc::new(setup), tasks: TaskQueue::new(VecDeque::pop_front) }
    }

    /// Adds a port at startup, and returns the carrier for its worker.
    pub(crate) fn add_port(
        &mut self,
        worker: usize,
        device_port: DevicePort,
        metrics: &Metrics,
    ) -> PortCarrier {
        let result = self.setup.open(&device_port);
        let mut port = Port {
            worker,
            rate_bytes_per_s: None,
            numa: device_port.numa_node(),
            device_port,
            handles: None,
            files: None,
            problem: String::new(),
            pair_count: 0,
            max_pairs: 0,
            failures: 0,
            opened_at: 0,
            reopen_at: None,
        };
        let carrier = port.record_attempt(0, result, metrics);
        let carrier =
            carrier.unwrap_or_else(|| PortCarrier::unusable(&port.device_port, port.problem.clone()));
        self.ports.push(port);
        carrier
    }

    /// Reports the fabric as off while none of its ports is usable.
    pub(crate) fn publish_state(&self, metrics: &Metrics) {
        // An error says more than a link that is down, which may be a spare port.
        let worst = self.ports.iter().min_by_key(|port| (port.handles.is_none(), port.failures == 0));
        metrics.set_off(
            Fabric::Rdma,
            worst.filter(|port| port.handles.is_none()).map(|port| port.problem.clone()),
        );
    }

    /// Returns the provider of libfabric, which is empty for libibverbs.
    pub(super) fn provider(&self) -> &str {
        self.setup.plugin.provider()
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

    pub(super) fn files_of_worker(&self, worker: usize) -> Option<FileRegions> {
        self.ports.iter().find(|port| port.worker == worker)?.files.clone()
    }

    pub(super) fn device_port_of(&self, port: usize) -> &DevicePort {
        &self.ports[port].device_port
    }

    pub(super) fn find_port(&self, label: &str) -> Option<usize> {
        self.ports.iter().position(|port| port.device_port.label() == label)
    }

    /// Reserves up to `count` queue pairs, one on each usable port for which `is_wanted` is true.
    pub(super) fn reserve(&mut self, count: usize, is_wanted: impl Fn(usize) -> bool) -> Vec<PairSlot> {
        let is_free = |(index, port): &(usize, &Port)| port.pair_count < port.max_pairs && is_wanted(*index);
        let free = self.ports.iter().enumerate().filter(is_free);
        let free: Vec<_> =
            free.filter_map(|(index, port)| Some((index, port.handles.clone()?))).take(count).collect();
        if free.is_empty() {
            return Vec::new();
        }
        let traits = pairing::traits(
            &self.ports.iter().map(|port| (port.rate_bytes_per_s, port.numa)).collect::<Vec<_>>(),
        );
        let reserve = |(port, (device, queue)): (usize, _)| {
            self.ports[port].pair_count += 1;
            PairSlot { port, traits: traits[port], device, queue }
        };
        free.into_iter().map(reserve).collect()
    }

    /// Returns whether the addresses of a port have changed since the last call.
    pub(super) fn take_address_change(&self) -> bool {
        let devices = self.ports.iter().filter_map(|port| port.handles.as_ref());
        devices.filter(|(device, _)| device.take_address_change()).count() > 0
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
    pub(super) fn close_failed_port(
        &mut self,
        worker: usize,
        error: &str,
        metrics: &Metrics,
    ) -> Option<(String, usize)> {
        let port = self.ports.iter_mut().find(|port| port.worker == worker)?;
        let (device, queue) = port.handles.take()?;
        self.tasks.push(DeviceTask::Close(device, queue, port.files.take()));
        let name = port.device_port.to_string();
        error.clone_into(&mut port.problem);
        self.publish_state(metrics);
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
                self.tasks.push(DeviceTask::Reopen { port: index, device_port: port.device_port.clone() });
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
        let carrier = self.ports[port].record_attempt(now, result, metrics);
        self.publish_state(metrics);
        let carrier = carrier?;
        let port = &self.ports[port];
        metrics.notes.set(
            Subject::Port(port.worker),
            format!("rdma at {} is back and is used again", port.device_port),
        );
        Some((port.worker, carrier))
    }
}
