//! Fetches content to several nodes ahead of time. The node that receives the user's request coordinates: it
//! chooses the targets and polls them. Each target runs its own job or import, so the targets share reads
//! from outside the cluster and exchange pieces.

mod coordinator;
mod target;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use velo_core::cluster::Cluster;
use velo_core::directory::Holders;
use velo_core::peers::Peers;
use velo_core::transfers::Jobs;
use velo_object::NodeId;

pub use coordinator::{Target, Warm, WarmError};

use crate::imports::{Import, Imports, Source};

/// The interface of the import service that warming uses.
pub trait UrlImporter: Send + Sync {
    /// The configured hub of Hugging Face.
    fn hub(&self) -> &str;

    /// [`Imports::import`].
    fn import(&self, source: Source) -> Arc<Import>;

    /// [`Imports::cancel`].
    fn cancel_import(&self, import: &Import);
}

impl UrlImporter for Arc<Imports> {
    fn hub(&self) -> &str {
        &self.hub_url
    }

    fn import(&self, source: Source) -> Arc<Import> {
        Imports::import(self, source)
    }

    fn cancel_import(&self, import: &Import) {
        Imports::cancel(self, import);
    }
}

/// The warming service.
pub struct Warming {
    node: NodeId,
    peers: Peers,
    cluster: Arc<Cluster>,
    directory: Box<dyn Holders>,
    transfers: Box<dyn Jobs>,
    imports: Box<dyn UrlImporter>,
    /// Tasks that run on this node.
    tasks: Mutex<BTreeMap<u64, Arc<target::Task>>>,
    /// Requests that this node coordinates.
    requests: Mutex<BTreeMap<u64, Arc<Warm>>>,
}

impl Warming {
    /// Creates the service on top of the services that it uses.
    pub fn new(
        cluster: Arc<Cluster>,
        directory: impl Holders + 'static,
        transfers: impl Jobs + 'static,
        imports: impl UrlImporter + 'static,
    ) -> Self {
        Self {
            node: cluster.node,
            peers: cluster.peers(),
            cluster,
            directory: Box::new(directory),
            transfers: Box::new(transfers),
            imports: Box::new(imports),
            tasks: Mutex::default(),
            requests: Mutex::default(),
        }
    }
}

#[cfg(test)]
mod tests;
