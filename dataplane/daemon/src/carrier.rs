//! [`Carrier`]: the interface through which a worker drives TCP streams, a packet port or an RDMA port.

use std::fmt;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Instant;

use velo_fabric::packet::port::Port;
use velo_fabric::packet::protocol::NewPath;
use velo_fabric::packet::{PacketFabric, PacketPathError};
use velo_fabric::rdma::device::{Completions, DevicePort, PreparedPair};
use velo_fabric::rdma::{AddPathError, Rdma, RdmaCounters};
use velo_fabric::tcp::{Tcp, TcpPath};
use velo_fabric::{Completion, Fabric, FabricCounters, PathError, PathId, Read, rdma};
use velo_object::NodeId;

/// A new path of any fabric.
#[derive(Debug)]
pub(crate) enum AnyPath {
    Tcp(Box<TcpPath>),
    Packet(Box<NewPath>),
    Rdma(Box<RdmaPath>),
}

/// A connected queue pair that becomes a path.
pub(crate) struct RdmaPath {
    pub(crate) id: PathId,
    pub(crate) peer: NodeId,
    pub(crate) prepared: PreparedPair,
    /// Whether this side sends the first handshake message.
    pub(crate) initiator: bool,
}

impl fmt::Debug for RdmaPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RdmaPath").field("id", &self.id).field("peer", &self.peer).finish_non_exhaustive()
    }
}

impl AnyPath {
    pub(crate) fn id_and_peer(&self) -> (PathId, NodeId) {
        match self {
            Self::Tcp(path) => (path.id, path.peer),
            Self::Packet(path) => (path.id, path.peer),
            Self::Rdma(path) => (path.id, path.peer),
        }
    }
}

/// The properties of an RDMA port.
#[derive(Debug, Clone, Default)]
pub(crate) struct PortInfo {
    /// The `port` label in the metrics.
    pub(crate) name: String,
    pub(crate) rate_bytes_per_s: Option<u64>,
    /// Bytes registered with the device, and the duration of the registration.
    pub(crate) registered_bytes: u64,
    pub(crate) registered_us: u64,
    /// The reason, while the port is unusable.
    pub(crate) failure: Option<String>,
}

/// The carrier of a newly opened or reopened RDMA port.
pub(crate) struct PortCarrier {
    pub(crate) carrier: Box<dyn Carrier>,
    /// Shown in the status.
    pub(crate) description: String,
    pub(crate) info: PortInfo,
}

impl PortCarrier {
    /// Returns the placeholder for a port that cannot be opened yet.
    pub(crate) fn unusable(port: &DevicePort, reason: String) -> Self {
        let extra_counters = RdmaCounters::default().named().collect();
        Self {
            carrier: Box::new(FailedFabric::new("rdma", FabricCounters::default(), extra_counters)),
            description: format!("rdma {port}"),
            info: PortInfo { name: port.label(), failure: Some(reason), ..PortInfo::default() },
        }
    }
}

impl fmt::Debug for PortCarrier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PortCarrier").field("description", &self.description).finish_non_exhaustive()
    }
}

/// Quality measurements of a path.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PathHealth {
    /// Smoothed round-trip time.
    pub(crate) rtt_us: u64,
    /// Segments are counted in the receive direction.
    pub(crate) segments_arrived: u64,
    pub(crate) segments_lost: u64,
}

/// A [`Fabric`] with path setup, failure detection and statistics.
pub(crate) trait Carrier: Fabric {
    /// Takes ownership of a path.
    ///
    /// # Errors
    /// If the path belongs to another fabric, or the fabric rejects it.
    fn adopt_path(&mut self, path: AnyPath) -> Result<(), PathError>;

    /// Sets whether a path's reads yield to other traffic. Only packet fabrics can do that.
    fn set_background(&mut self, _path: PathId, _is_background: bool) {}

    /// Returns a path's measurements, if the fabric has any.
    fn health(&self, path: PathId) -> Option<PathHealth> {
        let _ = path;
        None
    }

    /// Returns the retransmissions per million sent segments, if the path is a TCP stream.
    fn tcp_loss_ppm(&self, _path: PathId) -> Option<u64> {
        None
    }

    /// Returns the reason if the device has failed.
    fn failure(&self) -> Option<String> {
        None
    }

    /// Returns whether the device has failed and none of its resources are in use. It should then be replaced
    /// by a [`FailedFabric`].
    fn is_released(&self) -> bool {
        false
    }

