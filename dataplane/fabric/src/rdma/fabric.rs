//! [`Rdma`]: the paths of one worker over one port of a device, as a [`Fabric`].

#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Instant;

use rustix::event::epoll;

use super::limits;
use super::options::{AddPathError, NewPath, RdmaCounters, RdmaOptions};
use super::path::{Path, Shared};
use super::server::Server;
use super::verbs::{Event, QueuePair, Verbs};
use crate::int_map::IntMap;
use crate::pool::BUFFER_BYTES;
use crate::source::DataSource;
use crate::{Completion, Fabric, FabricCounters, PathError, PathId, Read};

/// The RDMA fabric of one worker.
pub struct Rdma<V> {
    verbs: V,
    shared: Shared,
    options: RdmaOptions,
    paths: IntMap<PathId, Path>,
    by_qp: IntMap<QueuePair, PathId>,
    /// The error with which the device failed, if any.
    failed: Option<io::Error>,
    /// An epoll set of the device and the data source. `None` if the device needs busy polling.
    epoll: Option<OwnedFd>,
    deadline: Option<Instant>,
    /// Retired queue pairs whose paths must be removed, and whether their destruction failed.
    destroyed_pairs: Vec<(QueuePair, bool)>,
    /// Scratch list of the paths with pending leases, with the epoch of their last lease.
    pending_leases: Vec<(u64, PathId)>,
    /// Time of the last poll.
    now: Instant,
    /// Completions that occurred between polls.
    pending_completions: Vec<Completion>,
}

impl<V: Verbs> Rdma<V> {
    /// Creates a fabric without paths. The data source must respond with buffers that are registered for
    /// leases.
    ///
    /// # Errors
    /// Fails if no descriptor is available.
    pub fn new(verbs: V, data_source: Box<dyn DataSource>, options: RdmaOptions) -> io::Result<Self> {
        let epoll = match verbs.descriptor() {
            None => None,
            Some(device_fd) => {
                let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
                epoll::add(&epoll, device_fd, epoll::EventData::new_u64(0), epoll::EventFlags::IN)?;
                if let Some(source_fd) = data_source.descriptor() {
                    epoll::add(&epoll, source_fd, epoll::EventData::new_u64(1), epoll::EventFlags::IN)?;
                }
                Some(epoll)
            }
        };
        let counters = RdmaCounters::default();
        Ok(Self {
            verbs,
            shared: Shared {
                data_source,
                counters,
                epoch: 0,
                leased: HashMap::with_capacity(limits::PATHS),
                stall_timeout: options.stall_timeout,
            },
            options: RdmaOptions { lease: options.lease.min(limits::LEASE_MAX), ..options },
            paths: IntMap::with_capacity_and_hasher(limits::PATHS, Default::default()),
            by_qp: IntMap::with_capacity_and_hasher(limits::PATHS, Default::default()),
            failed: None,
            epoll,
            deadline: None,
            destroyed_pairs: Vec::with_capacity(limits::PATHS),
            pending_leases: Vec::with_capacity(limits::PATHS),
            now: Instant::now(),
            pending_completions: Vec::new(),
        })
    }

    /// Adds a path.
    ///
    /// # Errors
    /// [`AddPathError`]. The queue pair is then retired.
    pub fn add_path(&mut self, now: Instant, path: NewPath) -> Result<(), AddPathError> {
        let NewPath { id, qp, .. } = path;
        let refused = if self.failed.is_some() {
            Some(AddPathError::DeviceFailed)
        } else if self.paths.contains_key(&id) {
            Some(AddPathError::Exists(id))
        } else {
            (self.paths.len() >= limits::PATHS).then_some(AddPathError::TooMany)
        };
        if let Some(error) = refused {
            self.verbs.retire(qp);
            return Err(error);
        }
        let server = Server::new(now, self.verbs.lease_mode(), &self.options);
        self.paths.insert(id, Path::new(path, now, server));
        self.by_qp.insert(qp, id);
        self.shared.counters.fabric.paths_opened += 1;
        Ok(())
    }

    /// The device.
    pub fn verbs(&self) -> &V {
        &self.verbs
    }

    /// Returns the device mutably, for example to adopt a queue pair.
    pub fn verbs_mut(&mut self) -> &mut V {
        &mut self.verbs
    }

    /// Returns the number of paths.
    pub fn paths(&self) -> usize {
        self.paths.len()
    }

    /// Returns the error with which the device failed, if any.
    pub fn failure(&self) -> Option<&io::Error> {
        self.failed.as_ref()
    }

    /// Whether the device has failed and all paths are closed. The caller should then drop the fabric,
    /// because the device's removal may wait for that.
    pub fn is_released(&self) -> bool {
        self.failed.is_some() && self.paths.is_empty()
    }

    /// Returns a snapshot of the counters.
    pub fn rdma_counters(&self) -> RdmaCounters {
        self.shared.counters
    }

