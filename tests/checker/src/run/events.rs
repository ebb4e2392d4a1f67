//! Faults, and the changes that an operator makes to the cluster.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;
use tokio::time::sleep;
use velo_api::VoterView;

use super::{Run, backup, disasters};
use crate::content::Item;
use crate::disks::{Presence, files_below};
use crate::operation::{Action, Call, Operation, team_of};
use crate::oracle::{self, DETECTION_MS};
use crate::report::Promise;
use crate::world::{NodeIndex, REPAIR_AFTER, World};

/// The number of nodes with copies that count, below which no run shrinks.
const MIN_NODES: usize = 2;
/// The time that the voters get to spread over the zones.
const VOTER_DELAY: Duration = Duration::from_secs(30);
/// The time that a settled cluster gets for the copies that the model cannot require, such as those of a failed call.
const COPY_DELAY: Duration = Duration::from_secs(20);
/// The time in which each node applies its rules.
const RULE_DELAY: Duration = Duration::from_secs(35);
const DAY: Duration = Duration::from_hours(24);

impl<W: World> Run<'_, W> {
    /// Performs an operation, and returns whether it was possible.
    pub(super) async fn event(&mut self, operation: Operation) -> Result<bool> {
        match operation {
            Operation::Call(call) => return self.call(call).await,
            Operation::CrashDuring(call, delay) => {
                let is_interrupted = self.attempt(call, delay).await.is_err();
                self.take_down(call.node, false).await?;
                if let Action::Leave { .. } = call.action {
                    self.start(call.node).await?;
                    self.call(Call::local(call.node, Action::UndoDrain)).await?;
                }
                return Ok(is_interrupted);
            }
            Operation::PruneEverywhere => return self.prune_everywhere().await,
            Operation::Fill { node, stays_full } => {
                self.fill(node).await?;
                if !stays_full {
                    self.remove_ballast().await?;
                }
            }
            Operation::Join(settings) => {
                let sponsor = self.model.fleet.authority;
                self.world.add_node(&settings, Some(sponsor)).await.context("a node cannot join")?;
                let node = self.model.fleet.add(settings);
                self.model.last_setting_ms = self.world.now_ms();
                self.wait_for_agreement().await?;
                self.model.fleet.member(node).is_informed = self.model.fleet.is_informed(sponsor);
            }
            Operation::Retire { node, revokes } => return self.retire(node, revokes).await,
            Operation::Restart { node, drains } => self.restart(node, drains).await?,
            Operation::Stop(node) => self.take_down(node, true).await?,
            Operation::Crash(node) => self.take_down(node, false).await?,
            Operation::Start(node) => self.start(node).await?,
            Operation::LoseDisk { node, revokes } => return self.lose_disk(node, revokes).await,
            Operation::LoseZone(zone) => return self.lose_zone(&zone).await,
            Operation::Snapshot(node) => {
                self.take_down(node, false).await?;
                self.world.snapshot(node)?;
                self.archive = None;
                self.model.fleet.member(node).has_snapshot = true;
                self.model.duplicate_pins(node);
                self.start(node).await?;
            }
            Operation::Restore(node) => {
                self.take_down(node, false).await?;
                self.model.lose_disk(node);
                self.model.fleet.member(node).restored.clone_from(&self.model.erased);
                self.world.restore(node)?;
                self.start(node).await?;
            }
            Operation::Partition(side) => self.partition(&side).await?,
            Operation::Heal => self.heal(),
            Operation::SetClock { node, ahead_ms } => self.set_clock(node, ahead_ms),
            Operation::FailOrigin if self.model.fleet.is_origin_down => self.restore_origin()?,
            Operation::FailOrigin => {
                fs::rename(self.world.origin_dir(), self.hidden_origin())?;
                fs::write(self.world.origin_dir(), [])?;
                self.model.fleet.is_origin_down = true;
            }
            // Without a policy or content, nothing can tell the mount point from a new origin.
            Operation::UnmountOrigin
                if self.model.backup.policies.is_empty() || self.model.disks.origin.is_empty() =>
            {
                return Ok(false);
            }
            Operation::UnmountOrigin => {
                fs::rename(self.world.origin_dir(), self.hidden_origin())?;
                fs::create_dir(self.world.origin_dir())?;
                self.model.fleet.is_origin_down = true;
            }
            Operation::PassDay => {
                self.model.names.pass_day();
                self.pass_day().await;
                self.settle().await?;
            }
            Operation::EndBackup { node, names } => return Ok(backup::end(self, node, names).await),
            Operation::RestoreBackup(node) => return disasters::restore(self, node).await,
            Operation::ForgetBackup(node) => return Ok(disasters::forget(self, node).await),
            Operation::LoseCluster(founders) => disasters::lose_cluster(self, founders).await?,
            Operation::ArchiveCluster => disasters::archive(self).await?,
            Operation::ReturnToArchives => return disasters::return_to_archives(self).await,
            Operation::ExpireInOrigin { item, blob } => self.expire_in_origin(item, blob)?,
            Operation::BackUp { node, names, ack } => return Ok(backup::add(self, node, names, ack).await),
            Operation::PruneBackup(node) => return Ok(backup::prune(self.api(node)).await.is_ok()),
            Operation::VerifyBackup(node) => return Ok(backup::verify(self, node).await.is_ok()),
            Operation::Wait(duration) => sleep(duration).await,
            Operation::Settle if self.is_settled => {}
            Operation::Settle => self.settle().await?,
        }
        Ok(true)
    }

    pub(super) async fn end_faults(&mut self) -> Result<()> {
        self.heal();
        self.restore_origin()?;
        for node in self.model.fleet.select(|member| member.ahead_ms != 0) {
            self.set_clock(node, 0);
        }
        for node in self.model.fleet.select(|member| !member.is_up) {
            self.start(node).await?;
        }
        self.remove_ballast().await
    }

    async fn partition(&mut self, side: &[NodeIndex]) -> Result<()> {
        let mut voters = Vec::<VoterView>::new();
        if let Some(&node) = self.model.fleet.select(|member| member.is_informed).first() {
            voters = self.api(node).get("voters").await?;
        }
        self.world.partition(side);
        let fleet = &mut self.model.fleet;
        fleet.is_partitioned = true;
        fleet.isolate(side, self.world.now_ms());
        // The smaller side may have most of the voters.
        let is_voter = |name: &str| voters.iter().any(|voter| voter.name == name);
        let informed = fleet.select(|member| member.is_informed && is_voter(&member.settings.name));
        if !voters.is_empty() && 2 * informed.len() <= voters.len() {
            fleet.isolate(&fleet.select(|_| true), self.world.now_ms());
        }
        Ok(())
    }

    pub(super) fn heal(&mut self) {
        if std::mem::take(&mut self.model.fleet.is_partitioned) {
            self.world.partition(&[]);
            self.model.fleet.reunited_ms = self.world.now_ms() + DETECTION_MS;
            self.model.fleet.last_fault_ms = self.world.now_ms();
        }
    }

    fn set_clock(&mut self, node: NodeIndex, ahead_ms: i64) {
        self.world.set_clock(node, ahead_ms);
        if ahead_ms < std::mem::replace(&mut self.model.fleet.member(node).ahead_ms, ahead_ms) {
            self.model.delay_releases(node);
        }
        self.model.fleet.isolate(&[node], self.world.now_ms());
    }

    /// The nodes see each event before and after the step, and are given the time to act on its age.
    pub(super) async fn pass_day(&mut self) {
        sleep(RULE_DELAY).await;
        self.world.skip_time(DAY + DAY / 24);
        sleep(RULE_DELAY).await;
    }

    pub(super) fn restore_origin(&mut self) -> Result<()> {
        if std::mem::take(&mut self.model.fleet.is_origin_down) {
            let stand_in = self.world.origin_dir();
            if stand_in.is_dir() { fs::remove_dir_all(stand_in) } else { fs::remove_file(stand_in) }?;
            fs::rename(self.hidden_origin(), self.world.origin_dir())?;
        }
        Ok(())
    }

    fn expire_in_origin(&mut self, item: Item, index: usize) -> Result<()> {
        let blob = self.model.catalog[item].blobs[index];
        self.model.backup.expired.insert(blob);
        let files = files_below(&self.origin_files());
        files.iter().filter(|path| path.ends_with(blob.to_hex())).try_for_each(fs::remove_file)?;
        self.excuse_origin_losses();
        Ok(())
    }

    /// Records the copies that the origin has lost since it was last read.
    fn excuse_origin_losses(&mut self) {
        let before = self.model.disks.clone();
        self.model.disks.read_origin(&self.origin_files());
        self.model.excuse_origin_losses(&before);
    }

    pub(super) async fn start(&mut self, node: NodeIndex) -> Result<()> {
        // A node refuses to start while its certificate seems invalid.
        self.world.set_clock(node, 0);
        self.world.start(node).await.context("a node does not start")?;
        let member = self.model.fleet.member(node);
        member.is_up = true;
        self.world.set_clock(node, member.ahead_ms);
        Ok(())
    }

    async fn halt(&mut self, node: NodeIndex, is_orderly: bool) -> Result<()> {
        self.observe().await?;
        if is_orderly {
            // A short-lived node hands its content over.
            if self.model.fleet.members[&node].settings.is_short_lived {
                self.model.hand_over(node);
            }
            self.world.stop(node).await;
        } else {
            self.world.crash(node).await;
        }
        self.model.fleet.member(node).is_up = false;
        Ok(())
    }

    pub(super) async fn take_down(&mut self, node: NodeIndex, is_orderly: bool) -> Result<()> {
        self.halt(node, is_orderly).await?;
        self.model.fleet.isolate(&[node], self.world.now_ms());
        Ok(())
    }

    async fn restart(&mut self, node: NodeIndex, drains: bool) -> Result<()> {
        if self.is_settled {
            sleep(COPY_DELAY).await;
            self.observe().await?;
        }
        let before = self.model.disks.clone();
        if drains {
            self.call(Call::local(node, Action::Drain)).await?;
        }
        let stopped_at = tokio::time::Instant::now();
        self.halt(node, true).await?;
        self.start(node).await?;
        if drains {
            self.call(Call::local(node, Action::UndoDrain)).await?;
        }
        if !self.model.fleet.is_calm() {
            self.model.fleet.isolate(&[node], self.world.now_ms());
            return Ok(());
        }
        self.wait_for_agreement().await?;
        let fleet = &self.model.fleet;
        let keeps_place =
            !fleet.members[&node].settings.is_short_lived && stopped_at.elapsed() < REPAIR_AFTER / 2;
        if self.is_settled && keeps_place && fleet.has_ample_space() {
            sleep(Duration::from_secs(2)).await;
            self.check(|model| oracle::nothing_moved(model, &before)).await?;
        }
        Ok(())
    }

    /// Returns whether the cluster can do without a node, after the operator has copied its authority.
    async fn can_spare(&mut self, node: NodeIndex) -> bool {
        let mut others = self.model.fleet.counting();
        others.retain(|&other| other != node);
        if others.len() < MIN_NODES {
            return false;
        }
        if node == self.model.fleet.authority {
            let heir = others[others.len() - 1];
            if let Err(error) =
                self.api(node).post("cluster/authority", json!({ "node": format!("n{heir}") })).await
            {
                self.log(format!("  the authority stays: {error}"));
                return false;
            }
            self.model.fleet.authority = heir;
            self.model.fleet.member(heir).has_snapshot = false;
        }
        true
    }

    async fn retire(&mut self, node: NodeIndex, revokes: bool) -> Result<bool> {
        if !self.can_spare(node).await {
            return Ok(false);
        }
        let current = self.current_versions(&[node]).await?;
        let before = self.model.disks.clone();
        // Without `--strict`, a node leaves with a warning if too few nodes are up for a policy.
        let action = Action::Leave { is_strict: !self.model.fleet.is_calm() };
        if !self.call(Call::local(node, action)).await? {
            self.call(Call::local(node, Action::UndoDrain)).await?;
            return Ok(false);
        }
        self.halt(node, true).await?;
        self.dispose(node, revokes).await;
        self.check(|model| oracle::last_copies(model, &before, &current, action)).await?;
        self.check_claims(Some(Promise::Leaving)).await?;
        Ok(true)
    }

    async fn lose_disk(&mut self, node: NodeIndex, revokes: bool) -> Result<bool> {
        if !self.can_spare(node).await {
            return Ok(false);
        }
        let counts = self.model.fleet.counting().contains(&node);
        self.halt(node, !counts).await?;
        self.model.lose_disk(node);
        self.model.fleet.recent_losses += usize::from(counts);
        self.dispose(node, revokes).await;
        Ok(true)
    }

    async fn dispose(&mut self, node: NodeIndex, revokes: bool) {
        self.world.destroy(node);
        self.model.remove_node(node);
        self.model.fleet.isolate(&[], self.world.now_ms());
        let authority = self.model.fleet.authority;
        if revokes
            && self.model.fleet.members[&authority].is_up
            && let Err(error) =
                self.api(authority).post("cluster/revoke", json!({ "node": format!("n{node}") })).await
        {
            self.log(format!("  not revoked: {error}"));
        }
    }

    async fn lose_zone(&mut self, zone: &str) -> Result<bool> {
        let fleet = &self.model.fleet;
        let permanent = fleet.select(|member| !member.settings.is_short_lived);
        let lost = fleet.select(|member| member.settings.zone == zone);
        let survivors = Vec::from_iter(permanent.iter().copied().filter(|node| !lost.contains(node)));
        let names = &self.model.names;
        let unconstrained = names.current.keys().into_iter().find_map(|name| {
            let has_ack = names.policy_values(name, |policy| policy.ack).any(|ack| ack > 0);
            let item =
                names.current.certain(name).filter(|item| !has_ack && !self.model.doomed.contains(item))?;
            // Near a purge, a name can be pointed only to content that a reachable node has.
            let holders = self.model.disks.holders(&self.model.catalog[item], Presence::Pinned);
            let is_accepted = !self.model.has_purged || holders.iter().any(|node| survivors.contains(node));
            (is_accepted && !names.may_have_quota(team_of(name))).then_some(Action::SwapName { item, name })
        });
        let has_majority = fleet.zones(&survivors).len() >= 2 && 2 * survivors.len() > permanent.len();
        let Some(action) = unconstrained.filter(|_| has_majority) else { return Ok(false) };
        sleep(VOTER_DELAY).await;
        for node in lost {
            self.take_down(node, false).await?;
        }
        sleep(Duration::from_millis(DETECTION_MS)).await;
        let has_succeeded = self.call(Call::local(survivors[0], action)).await?;
        let kind = "a conditional write fails after the loss of a zone";
        self.report
            .record([Promise::Progress.requires(has_succeeded, kind, || format!("{survivors:?} are up"))]);
        Ok(true)
    }
}
