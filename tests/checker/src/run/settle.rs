//! Lets the cluster recover, and checks what is promised to happen eventually.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use velo_api::{
    DiskUsage, PeerState, PeerView, PrefixView, RefView, ReplicationView, RetentionView, RolloutPolicyView,
    StoredItem, VoterView,
};

use super::{Run, backup, usage};
use crate::client::api::{Api, retry};
use crate::client::bucket::{Bucket, has_etag};
use crate::content::Shape;
use crate::model::{Model, Owner, Place};
use crate::operation::{Policy, Rule, TEAMS};
use crate::oracle;
use crate::report::Promise;
use crate::world::{REPAIR_AFTER, World, zone_index};

/// The time within which a healthy cluster must do what it promises to do eventually.
const DEADLINE: Duration = Duration::from_secs(180);
/// The time after the last fault at which all nodes have noticed it, and may have begun the repair.
const RECOVERY_MS: u64 = REPAIR_AFTER.as_millis() as u64 + oracle::DETECTION_MS;
/// The time that a new rule or policy gets to pin its copies. Until then, the pins of other owners can pass for them.
const PLACEMENT_MS: u64 = 5000;
/// The time that a purge gets to continue after the revocation of the nodes that it waits for.
const PURGE_DELAY: Duration = Duration::from_secs(20);

/// The settings that one node lists. They show which of several uncertain writes has won.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Listing {
    names: BTreeMap<String, String>,
    pub(super) rules: BTreeMap<String, Rule>,
    policies: BTreeMap<String, Policy>,
    pub(super) quotas: BTreeMap<String, u64>,
    id_policies: BTreeMap<String, usize>,
    tokens: usize,
    /// `None` if the node cannot list the objects, because their published tree is lost.
    etags: Option<BTreeMap<String, String>>,
}

impl Listing {
    async fn read(api: Api<'_, impl World>) -> Result<Self> {
        let name = |view: RefView| (view.name, view.id);
        let rule = |RetentionView { names, keep, .. }| {
            (names, Rule { versions: keep.versions as usize, age_ms: keep.age_ms })
        };
        let policy = |RolloutPolicyView { name, targets, .. }| {
            let zone = targets.zones.keys().find_map(|zone| zone_index(zone));
            (name, Policy { copies: targets.copies.into(), ack: targets.ack.unwrap_or(0).into(), zone })
        };
        let quota = |view: PrefixView| Some((view.prefix, view.quota_bytes?));
        let id_policy = |view: ReplicationView| (view.id, view.desired.into());
        Ok(Self {
            names: api.get::<Vec<_>>("refs").await?.into_iter().map(name).collect(),
            rules: api.get::<Vec<_>>("retention").await?.into_iter().map(rule).collect(),
            policies: api.get::<Vec<_>>("rollouts").await?.into_iter().map(policy).collect(),
            quotas: api.get::<Vec<_>>("prefixes").await?.into_iter().filter_map(quota).collect(),
            id_policies: api.get::<Vec<_>>("replication").await?.into_iter().map(id_policy).collect(),
            tokens: api.get::<Vec<Value>>("tokens").await?.len(),
            etags: Bucket(api).etags().await.ok().map(BTreeMap::from_iter),
        })
    }

    /// Ends the model's uncertainty, and returns the names and keys whose acknowledged write is lost.
    fn resolve(&self, model: &mut Model) -> Vec<&'static str> {
        let Model { catalog, names, objects, id_policies, claims, .. } = model;
        id_policies.forget(|(item, _)| !self.id_policies.contains_key(&catalog[item].id.to_string()));
        let mut lost = names.current.resolve(|name| catalog.find(self.names.get(name)?));
        lost.extend(names.rules.resolve(|names| self.rules.get(names).copied()));
        lost.extend(names.policies.resolve(|names| self.policies.get(names).copied()));
        let quotas = names.quotas.resolve(|team| self.quotas.get(TEAMS[team]).copied());
        lost.extend(quotas.into_iter().map(|team| TEAMS[team]));
        if let Some(etags) = &self.etags {
            lost.extend(objects.resolve(|key| {
                let etag = etags.get(key)?;
                let mut objects = catalog.items().rev().filter(|&item| catalog[item].shape == Shape::Object);
                objects.find(|&item| has_etag(&catalog[item].root, etag))
            }));
            claims.retain(|claim| !matches!(claim.owner, Owner::Upload(key) if lost.contains(&key)));
        }
        lost
    }
}

