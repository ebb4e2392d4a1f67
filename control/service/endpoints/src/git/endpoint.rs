//! The state that all requests of the Git endpoint share.

use std::path::PathBuf;
use std::sync::Arc;

use velo_core::metrics::Metrics;
use velo_repositories::Repositories;
use velo_repositories::mirror::Clients;

use super::forward::Forwarder;
use super::packs::PackCache;
use super::process::Processes;

pub(super) struct Endpoint {
    pub(super) repositories: Arc<Repositories>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) processes: Processes,
    pub(super) packs: Arc<PackCache>,
    pub(super) clients: Arc<Clients>,
    pub(super) forwarder: Forwarder,
}

impl Endpoint {
    pub(super) fn new(repositories: Arc<Repositories>, metrics: Arc<Metrics>, cache_dir: PathBuf) -> Self {
        let Repositories { settings, mirrors, .. } = &*repositories;
        Self {
            processes: Processes::new(),
            packs: PackCache::start(cache_dir, settings.pack_cache.0, Arc::clone(&metrics)),
            clients: Clients::new(Arc::clone(mirrors), settings),
            forwarder: Forwarder::new(Arc::clone(mirrors), &metrics),
            repositories,
            metrics,
        }
    }
}
