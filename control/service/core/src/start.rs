//! Starts the background work of a node, in the daemon and in tests.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot, watch};
use velo_peers::membership::GossipOptions;
use velo_runtime::spawn_critical;
use velo_runtime::supervisor::Supervisor;

use crate::cluster::admission::Admission;
use crate::cluster::finder::DuplicateProber;
use crate::cluster::gossip::{Datagrams, Gossip};
use crate::cluster::{Cluster, StartError};
use crate::directory::DirectoryService;
use crate::loops::{Loops, Selection};
use crate::names::Names;
use crate::peer_requests::{Layer, serve_loop};
use crate::replication::Replication;
use crate::services::Core;
use crate::sync::AntiEntropy;
use crate::sync::rejoin::rejoin_loop;
use crate::transfers::cache::Cache;

/// Capacity of the queue for gossip messages about popular content.
const HINT_QUEUE_CAPACITY: usize = 1024;

/// The UDP port of gossip.
pub struct GossipPort {
    /// The bound socket.
    pub socket: Box<dyn Datagrams>,
    /// The responder to other processes with this node's identity.
    pub duplicates: Option<Arc<DuplicateProber>>,
}

/// Publishes the node's record, and starts the loops of all layers with the supervisor's clock. Completes when the
/// requests of other nodes are served. Without `gossip`, the caller must report the liveness of members.
///
/// # Errors
/// [`StartError::Randomness`].
pub fn start_node(
    layer: Arc<dyn Layer>,
    supervisor: &Supervisor,
    gossip: Option<GossipPort>,
    selection: Selection,
) -> BoxFuture<'static, Result<(), StartError>> {
    Box::pin(supervisor.scope().enter(async move {
        let core = layer.core();
        core.cluster.publish_own_record(false, true).await;
        if let Some(port) = gossip {
            start_gossip(core, port).await?;
        }
        let (caught_up, has_caught_up) = watch::channel(false);
        let loops = Loops { selection, has_caught_up };
        start_catch_up(core, &loops, caught_up).await;
        start_core_loops(core, &loops);
        Arc::clone(&layer).start_loops(&loops);

        // Requests come last, because the services that must catch up are paused only now.
        let (ready, is_ready) = oneshot::channel();
        loops.start_critical("peer_requests", serve_loop(Arc::clone(&layer), ready));
        if loops.includes("peer_requests") && is_ready.await.is_err() {
            // The task has panicked, which the supervisor reports to the caller.
            std::future::pending::<()>().await;
        }
        loops.start("rejoin", &core.sync, rejoin_loop);
        Ok(())
    }))
}

async fn start_gossip(core: &Core, port: GossipPort) -> Result<(), StartError> {
    let cluster = &core.cluster;
    let options = GossipOptions {
        node: core.node,
        cluster: cluster.id,
        generation: cluster.started_ms,
        advertised: cluster.profile.gossip,
        keyring: Arc::clone(&cluster.keyring),
    };
    let (gossip, events) = Gossip::start(port.socket, options, cluster.peers(), port.duplicates)
        .map_err(StartError::Randomness)?;
    let revoked = cluster.revocations().nodes();
    gossip.block(revoked).await;
    let member_ids = cluster.roster().iter().map(|entry| entry.member.node()).collect();
    gossip.mark_verified(member_ids);
    let _ = cluster.gossip.set(gossip);
    // The preferred network must be known before the first dial, because sessions stay on theirs.
    cluster.refresh_addresses().await;
    let (hint_sender, hint_receiver) = mpsc::channel(HINT_QUEUE_CAPACITY);
    // A change of liveness is reported only once, so a restarted loop could miss it.
    spawn_critical("gossip_events", Arc::clone(cluster).gossip_loop(events, hint_sender));
    spawn_critical("gossip_holdings", Arc::clone(&core.directory).gossiped_holdings_loop(hint_receiver));
    Ok(())
}

/// Pauses names and tokens until the first synchronisation. Otherwise a node that was restored from a backup would
/// reuse version numbers of its names, and the existing records would override its changes.
async fn start_catch_up(core: &Core, loops: &Loops, caught_up: watch::Sender<bool>) {
    const NAME: &str = "catch_up";
    if !loops.includes(NAME) {
        caught_up.send_replace(true);
        return;
    }
    let pause = core.names.pause_changes().await;
    core.access.tokens.suspend();
    let sync = Arc::clone(&core.sync);
    let names = Arc::clone(&core.names);
    let access = Arc::clone(&core.access);
    let loops = loops.clone();
    spawn_critical(NAME, async move {
        sync.catch_up_after_start().await;
        caught_up.send_replace(true);
        loops.start("sync", &sync, AntiEntropy::sync_loop);
        loops.start("authors", &access, |access| async move { access.authors.flush_loop().await });
        let resume_names = async {
            names.resume_changes(pause).await;
            loops.start("voters", &names, Names::maintenance_loop);
        };
        tokio::join!(access.tokens.catch_up(&access.prefixes.limits), resume_names);
    });
}

fn start_core_loops(core: &Core, loops: &Loops) {
    let Core { admission, cluster, directory, replication, retention, placer, transfers, .. } = core;
    loops.start("members", cluster, Cluster::push_members_loop);
    loops.start("member_record", cluster, Cluster::refresh_record_loop);
    loops.start("absences", cluster, Cluster::absence_loop);
    loops.start("addresses", cluster, Cluster::refresh_addresses_loop);
    loops.start("certificate_renewal", admission, Admission::renewal_loop);
    loops.start("authority", admission, Admission::authority_maintenance_loop);
    loops.start("directory", directory, DirectoryService::directory_loop);
    loops.start("holdings", directory, DirectoryService::holdings_loop);
    // The placer releases copies, so it must not continue from a half-changed state.
    loops.start_critical("replication", Arc::clone(placer).run());
    loops.start("refill", replication, Replication::refill_loop);
    loops.start("delta_names", replication, Replication::publish_loop);
    retention.start_loops(loops);
    if let Some(cache) = &transfers.cache {
        loops.start("cache_check", cache, Cache::check_loop);
    }
    if loops.includes("origin_check") {
        velo_runtime::spawn(Arc::clone(transfers).check_origin());
    }
}