    /// Visits the fabric-specific counters, always with the same names in the same order.
    fn extra_counters(&self, visit: &mut dyn FnMut(&'static str, u64)) {
        let _ = visit;
    }
}

fn path_error(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> PathError {
    PathError::Io(std::io::Error::other(error))
}

/// The engine never sends a worker a path of another fabric.
fn wrong_fabric() -> PathError {
    path_error("the path belongs to another fabric")
}

impl Carrier for Tcp {
    fn tcp_loss_ppm(&self, path: PathId) -> Option<u64> {
        self.retransmitted_ppm(path)
    }

    fn adopt_path(&mut self, path: AnyPath) -> Result<(), PathError> {
        match path {
            AnyPath::Tcp(path) => self.add_path(*path).map_err(path_error),
            AnyPath::Packet(_) | AnyPath::Rdma(_) => Err(wrong_fabric()),
        }
    }
}

impl<P: Port> Carrier for PacketFabric<P> {
    fn adopt_path(&mut self, path: AnyPath) -> Result<(), PathError> {
        match path {
            AnyPath::Packet(path) => self.add_path(*path).map_err(|error| match error {
                PacketPathError::PortFailed(_) => PathError::Port(std::io::Error::other(error)),
                error => path_error(error),
            }),
            AnyPath::Tcp(_) | AnyPath::Rdma(_) => Err(wrong_fabric()),
        }
    }

    fn set_background(&mut self, path: PathId, is_background: bool) {
        Self::set_background(self, path, is_background);
    }

    fn health(&self, path: PathId) -> Option<PathHealth> {
        let info = self.path_info(path)?;
        Some(PathHealth {
            rtt_us: info.rtt.as_micros() as u64,
            segments_arrived: info.segments_arrived,
            segments_lost: info.segments_lost,
        })
    }

    fn extra_counters(&self, visit: &mut dyn FnMut(&'static str, u64)) {
        self.endpoint_counters().named().for_each(|(name, value)| visit(name, value));
        self.port_counters().named().for_each(|(name, value)| visit(name, value));
    }
}

impl Carrier for Rdma<Completions> {
    fn adopt_path(&mut self, path: AnyPath) -> Result<(), PathError> {
        let AnyPath::Rdma(path) = path else { return Err(wrong_fabric()) };
        let RdmaPath { id, peer, prepared, initiator } = *path;
        let adopted = self.verbs_mut().adopt(prepared);
        let qp = adopted
            .ok_or_else(|| path_error("another queue pair with the same number is still being destroyed"))?;
        self.add_path(Instant::now(), rdma::NewPath { id, peer, qp, is_initiator: initiator }).map_err(
            |error| match error {
                AddPathError::DeviceFailed => PathError::Port(std::io::Error::other(error)),
                error => path_error(error),
            },
        )
    }

    fn failure(&self) -> Option<String> {
        Rdma::failure(self).map(ToString::to_string)
    }

    fn is_released(&self) -> bool {
        Rdma::is_released(self)
    }

    fn extra_counters(&self, visit: &mut dyn FnMut(&'static str, u64)) {
        self.rdma_counters().named().for_each(|(name, value)| visit(name, value));
    }
}

/// Placeholder for a fabric whose device has failed. It keeps the name and the counters.
pub(crate) struct FailedFabric {
    name: &'static str,
    counters: FabricCounters,
    extra_counters: Vec<(&'static str, u64)>,
    /// Never becomes readable, but lets the worker sleep.
    idle_fd: Option<OwnedFd>,
}

impl FailedFabric {
    pub(crate) fn replacing(fabric: &dyn Carrier) -> Self {
        let mut extra_counters = Vec::new();
        fabric.extra_counters(&mut |name, value| extra_counters.push((name, value)));
        Self::new(fabric.name(), fabric.counters(), extra_counters)
    }

    fn new(name: &'static str, counters: FabricCounters, extra_counters: Vec<(&'static str, u64)>) -> Self {
        let idle_fd = rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC).ok();
        Self { name, counters, extra_counters, idle_fd }
    }
}

impl Fabric for FailedFabric {
    fn name(&self) -> &'static str {
        self.name
    }

    fn post_read(&mut self, _: PathId, read: Read) -> Result<(), Read> {
        Err(read)
    }

    fn cancel(&mut self, _: PathId, _: u64) {}

    fn poll(&mut self, _: Instant, _: &mut Vec<Completion>) -> usize {
        0
    }

    fn arm(&mut self, _: Instant) -> bool {
        true
    }

    fn close(&mut self, _: PathId) {}

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.idle_fd.as_ref().map(AsFd::as_fd)
    }

    fn next_deadline(&self) -> Option<Instant> {
        None
    }

    fn counters(&self) -> FabricCounters {
        self.counters
    }
}

impl Carrier for FailedFabric {
    fn adopt_path(&mut self, path: AnyPath) -> Result<(), PathError> {
        // Destroying a queue pair can block.
        std::thread::spawn(move || drop(path));
        Err(PathError::Port(std::io::Error::other("its device has failed")))
    }

    fn extra_counters(&self, visit: &mut dyn FnMut(&'static str, u64)) {
        self.extra_counters.iter().for_each(|(name, value)| visit(name, *value));
    }
}
