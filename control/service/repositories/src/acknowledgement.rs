//! Pushes that complete only when other nodes have them (`--ack`).
//!
//! Such a push is logged before Git changes a ref. A replica acknowledges the update after applying it. If
//! too few do so in time, the push is refused and the next update reverts it. With etcd, all pushes are
//! logged ahead in this way.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use velo_core::cluster::Cluster;
use velo_git::{Acknowledgement, Oid, Position, RefChange, RepositoryName, Update, VerifiedUpdate};
use velo_object::{BlobId, Failure, NodeId};
use velo_peers::payloads::{RepositoryRequest, RepositoryResponse};

use super::client::{Client, LOG_WRITE_TIMEOUT};
use super::error::RepositoryError;
use super::heads::Heads;
use super::primary::{Primary, UpdateDraft};
use super::registry::{LocalRepository, Registry};
use super::replica::Follower;

/// Maximum time for which a replica waits for an update before reporting it as missing.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(4);
/// Delay before a failed request is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The other nodes that may acknowledge an update, and the number of zones that must acknowledge it.
#[derive(Debug, PartialEq, Eq)]
struct AckQuorum {
    /// By zone.
    nodes_by_zone: BTreeMap<String, Vec<NodeId>>,
    required_zones: usize,
}

impl AckQuorum {
    /// `members` are the other nodes with their zones, reachable or not.
    fn for_update(update: &Update, own_zone: &str, members: impl Iterator<Item = (NodeId, String)>) -> Self {
        let mut groups: BTreeMap<String, Vec<NodeId>> = BTreeMap::new();
        for (node, zone) in members {
            if zone == own_zone || update.zones.is_empty() || update.zones.contains(&zone) {
                groups.entry(zone).or_default().push(node);
            }
        }
        let same_zone_nodes = groups.remove(own_zone).unwrap_or_default();
        match update.acknowledgement {
            Acknowledgement::Local => Self { nodes_by_zone: groups, required_zones: 0 },
            Acknowledgement::Zone => Self {
                nodes_by_zone: BTreeMap::from([(own_zone.to_owned(), same_zone_nodes)]),
                required_zones: 1,
            },
            // The primary's own zone already counts towards the majority.
            Acknowledgement::Quorum => {
                Self { required_zones: groups.len().div_ceil(2), nodes_by_zone: groups }
            }
        }
    }
}

/// Logs pushes ahead of Git, and collects their acknowledgements.
pub(super) struct Acknowledgements {
    pub(super) node: NodeId,
    /// Maximum wait for the acknowledgements of a push.
    pub(super) timeout: Duration,
    pub(super) cluster: Arc<Cluster>,
    pub(super) heads: Arc<Heads>,
    pub(super) registry: Arc<Registry>,
    pub(super) client: Arc<Client>,
    pub(super) follower: Arc<Follower>,
    pub(super) primary: Arc<Primary>,
}

impl Acknowledgements {
    /// Returns whether pushes are logged before Git applies them.
    pub(super) async fn logs_ahead(&self, repository: &LocalRepository) -> Result<bool, RepositoryError> {
        if self.heads.etcd().is_some() {
            return Ok(true);
        }
        let cached_level = repository.state.lock().acknowledgement;
        let level = match cached_level {
            Some(level) => level,
            None => {
                let head = self.heads.head_as_primary(&repository.name)?;
                let mut log = repository.log.lock().await;
                self.follower.ensure_loaded(repository, &mut log, head).await?;
                log.last.as_ref().expect("the log is loaded").update.acknowledgement
            }
        };
        Ok(level != Acknowledgement::Local)
    }

    /// Logs changes that Git is about to make, and waits for the required acknowledgements. `from` is the
    /// replica that forwarded the push.
    pub(super) async fn log_ahead(
        &self,
        repository: &Arc<LocalRepository>,
        changes: &[(String, Option<Oid>, Option<Oid>)],
        from: Option<NodeId>,
    ) -> Result<(), RepositoryError> {
        let verified = {
            let mut log = repository.log.lock().await;
            let head = self.heads.head_as_primary(&repository.name)?;
            self.follower.ensure_loaded(repository, &mut log, head).await?;
            let change = |(name, _, new): &(String, Option<Oid>, Option<Oid>)| RefChange {
                name: name.clone(),
                old: log.refs.get(name).copied(),
                new: *new,
            };
            let mut changes: Vec<RefChange> =
                changes.iter().map(change).filter(|change| change.old != change.new).collect();
            changes.sort_by(|one, other| one.name.cmp(&other.name));
            if !changes.is_empty() {
                let head_target = log.last.as_ref().expect("the log is loaded").update.head.clone();
                self.primary.append_changes(repository, &mut log, changes, head_target).await?;
            }
            log.last.clone().expect("the log is loaded")
        };
        self.wait_for_acknowledgement(&repository.name, &verified, from).await
    }

