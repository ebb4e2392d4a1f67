//! Brings content to nodes ahead of time. Each node that is to have it gets a question, and brings it by a job or an import of its own: so all share what
//! is read from outside, and get the rest from each other. The node that was asked by the user asks the others how far they are.

mod here;
mod nodes;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use velo_object::NodeId;

use crate::cluster::Cluster;
use crate::directory::Holders;
use crate::imports::{Import, Imports, Source};
use crate::peers::Peers;
use crate::transfers::Jobs;

pub(crate) use nodes::{Chosen, Warm, WarmError};

/// Brings what URLs name.
pub(crate) trait BringUrls: Send + Sync {
    /// The configured hub of Hugging Face.
    fn hub(&self) -> &str;

    /// [`Imports::import`].
    fn import(&self, source: Source) -> Arc<Import>;

    /// [`Imports::give_up`].
    fn give_up(&self, import: &Import);
}

impl BringUrls for Arc<Imports> {
    fn hub(&self) -> &str {
        &self.hub
    }

    fn import(&self, source: Source) -> Arc<Import> {
        Imports::import(self, source)
    }

    fn give_up(&self, import: &Import) {
        Imports::give_up(self, import);
    }
}

/// What nodes are asked to have.
pub(crate) struct Warming {
    node: NodeId,
    peers: Peers,
    cluster: Arc<Cluster>,
    directory: Box<dyn Holders>,
    transfers: Box<dyn Jobs>,
    imports: Box<dyn BringUrls>,
    /// What this node brings.
    here: Mutex<BTreeMap<u64, Arc<here::Here>>>,
    /// What users of this node have asked for.
    asked: Mutex<BTreeMap<u64, Arc<Warm>>>,
}

impl Warming {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        directory: impl Holders + 'static,
        transfers: impl Jobs + 'static,
        imports: impl BringUrls + 'static,
    ) -> Self {
        Self {
            node: cluster.node,
            peers: cluster.peers(),
            cluster,
            directory: Box::new(directory),
            transfers: Box::new(transfers),
            imports: Box::new(imports),
            here: Mutex::default(),
            asked: Mutex::default(),
        }
    }
}

#[cfg(test)]
mod tests;
