//! One pass over everything that depends on a leaving node. Each step can be repeated, and asks the other members anew.

use std::collections::HashSet;
use std::sync::Arc;

use velo_api::{LeavingOptions, Remainder};
use velo_core::Core;
use velo_core::leaving::{Outcome, RootHandover, Roots, Successors, hand_over_archive};
use velo_core::replication::{LastCopy, Unmet};
use velo_endpoints::uploads::Uploads;
use velo_object::{Failure, NodeId, ObjectId};
use velo_order::Order as _;
use velo_peers::membership::{RosterEntry, Tenure};
use velo_repositories::Repositories;
use velo_socket::Owner;
use velo_upstream::imports::Succession;

use super::progress::{Progress, Step};

/// The services that a pass works on.
pub(super) struct Steps {
    pub(super) core: Core,
    pub(super) roots: RootHandover,
    pub(super) uploads: Arc<Uploads>,
    pub(super) repositories: Arc<Repositories>,
    pub(super) succession: Arc<Succession>,
}

/// The last copies that policies keep on this node.
#[derive(Default)]
struct LastCopies {
    /// Those that another member is to keep for the same policy.
    ordered: HashSet<ObjectId>,
    /// The others, which move like pins.
    others: Roots,
}

impl Steps {
    /// Runs all steps. Returns whether nothing that existed at the start depends on this node any longer.
    pub(super) async fn pass(&self, options: LeavingOptions, progress: &Progress) -> bool {
        let content = async {
            let mut last = LastCopies::default();
            progress.record(Step::Policies, self.policies(options.strict, &mut last).await);
            progress.record(Step::Roots, self.content(last, progress).await);
        };
        let uploads = async {
            progress
                .record(Step::Uploads, self.uploads.hand_over(options.strict).await.map_err(Failure::from))
        };
        let repositories =
            async { progress.record(Step::Repositories, Ok(self.repositories.succession.hand_over().await)) };
        tokio::join!(content, uploads, repositories);
        progress.record(Step::History, Ok(hand_over_archive(&self.core, &self.roots).await));
        // A node that may return answers for its own downloads.
        let mappings =
            if options.for_good { self.succession.hand_over().await } else { Ok(Outcome::default()) };
        progress.record(Step::Mappings, mappings);
        progress.record(Step::Roles, self.records_and_roles().await);
        progress.is_clean()
    }

    /// Hands over the roots and records that are new since the last pass.
    pub(super) async fn flush(&self) -> Result<(), Failure> {
        let outcome = self.roots.hand_over(self.roots.owned().await?, false, &|_, _| {}).await;
        self.push_records().await?;
        outcome.remaining.first().map_or(Ok(()), |first| Err(Failure::unavailable(first)))
    }

    /// Hands over the roots and uploads of a node that is about to stop.
    pub(super) async fn rescue(&self) -> Result<(), Failure> {
        let roots = async {
            if self.roots.owned().await?.is_empty() {
                return Ok(());
            }
            let flushed = self.flush().await;
            hand_over_archive(&self.core, &self.roots).await;
            flushed
        };
        let (roots, uploads) = tokio::join!(roots, self.uploads.hand_over(false));
        uploads?.remaining.first().map_or(roots, |first| Err(Failure::unavailable(first)))
    }

    /// Checks the policies, which the placement repairs.
    async fn policies(&self, is_strict: bool, last: &mut LastCopies) -> Result<Outcome, Failure> {
        let mut outcome = Outcome::default();
        let successors = Successors::of(&self.core.cluster);
        let rank = |id: ObjectId, holders: &[NodeId]| successors.ranked(&id.to_string(), holders);
        for Unmet { id, name, required, counted, attainable, reason, last_copy } in
            self.core.placer.unmet_without_self(&rank).await?
        {
            let what = name.as_ref().map_or_else(|| id.to_string(), ToString::to_string);
            let copies = format!("{counted} of {required} copies are elsewhere");
            last.ordered.extend((last_copy == Some(LastCopy::Ordered)).then_some(id));
            if counted < attainable {
                outcome.remaining.push(Remainder::moving(what, format!("{copies}: {reason}")));
                continue;
            }
            if last_copy == Some(LastCopy::Ordered) && !is_strict {
                outcome.remaining.push(Remainder::moving(what, "another node is fetching it"));
                continue;
            }
            outcome.record_shortage(what, &copies, &reason, is_strict);
            // A stuck copy gets one more attempt, which also names the obstacle.
            if last_copy.is_some() && !is_strict {
                last.others
                    .entry(id)
                    .or_default()
                    .push(name.map_or(Owner::Pin, |name| Owner::Version(name.into())));
            }
        }
        Ok(outcome)
    }

    async fn content(&self, last: LastCopies, progress: &Progress) -> Result<Outcome, Failure> {
        let mut roots = last.others;
        let versions = self.roots.last_copies(&self.uploads.handover.bases()).await?;
        roots.extend(versions.into_iter().filter(|(id, _)| !last.ordered.contains(id)));
        let mut published = Outcome::default();
        self.uploads.handover.move_publications(&mut roots, &mut published).await?;
        roots.extend(self.roots.owned().await?);
        let mut outcome =
            self.roots.hand_over(roots, true, &|count, first| progress.set_copying(count, first)).await;
        outcome.remaining.extend(published.remaining);
        Ok(outcome)
    }

    /// Synchronises names, tables, journals and forges with a member that stays. Returns that member.
    async fn push_records(&self) -> Result<NodeId, Failure> {
        let Core { cluster, names, sync, .. } = &self.core;
        let voters = names.voters();
        let mut nodes = Successors::of(cluster).all();
        nodes.order_by_key(|node| !voters.contains(node));
        let push = |node| async move {
            self.uploads.handover.push_journals(node).await?;
            self.repositories.succession.push_forges(node).await?;
            // This also brings the member's newest record.
            sync.sync_with(node).await?;
            let stays = cluster.tenure_of(&node) == Tenure::Permanent;
            stays.then_some(()).ok_or_else(|| {
                Failure::unavailable(format!("node {} is leaving too", cluster.describe(&node)))
            })
        };
        Successors::first(nodes, push).await
    }

    async fn records_and_roles(&self) -> Result<Outcome, Failure> {
        let Core { access, admission, cluster, names, .. } = &self.core;
        let mut outcome = Outcome::default();
        let is_other =
            |entry: &&RosterEntry| entry.member.node() != cluster.node && !entry.member.record.is_ephemeral();
        let stays = |entry: &RosterEntry| cluster.tenure(entry) == Tenure::Permanent;
        if admission.authority().is_some() && !cluster.roster().authority_holders().any(stays) {
            let text = "no remaining node holds the cluster's authority: before you remove this one, run \
                        `velo cluster authority add NODE` or `velo cluster export FILE`";
            outcome.warnings.push(text.to_owned());
        }
        if cluster
            .roster()
            .iter()
            .filter(is_other)
            .all(|entry| entry.member.record.left && entry.member.record.is_leaving())
        {
            outcome.warnings.push("this is the last permanent node, so the names end with it".to_owned());
            return Ok(outcome);
        }
        // The vote is read first, because a voter still receives names that others may lack.
        if names.is_voter() {
            outcome.remaining.push(Remainder::blocked(
                "the vote",
                "no other node has taken it yet, see `velo ref voters`",
            ));
        }
        let pushed = async { Ok::<_, Failure>(access.authors.copy_to(self.push_records().await?).await?) };
        outcome.record("names and other records", 0, pushed.await);
        Ok(outcome)
    }
}