    async fn wait_for_acknowledgement(
        &self,
        name: &RepositoryName,
        verified: &VerifiedUpdate,
        from: Option<NodeId>,
    ) -> Result<(), RepositoryError> {
        let quorum = {
            let roster = self.cluster.roster();
            let others = roster.iter().filter(|entry| {
                entry.member.node() != self.node
                    && !entry.member.record.left
                    && entry.member.record.is_target()
            });
            let others = others.map(|entry| (entry.member.node(), entry.member.record.zone.clone()));
            AckQuorum::for_update(&verified.update, &self.cluster.profile.zone, others)
        };
        let timeout = self.timeout;
        let deadline = Instant::now() + timeout;
        let mut unconfirmed_zones = quorum.nodes_by_zone.clone();
        // The forwarding replica has the push already, and follows the log only after this call.
        unconfirmed_zones.retain(|_, nodes| !nodes.iter().any(|node| Some(*node) == from));
        let requests =
            quorum.nodes_by_zone.iter().flat_map(|(zone, nodes)| nodes.iter().map(move |node| (zone, *node)));
        let mut requests: FuturesUnordered<_> = requests
            .map(|(zone, node)| async move {
                self.poll_node(node, name, verified.position()).await;
                zone
            })
            .collect();
        while quorum.nodes_by_zone.len() - unconfirmed_zones.len() < quorum.required_zones {
            match timeout_at(deadline, requests.next()).await {
                Ok(Some(zone)) => _ = unconfirmed_zones.remove(zone),
                Ok(None) | Err(_) => {
                    return Err(RepositoryError::Unacknowledged {
                        name: name.clone(),
                        level: verified.update.acknowledgement,
                        zones: unconfirmed_zones.into_keys().collect::<Vec<_>>().join(", "),
                        timeout,
                    });
                }
            }
        }
        Ok(())
    }

    /// Polls a node until it has an update.
    async fn poll_node(&self, node: NodeId, name: &RepositoryName, update: Position) {
        loop {
            let request = RepositoryRequest::WaitForUpdate(name.clone(), update);
            match self.client.request(node, request, LONG_POLL_TIMEOUT * 2).await {
                Ok(RepositoryResponse::Head(_)) => return,
                // The node is behind or restarting.
                _ => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Waits until this node has an update, for at most [`LONG_POLL_TIMEOUT`].
    pub(super) async fn wait_for_update(
        &self,
        name: &RepositoryName,
        update: Position,
    ) -> Result<BlobId, RepositoryError> {
        self.heads.get(name)?;
        let mut recent = self.registry.get_or_insert(name).recent.subscribe();
        let result = timeout(LONG_POLL_TIMEOUT, recent.wait_for(|recent| recent.contains(update))).await;
        match result {
            Ok(Ok(_)) => Ok(update.id),
            _ => Err(RepositoryError::Refused(format!("update {} has not arrived yet", update.sequence))),
        }
    }

    /// Sets the acknowledgement level. A replica forwards the request to the primary, which logs it.
    pub(super) async fn set_acknowledgement(
        &self,
        name: &RepositoryName,
        level: Acknowledgement,
    ) -> Result<(), RepositoryError> {
        let head = self.heads.get(name)?;
        if head.primary != self.node {
            let request = RepositoryRequest::SetAcknowledgement(name.clone(), level);
            let response = self.client.request(head.primary, request, LOG_WRITE_TIMEOUT).await;
            let missing = |failure: Failure| RepositoryError::Missing {
                name: name.clone(),
                what: "the confirmation of the primary".to_owned(),
                reason: failure.message,
            };
            return response.map(drop).map_err(missing);
        }
        let repository = self.registry.get_or_insert(name);
        let mut log = repository.log.lock().await;
        self.follower.ensure_loaded(&repository, &mut log, head).await?;
        let last = &log.last.as_ref().expect("the log is loaded").update;
        if last.acknowledgement == level {
            return Ok(());
        }
        let (head, draft) = (
            self.heads.head_as_primary(name)?,
            UpdateDraft { acknowledgement: level, ..UpdateDraft::after(last) },
        );
        self.primary.append(&repository, &mut log, Some(head), draft).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn update(acknowledgement: Acknowledgement, zones: &[&str]) -> Update {
        Update {
            version: velo_git::UPDATE_VERSION,
            cluster: [0; 32],
            repository: "x".parse().expect("a name"),
            epoch: 0,
            sequence: 1,
            predecessors: Vec::new(),
            written_ms: 0,
            format: velo_git::ObjectFormat::Sha1,
            zones: zones.iter().map(|zone| (*zone).to_owned()).collect(),
            acknowledgement,
            head: String::new(),
            pack: None,
            lfs_files: Vec::new(),
            changes: Vec::new(),
            snapshot: velo_object::SizedBlob { blob: BlobId::of(b""), size_bytes: 0 },
        }
    }

    #[test]
    fn quorum_follows_from_level_and_zones() {
        use Acknowledgement::{Local, Quorum, Zone};
        let members = |zones: &[&str]| {
            let node = |(at, zone): (usize, &&str)| (NodeId::from_bytes([at as u8; 32]), (*zone).to_owned());
            zones.iter().enumerate().map(node).collect::<Vec<_>>()
        };
        let needs = |level, keep: &[&str], others: &[&str]| {
            let quorum = AckQuorum::for_update(&update(level, keep), "eu", members(others).into_iter());
            (quorum.required_zones, quorum.nodes_by_zone.into_keys().collect::<Vec<_>>().join(" "))
        };
        assert_eq!(needs(Local, &[], &["eu", "us"]).0, 0);
        assert_eq!(needs(Zone, &[], &["eu", "us"]), (1, "eu".to_owned()));
        // Including its own zone, the primary needs 2 of 3, 3 of 4, and 1 of 1.
        assert_eq!(needs(Quorum, &[], &["eu", "us", "us", "asia"]), (1, "asia us".to_owned()));
        assert_eq!(needs(Quorum, &[], &["us", "asia", "africa"]).0, 2);
        assert_eq!(needs(Quorum, &[], &["eu", "eu"]).0, 0);
        assert_eq!(needs(Quorum, &["us"], &["us", "asia"]), (1, "us".to_owned()), "asia keeps no replica");
    }
}
