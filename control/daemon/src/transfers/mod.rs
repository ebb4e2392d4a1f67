//! Transfers: jobs on velod, fed from the tiers in their order: L1 this host, L2 the cache, L3 the members, L4 the origin.
//!
//! | here | what |
//! |---|---|
//! | `pull.rs` | begins a job with the members that have its content |
//! | `feed.rs` | feeds a job until it ends |
//! | `progress.rs` | waits for a job |
//! | `jobs.rs` | what other services use |
//! | `tiers.rs` | asks and fills the tiers |
//! | `holdings.rs` | what this node and others have |
//! | `cache.rs` | the datacentre's cache (Redis) |
//! | `origin/` | the origin: a folder, a web server or a bucket |
//! | `deltas.rs` | what deltas save, for the metrics |

pub(crate) mod cache;
mod deltas;
mod feed;
mod holdings;
mod jobs;
pub(crate) mod origin;
pub(crate) mod progress;
pub(crate) mod pull;
mod tiers;

use std::sync::Arc;

use velo_object::NodeId;

pub(crate) use jobs::Jobs;
pub(crate) use tiers::Parts;

use self::cache::Cache;
use self::origin::Origin;
use self::pull::Pulls;
use crate::cluster::Cluster;
use crate::directory::Holders;
use crate::metrics::Metrics;
use crate::velod::Velod;

/// The transfers of this node.
pub(crate) struct Transfers {
    pub(crate) node: NodeId,
    velod: Velod,
    metrics: Arc<Metrics>,
    cluster: Arc<Cluster>,
    directory: Box<dyn Holders>,
    pub(crate) pulls: Arc<Pulls>,
    pub(crate) origin: Option<Origin>,
    pub(crate) cache: Option<Arc<Cache>>,
    /// Who looks for something in the cache holds the one of its id.
    looking: [tokio::sync::Mutex<()>; 16],
}

impl Transfers {
    /// With the cache and the origin that are configured.
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        directory: impl Holders + 'static,
        origin: Option<Origin>,
        cache: Option<Arc<Cache>>,
    ) -> Self {
        let peers = cluster.peers();
        Self {
            node: cluster.node,
            velod: peers.velod,
            metrics: peers.metrics,
            cluster,
            directory: Box::new(directory),
            pulls: Arc::default(),
            origin,
            cache,
            looking: Default::default(),
        }
    }
}