impl<W: World> Run<'_, W> {
    pub(super) async fn settle(&mut self) -> Result<()> {
        let occasion = (!self.model.fleet.is_calm()).then_some(Promise::Faults);
        self.end_faults().await?;
        let recovered_ms = self.model.fleet.last_fault_ms + RECOVERY_MS;
        let recovered_ms = recovered_ms.max(self.model.last_setting_ms + PLACEMENT_MS);
        sleep(Duration::from_millis(recovered_ms.saturating_sub(self.world.now_ms()).max(1000))).await;
        if self.model.has_waiting_purge {
            self.wait_for_agreement().await?;
            self.revoke_former_nodes().await?;
            sleep(PURGE_DELAY).await;
        }
        let listing = self.wait_for_agreement().await?;
        self.revoke_lost_voters().await?;
        self.check_claims(occasion).await?;

        let lost = listing.resolve(&mut self.model);
        let details = || format!("{lost:?} in {listing:?}");
        self.report.record([Promise::Faults.requires(
            lost.is_empty(),
            "an acknowledged write is undone",
            details,
        )]);
        self.model.end_period();

        self.wait_for_goals().await?;
        for (item, owner, copies) in oracle::policy_goals(&self.model, self.world.now_ms()) {
            self.model.claim(item, owner, Place::Copies(copies));
        }
        self.forget_broken_claims();
        Ok(())
    }

    /// Waits until all nodes see each other, and list the same settings.
    pub(super) async fn wait_for_agreement(&self) -> Result<Listing> {
        let fleet = &self.model.fleet;
        let names = BTreeSet::from_iter(fleet.members.values().map(|member| member.settings.name.clone()));
        let compare = async || {
            let first = Listing::read(self.api(fleet.authority)).await?;
            for node in fleet.up().into_iter().rev() {
                let mut peers: Vec<PeerView> = self.api(node).get("peers").await?;
                peers.retain(|peer| peer.state == PeerState::Alive);
                let missing = &names - &peers.into_iter().map(|peer| peer.name).collect();
                ensure!(missing.is_empty(), "n{node} does not see {missing:?}");
                let listing = Listing::read(self.api(node)).await?;
                ensure!(listing == first, "n{node} has {listing:?}, and n{} has {first:?}", fleet.authority);
            }
            Ok(first)
        };
        Box::pin(retry(DEADLINE, compare)).await.context("the nodes do not agree")
    }

    /// Follows the manual for lost nodes if most voters are among them: it revokes those.
    async fn revoke_lost_voters(&mut self) -> Result<()> {
        let voters: Vec<VoterView> = self.api(self.model.fleet.authority).get("voters").await?;
        let lost = Vec::from_iter(voters.iter().filter(|voter| voter.state != PeerState::Alive));
        for voter in lost.iter().filter(|_| 2 * lost.len() >= voters.len()) {
            let request = json!({ "node": voter.node });
            let result = self.api(self.model.fleet.authority).post("cluster/revoke", request).await;
            self.log(format!("  the lost voter {} is revoked: {result:?}", voter.name));
        }
        Ok(())
    }

    /// Follows the manual for all nodes that are lost or have left: it revokes them. The others must see each other.
    pub(super) async fn revoke_former_nodes(&mut self) -> Result<()> {
        let peers: Vec<PeerView> = self.api(self.model.fleet.authority).get("peers").await?;
        for peer in peers.iter().filter(|peer| !matches!(peer.state, PeerState::Alive | PeerState::Revoked)) {
            let request = json!({ "node": peer.node });
            let result = self.api(self.model.fleet.authority).post("cluster/revoke", request).await;
            self.log(format!("  the former node {} is revoked: {result:?}", peer.name));
        }
        Ok(())
    }

    /// Adds the owners of all pins to the trace. They tell which mechanism has kept too much.
    pub(super) async fn log_pins(&mut self) {
        for node in self.model.fleet.up() {
            self.log(format!("  n{node} pins the files {}", self.model.disks.describe_pins(node)));
            let Ok(usage) = self.api(node).get::<DiskUsage>("du?items=true").await else { continue };
            for StoredItem { id, name, version, owners, .. } in usage.items {
                if !owners.is_empty() {
                    self.log(format!("  n{node} pins {id:.13} ({name:?}, {version:?}) for {owners:?}"));
                }
            }
        }
    }

    async fn wait_for_goals(&mut self) -> Result<()> {
        let started_at = Instant::now();
        let started_ms = self.world.now_ms();
        loop {
            self.check_claims(None).await?;
            let mut verdicts = oracle::repair(&self.model, self.world.now_ms());
            verdicts.extend(oracle::release(&self.model, started_ms));
            verdicts.extend(oracle::erasure(&self.model, self.world));
            verdicts.extend(backup::goals(self).await?);
            verdicts.extend(usage::compare(self).await);
            let is_met = verdicts
                .iter()
                .flat_map(|verdict| &verdict.failure)
                .all(|failure| self.report.has(&failure.title));
            if is_met || started_at.elapsed() >= DEADLINE {
                if !is_met {
                    self.log_pins().await;
                }
                self.report.record(verdicts);
                return Ok(());
            }
            sleep(Duration::from_secs(1) + started_at.elapsed() / 3).await;
        }
    }
}