    /// Handles the device's events and returns their number.
    fn handle_events(&mut self, completions: &mut Vec<Completion>) -> usize {
        let Self { verbs, shared, paths, by_qp, failed, destroyed_pairs: destroyed, .. } = self;
        verbs.poll(&mut |now, event| {
            let path = match &event {
                Event::Received { qp, .. }
                | Event::Read { qp, .. }
                | Event::Revoked { qp, .. }
                | Event::Failed { qp, .. } => by_qp.get(qp).and_then(|id| paths.get_mut(id)),
                Event::Destroyed { .. } | Event::DeviceFailed { .. } => None,
            };
            match event {
                Event::Received { bytes, .. } => {
                    if let Some(path) = path {
                        path.handle_received(now, bytes, shared, completions);
                    }
                }
                Event::Read { tag, buffer, result, .. } => {
                    let Some(path) = path else { return };
                    if result.is_ok() {
                        shared.counters.fabric.bytes_in += buffer.len() as u64;
                    }
                    let closing = path.closing_error();
                    let (reader, mut context) = path.reader_with_context(&mut shared.counters, completions);
                    reader.handle_read_completion(now, tag, buffer, result, closing, &mut context);
                    if let Err(error) = result {
                        path.close(now, PathError::Io(io::Error::other(error)), shared, completions);
                    }
                }
                Event::Revoked { tag, .. } => {
                    if let Some(path) = path {
                        let (server, mut context) = path.server_with_context(shared);
                        server.handle_revoked(now, tag, &mut context);
                    }
                }
                Event::Failed { error, .. } => {
                    if let Some(path) = path {
                        path.close(now, PathError::Io(io::Error::other(error)), shared, completions);
                    }
                }
                Event::Destroyed { qp, leaked } => destroyed.push((qp, leaked)),
                Event::DeviceFailed { error } => {
                    for path in paths.values_mut() {
                        let error = io::Error::new(error.kind(), error.to_string());
                        path.close(now, PathError::Port(error), shared, completions);
                    }
                    failed.get_or_insert(error);
                }
            }
        })
    }
}

impl<V: Verbs> Fabric for Rdma<V> {
    fn name(&self) -> &'static str {
        "rdma"
    }

    fn post_read(&mut self, path: PathId, read: Read) -> Result<(), Read> {
        let Some(path) = self.paths.get_mut(&path) else { return Err(read) };
        if !(1..=BUFFER_BYTES as u32).contains(&read.len) || !self.verbs.is_registered(&read.buffer) {
            return Err(read);
        }
        path.post(read)?;
        self.shared.counters.fabric.reads_posted += 1;
        Ok(())
    }

    fn cancel(&mut self, path: PathId, tag: u64) {
        let Some(path) = self.paths.get_mut(&path) else { return };
        let (reader, mut context) =
            path.reader_with_context(&mut self.shared.counters, &mut self.pending_completions);
        reader.cancel(tag, &mut context);
    }

    fn poll(&mut self, now: Instant, completions: &mut Vec<Completion>) -> usize {
        self.now = now;
        let mut work_done = self.pending_completions.len();
        completions.append(&mut self.pending_completions);
        work_done += self.handle_events(completions);
        for (qp, leaked) in self.destroyed_pairs.drain(..) {
            if let Some(path) = self.by_qp.remove(&qp).and_then(|id| self.paths.remove(&id)) {
                path.finish_close(now, leaked, &mut self.shared, completions);
            }
        }
        let Self { paths, shared, .. } = self;
        let Shared { data_source, counters, .. } = shared;
        work_done += data_source.poll(&mut |response| {
            if let Some(path) = paths.get_mut(&response.id.path) {
                path.handle_load_response(response, counters);
            }
        });
        for path in self.paths.values_mut() {
            path.handle_timeout(now, &mut self.shared, completions);
            if path.has_work() {
                path.transmit(now, &mut self.verbs, &mut self.shared, completions);
            }
            self.pending_leases.extend(path.pending_lease_epoch().map(|epoch| (epoch, path.id)));
        }
        // Share each peer's lease quota among its paths in round-robin order.
        self.pending_leases.sort_unstable();
        for (_, id) in self.pending_leases.drain(..) {
            if let Some(path) = self.paths.get_mut(&id) {
                path.grant_pending_leases(now, &mut self.verbs, &mut self.shared);
            }
        }
        let stall_timeout = self.options.stall_timeout;
        self.deadline = self.paths.values().filter_map(|path| path.next_timeout(stall_timeout)).min();
        self.verbs.flush();
        work_done
    }

    fn arm(&mut self, _: Instant) -> bool {
        // A failed device is reported through its events.
        let armed = self.verbs.arm().is_ok() && self.shared.data_source.arm();
        // Events from before arming cause no wake-up.
        let mut early = std::mem::take(&mut self.pending_completions);
        let events = self.handle_events(&mut early);
        self.pending_completions = early;
        armed && events == 0 && self.pending_completions.is_empty()
    }

    fn close(&mut self, path: PathId) {
        if let Some(path) = self.paths.get_mut(&path) {
            path.close(self.now, PathError::ClosedLocally, &mut self.shared, &mut self.pending_completions);
        }
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.epoll.as_ref().map(AsFd::as_fd)
    }

    fn next_deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn counters(&self) -> FabricCounters {
        self.shared.counters.fabric
    }
}
