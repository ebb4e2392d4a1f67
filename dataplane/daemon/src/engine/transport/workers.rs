//! The engine's connection to the workers, and the table that maps each path to its worker.

use std::collections::HashMap;
use std::sync::Arc;

use velo_config::Fabric;
use velo_fabric::PathId;
use velo_object::NodeId;

use crate::carrier::AnyPath;
use crate::engine::channel::Channel;
use crate::metrics::PeerCounters;
use crate::worker::{Command, WorkerEvent};

#[derive(Debug, Clone, Copy)]
pub(super) struct Route {
    pub(super) worker: usize,
    pub(super) node: NodeId,
    pub(super) fabric: Fabric,
}

pub(in crate::engine) struct Workers {
    /// The TCP workers come first.
    channels: Vec<Channel<Command, WorkerEvent>>,
    tcp_workers: usize,
    /// A path stays in this table until its worker reports it as closed.
    routes: HashMap<PathId, Route>,
    next_path: PathId,
    /// Number of non-TCP paths, and its limit.
    negotiated_paths: usize,
    max_negotiated_paths: usize,
}

impl Workers {
    pub(crate) fn new(
        channels: Vec<Channel<Command, WorkerEvent>>,
        tcp_workers: usize,
        max_negotiated_paths: usize,
    ) -> Self {
        Self {
            channels,
            tcp_workers,
            routes: HashMap::new(),
            next_path: 1,
            negotiated_paths: 0,
            max_negotiated_paths,
        }
    }

    pub(super) fn route(&self, path: PathId) -> Option<Route> {
        self.routes.get(&path).copied()
    }

    /// Returns the number of non-TCP paths that can still be added.
    pub(super) fn remaining_path_capacity(&self) -> usize {
        self.max_negotiated_paths.saturating_sub(self.negotiated_paths)
    }

    /// Returns whether paths may be opened before they are needed. Most capacity is kept for transfers.
    pub(super) fn has_spare_paths(&self) -> bool {
        self.negotiated_paths < self.max_negotiated_paths / 4
    }

    /// Returns the worker for the next TCP stream (round robin).
    pub(super) fn next_tcp_worker(&self) -> usize {
        (self.next_path as usize + 1) % self.tcp_workers
    }

    /// Allocates a path id.
    pub(super) fn add_route(&mut self, route: Route) -> PathId {
        let id = self.next_path;
        self.next_path += 1;
        self.routes.insert(id, route);
        self.negotiated_paths += usize::from(route.fabric != Fabric::Tcp);
        id
    }

    pub(super) fn remove_route(&mut self, path: PathId) -> Option<Route> {
        let route = self.routes.remove(&path)?;
        self.negotiated_paths -= usize::from(route.fabric != Fabric::Tcp);
        Some(route)
    }

    /// Allocates a path id, builds the path, and passes it to its worker.
    pub(super) fn add_path(
        &mut self,
        route: Route,
        counters: &Arc<PeerCounters>,
        build: impl FnOnce(PathId) -> AnyPath,
    ) -> PathId {
        let id = self.add_route(route);
        self.send(route.worker, Command::AddPath(build(id), counters.clone()));
        id
    }

    pub(super) fn send(&mut self, worker: usize, command: Command) {
        self.channels[worker].send(command);
    }

    /// Sends a command to the worker of a path, if the path still exists.
    pub(super) fn send_for_path(&mut self, path: PathId, command: Command) {
        if let Some(route) = self.route(path) {
            self.send(route.worker, command);
        }
    }

    pub(super) fn close_path(&mut self, path: PathId) {
        self.send_for_path(path, Command::Close(path));
    }

    pub(super) fn has_events(&self) -> bool {
        self.channels.iter().any(Channel::has_events)
    }

    pub(super) fn take_events(&mut self) -> Vec<WorkerEvent> {
        let mut events = Vec::new();
        self.channels.iter_mut().for_each(|channel| channel.receive(&mut events, usize::MAX));
        events
    }

    pub(super) fn flush(&mut self) {
        self.channels.iter_mut().for_each(Channel::flush);
    }

    pub(super) fn stop(&mut self) {
        self.channels.iter_mut().for_each(|channel| channel.send(Command::Stop));
    }
}
