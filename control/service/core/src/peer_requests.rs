//! Dispatches the requests of other nodes. Members are identified by their certificates. Unauthenticated
//! peers may only join, or renew an expired certificate.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::Semaphore;
use velo_authority::CERTIFICATE_LIFETIME;
use velo_object::{Failure, FailureCode, NodeId};
use velo_peers::backup::{BackupRequest, BackupResponse};
use velo_peers::membership::{NetworkRequest, Tenure};
use velo_peers::messages::{self, PeerRequest, PeerResponse, Relayed};
use velo_runtime::{boxed, now_ms};
use velo_socket::Caller;

use crate::cluster::survey::survey_members;
use crate::loops::Loops;
use crate::peers::CALL_TIMEOUT;
use crate::relay;
use crate::services::Core;
use crate::velod::{Incoming, VelodError};

/// Maximum number of concurrent requests from members.
const MAX_MEMBER_REQUESTS: usize = 64;
/// Maximum number of concurrent requests from unauthenticated peers.
const MAX_UNAUTHENTICATED_REQUESTS: usize = 4;

/// The services of one layer of the daemon, together with those below it.
#[async_trait]
pub trait Layer: Send + Sync + 'static {
    /// Returns the lowest layer.
    fn core(&self) -> &Core;

    /// Starts the loops of all layers above the core.
    fn start_loops(self: Arc<Self>, _loops: &Loops) {}

    /// Serves a member's request, or passes it to the layer below.
    async fn handle(&self, node: NodeId, request: PeerRequest) -> Result<PeerResponse, Failure>;
}

/// Serves the calls that velod delivers, and sends it the members and revocations after each reconnect.
/// Signals `ready` after the first connection. Never returns.
pub(crate) async fn serve_loop(layer: Arc<dyn Layer>, ready: tokio::sync::oneshot::Sender<()>) {
    let core = layer.core();
    let mut ready = Some(ready);
    let member_permits = Arc::new(Semaphore::new(MAX_MEMBER_REQUESTS));
    let unauthenticated_permits = Arc::new(Semaphore::new(MAX_UNAUTHENTICATED_REQUESTS));
    loop {
        match attach(core).await {
            Ok(mut calls) => {
                core.metrics.velod_up.set(1);
                if let Some(ready) = ready.take() {
                    let _ = ready.send(());
                }
                while let Some(call) = calls.recv().await {
                    let permits = if matches!(call.from, Caller::Member(_)) {
                        &member_permits
                    } else {
                        &unauthenticated_permits
                    };
                    let Ok(permit) = Arc::clone(permits).try_acquire_owned() else {
                        core.metrics.calls_refused.inc();
                        call.respond(Err(Failure::busy("busy"))).await;
                        continue;
                    };
                    let layer = Arc::clone(&layer);
                    velo_runtime::spawn_in(span_of(&call.from), async move {
                        handle_call(&*layer, call).await;
                        drop(permit);
                    });
                }
                tracing::warn!("lost the connection to velod; waiting for it");
            }
            Err(error) => tracing::debug!(%error, "cannot connect to velod"),
        }
        core.metrics.velod_up.set(0);
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Names only the sender, because a request may contain a token.
fn span_of(sender: &Caller) -> tracing::Span {
    velo_config::logging::spans::request(&match sender {
        Caller::Member(node) => format!("call from {}", node.short()),
        Caller::Unauthenticated(address) => format!("call from {address}"),
    })
}

async fn attach(core: &Core) -> Result<tokio::sync::mpsc::Receiver<Incoming>, VelodError> {
    let revoked = core.cluster.revocations().nodes();
    core.velod.set_revoked(revoked).await?;
    core.velod.set_members(core.cluster.members()).await?;
    let calls = core.velod.serve().await?;
    // Only a hint for peers.
    let _ = core.velod.set_drained(core.cluster.drained.load(Ordering::Relaxed)).await;
    core.cluster.refresh_addresses().await;
    // Jobs of a previous control service still need sources.
    velo_runtime::spawn(Arc::clone(&core.transfers).adopt_all());
    Ok(calls)
}

async fn handle_call(layer: &dyn Layer, mut call: Incoming) {
    let core = layer.core();
    let payload = std::mem::take(&mut call.payload);
    let result = match call.from {
        Caller::Member(node) => {
            handle_member_request(layer, node, &payload).await.map(|reply| messages::encode(&reply))
        }
        Caller::Unauthenticated(address) => core.admission.handle_unauthenticated(address, &payload).await,
    };
    match &result {
        Ok(_) => core.metrics.calls_answered.inc(),
        Err(error) => {
            core.metrics.calls_refused.inc();
            tracing::info!(%error, code = ?error.code, from = ?call.from, "a call was refused");
        }
    }
    call.respond(result).await;
}

/// Decodes and checks the request of a member, and passes it to `layer`.
#[boxed]
pub async fn handle_member_request(
    layer: &dyn Layer,
    node: NodeId,
    payload: &[u8],
) -> Result<PeerResponse, Failure> {
    if layer.core().cluster.is_revoked(&node) {
        return Err(Failure::denied("this node is revoked"));
    }
    let request = decode_request(payload)?;
    // `check_release` sends this request, and the caller's record of this node may be outdated too.
    if !matches!(request, PeerRequest::Tables(_)) {
        layer.core().cluster.peers().check_release(node, CALL_TIMEOUT).await?;
    }
    match request {
        PeerRequest::Relay(relayed) => handle_relayed(layer, node, relayed).await,
        request => layer.handle(node, request).await,
    }
}

fn decode_request(payload: &[u8]) -> Result<PeerRequest, Failure> {
    let request: PeerRequest =
        messages::decode(payload).map_err(|error| Failure::new(FailureCode::Unsupported, error))?;
    if !request.within_limits() {
        return Err(Failure::invalid("the request exceeds the size limits of this node"));
    }
    Ok(request)
}

/// Serves a request, and passes it to further members meanwhile.
async fn handle_relayed(layer: &dyn Layer, from: NodeId, relayed: Relayed) -> Result<PeerResponse, Failure> {
    let request = decode_request(&relayed.request)?;
    let core = layer.core();
    if !request.may_be_relayed() {
        return Err(Failure::invalid("this request cannot be relayed"));
    }
    let peers = core.cluster.peers();
    let timeout = Duration::from_millis(relayed.timeout_ms.into());
    let (own, mut unacknowledged) = tokio::join!(
        layer.handle(from, request.clone()),
        relay::deliver(&peers, &relayed.others, &request, timeout)
    );
    if !own.is_ok_and(|response| response.is_acknowledgement()) {
        unacknowledged.push(core.node);
    }
    Ok(PeerResponse::Unacknowledged(unacknowledged))
}

#[async_trait]
impl Layer for Core {
    fn core(&self) -> &Core {
        self
    }

    async fn handle(&self, node: NodeId, peer_request: PeerRequest) -> Result<PeerResponse, Failure> {
        match peer_request {
            PeerRequest::Sync(peer_summary) => {
                let local_summary = self.sync.summary();
                if peer_summary.revoked_serial > local_summary.revoked_serial
                    || peer_summary.gossip_epoch > local_summary.gossip_epoch
                {
                    self.cluster.sync_wanted.notify_one();
                }
                Ok(self.sync.handle_sync(&peer_summary))
            }
            PeerRequest::Push(records) => {
                let mut refused = Vec::new();
                for (index, result) in (0..).zip(self.sync.apply_records(records).await) {
                    if let Err(error) = result {
                        tracing::debug!(error, from = %node.short(), "rejected an update from another node");
                        refused.push((index, Failure::other(error)));
                    }
                }
                Ok(if refused.is_empty() { PeerResponse::Done } else { PeerResponse::Refused(refused) })
            }
            PeerRequest::ChangeRef(change) => self.names.handle_forwarded(change).await,
            PeerRequest::Paxos(request) => self.names.handle_paxos(node, *request).await,
            PeerRequest::Have { ids, pulling } => {
                if pulling {
                    self.transfers.add_fetching_peer(node, &ids).await;
                    let mut directory = self.directory.index();
                    ids.iter()
                        .for_each(|id| directory.note_requester(velo_peers::directory::Key::of(id), node));
                }
                // The successors of a node that goes away must find its content.
                let stays = self.cluster.tenure_of(&self.node) == Tenure::Permanent;
                if stays && self.cluster.drained.load(Ordering::Relaxed) {
                    return Ok(PeerResponse::Drained);
                }
                self.transfers.holdings(&ids).await.map(PeerResponse::Have).map_err(Failure::from)
            }
            PeerRequest::Announce(signed) => self.directory.accept_announcement(node, signed).await,
            PeerRequest::Find { keys, pulling, limit: max } => {
                let max = usize::from(max).min(crate::directory::MAX_LISTED_HOLDERS);
                Ok(PeerResponse::HolderLists(self.directory.lookup_local(node, &keys, pulling, max)))
            }
            PeerRequest::FindPrefix(key_prefix) => {
                let mut holder_lists = messages::HolderLists::default();
                holder_lists.push(&self.directory.index().find_prefix(std::time::Instant::now(), key_prefix));
                Ok(PeerResponse::HolderLists(holder_lists))
            }
            PeerRequest::Invalidate { node: stale_holder, keys } => {
                let mut directory = self.directory.index();
                keys.iter().for_each(|key| _ = directory.invalidate(node, stale_holder, *key));
                Ok(PeerResponse::Done)
            }
            PeerRequest::Policies(peer_summary) => {
                let policies = self.replication.policies.lock();
                let now_ms = velo_runtime::now_ms();
                let differing = policies.page(&peer_summary, now_ms);
                Ok(PeerResponse::Policies { policies: differing, digests: policies.digests(now_ms) })
            }
            PeerRequest::Copies(ids) => {
                self.replication.copy_states(&ids).await.map(PeerResponse::Copies).map_err(Failure::from)
            }
            PeerRequest::Keep { keep, release } => {
                self.placer.handle_earlier_order(&keep, &release);
                Ok(PeerResponse::Done)
            }
            PeerRequest::Backup(BackupRequest::Push(records)) => {
                self.backup
                    .policies
                    .merge(records)
                    .await
                    .into_iter()
                    .try_for_each(|merged| merged.map(drop))?;
                Ok(PeerResponse::Done)
            }
            PeerRequest::Backup(BackupRequest::Pull(digests)) => Ok(PeerResponse::Backup(
                BackupResponse::Policies(self.backup.policies.lock().page(&digests, now_ms())),
            )),
            PeerRequest::Backup(BackupRequest::HasSeenFolder(key)) => {
                Ok(PeerResponse::Backup(BackupResponse::Seen(self.transfers.folder.has_seen(&key).await?)))
            }
            PeerRequest::Copy(inner) => self.placer.handle(inner).await,
            PeerRequest::Rollout(inner) => self.rollouts.handle(inner).await.map(PeerResponse::Rollout),
            PeerRequest::Retention(inner) => self.retention.handle(inner).await,
            PeerRequest::Access(inner) => Ok(self.access.handle(inner).await?),
            PeerRequest::Trees(ids) => Ok(PeerResponse::Trees(self.transfers.tree_holdings(&ids).await)),
            PeerRequest::Resolve(prefix) => {
                self.resolver.known_ids(&prefix).await.map(PeerResponse::Ids).map_err(Failure::from)
            }
            PeerRequest::HoldAuthority(copy) => {
                let result = self.admission.store_authority_copy(&copy).await;
                result.map(|()| PeerResponse::Done).map_err(Failure::from)
            }
            PeerRequest::ShareTokens(signed) => self
                .admission
                .accept_token_shares(&signed)
                .map(|()| PeerResponse::Done)
                .map_err(Failure::from),
            PeerRequest::Summary(hash) => Ok(PeerResponse::Equal(hash == self.sync.summary().hash())),
            PeerRequest::Tables(hash) => Ok(PeerResponse::Equal(hash == self.sync.tables_digest())),
            PeerRequest::Sweep { ids, max_age_ms } => Ok(PeerResponse::Swept(
                self.directory.sweeper.handle(&ids, Duration::from_millis(max_age_ms)).await,
            )),
            PeerRequest::Down => Ok(PeerResponse::Down(self.cluster.down_members())),
            PeerRequest::Network(NetworkRequest::Gossip(datagrams)) => {
                if let Some(gossip) = self.cluster.gossip.get() {
                    gossip.deliver(node, datagrams);
                }
                Ok(PeerResponse::Done)
            }
            PeerRequest::Network(NetworkRequest::Survey(nodes)) => {
                Ok(PeerResponse::Paths(survey_members(&self.cluster, &nodes).await))
            }
            PeerRequest::Admit(address, request) => {
                Ok(PeerResponse::Admitted(self.admission.handle_as_authority(address, &request).await))
            }
            PeerRequest::Clock => Ok(PeerResponse::Clock(now_ms())),
            PeerRequest::Renew { request } => {
                let absent = || Failure::denied("the cluster's authority is not on this node");
                let authority = self.admission.authority().ok_or_else(absent)?;
                let issued = authority.0.issue(&request, CERTIFICATE_LIFETIME);
                let (certified, certificate) = issued?;
                if certified != node {
                    return Err(Failure::denied("a node can renew only its own certificate"));
                }
                tracing::info!(node = %node.short(), "certificate renewed");
                Ok(PeerResponse::Certificate(certificate.to_vec()))
            }
            // Higher layers serve these, except for the reserved numbers.
            PeerRequest::Relay(_)
            | PeerRequest::Mapped(_)
            | PeerRequest::Names
            | PeerRequest::Reports
            | PeerRequest::Fetch
            | PeerRequest::SpotCheck
            | PeerRequest::Warm(_)
            | PeerRequest::Mirror(_)
            | PeerRequest::Hub(_)
            | PeerRequest::List(_)
            | PeerRequest::Download(_)
            | PeerRequest::Repository(_)
            | PeerRequest::Upload(_)
            | PeerRequest::Build(_)
            | PeerRequest::Leaving(_)
            | PeerRequest::Tunnel(..)
            | PeerRequest::Strain
            | PeerRequest::HasUploaded(..)
            | PeerRequest::Backup(_)
            | PeerRequest::Overview { .. }
            | PeerRequest::Usage
            | PeerRequest::TestContent { .. } => {
                Err(Failure::new(FailureCode::Unsupported, "this node has no service for the request"))
            }
        }
    }
}
