//! Decides what one purge erases on this node: it adds what only this node knows, and spares what came later.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use velo_object::{BlobId, Failure, NodeId, ObjectId, ObjectKind};
use velo_peers::retention::order::{
    Order, OrderRequest, OrderResponse, Relation, Target, Use, Users, Verdict,
};
use velo_runtime::now_ms;
use velo_socket::{Claim, Owner};

use super::context::Context;
use super::pins::{self, Pins};
use super::progress::{Progress, Stage};
use super::search::{self, Deltas};

/// A purge on which this node is working.
pub(super) struct Scope<'a> {
    pub(super) context: &'a Context,
    pub(super) number: u64,
    pub(super) order: Arc<Order>,
    pub(super) progress: Progress,
}

impl Scope<'_> {
    pub(super) async fn save(&self) {
        self.context.ledger.save(self.number, &self.progress).await;
    }

    /// Observes the pins and the content that this node has when it hears of the purge.
    pub(super) async fn begin(&mut self) -> Result<(), Failure> {
        let order = Arc::clone(&self.order);
        self.progress.stage = Stage::Begun;
        self.progress.is_timed = order.is_timed;
        self.progress.spared.clone_from(&order.spared);
        self.progress.policies.clone_from(&order.policies);
        self.progress.add_files(order.purge.files.iter().copied());
        self.add_roots(order.purge.roots.iter().copied().collect(), false).await?;
        self.add_remains().await
    }

    /// Lists all files again, because a root was fetched from a member that had not erased it yet.
    pub(super) async fn resume(&mut self) {
        self.progress.add_files(self.order.purge.files.iter().copied());
        for root in self.progress.roots.clone() {
            let files = self.files_of(root).await;
            self.progress.add_files(files);
        }
    }

    async fn files_of(&self, root: ObjectId) -> Vec<BlobId> {
        let mut files = vec![root.blob];
        if root.kind == ObjectKind::Tree {
            files.extend(self.context.locator.local_parts(root.blob).await.unwrap_or_default().files);
        }
        files
    }

    /// Adds roots with their present pins. The order cannot have observed the policies of `unlisted` ones. Those count as
    /// earlier, unless the content was put after the purge.
    async fn add_roots(&mut self, mut roots: BTreeSet<ObjectId>, unlisted: bool) -> Result<(), Failure> {
        roots.retain(|root| !self.progress.roots.contains(root) && !self.progress.spared.contains(root));
        if roots.is_empty() {
            return Ok(());
        }
        let mut pins = pins::of(&self.context.velod, &roots).await?;
        let later = self.later_times();
        for root in roots {
            let is_put_later = pins.get(&root).is_some_and(|claims| claims.iter().any(&later));
            if let Some(mut claims) = pins.remove(&root) {
                claims.retain(|claim| !later(claim) && !self.is_foreign(&root, &claim.owner));
                self.progress.pins.insert(root, claims);
            }
            if self.order.is_timed {
                self.progress.policies.insert(root, self.order.purge.cutoff_ms);
            } else if unlisted
                && !is_put_later
                && let Some(version) = search::policy_version(self.context, &root)
            {
                self.progress.policies.insert(root, version);
            }
            let files = self.files_of(root).await;
            self.progress.add_files(files);
            self.progress.roots.insert(root);
        }
        Ok(())
    }

    /// Returns whether an owner keeps a root although it precedes the purge.
    fn is_foreign(&self, root: &ObjectId, owner: &Owner) -> bool {
        match owner {
            Owner::Repository(_) => self.order.target != Target::Id,
            _ => owner.name().is_none() && self.order.inferred.contains(root),
        }
    }

    /// Returns a test for the pins that were set after the purge, but before this node observed them. It compares
    /// the age of the pin with that of the purge, so the clocks of the nodes may differ.
    fn later_times(&self) -> impl Fn(&Claim) -> bool + use<> {
        let age_ms = self.context.log.age(self.number).as_millis() as u64;
        let recent = now_ms().saturating_sub(age_ms) + 1..=now_ms();
        let cutoff_ms = if self.order.is_timed { self.order.purge.cutoff_ms } else { u64::MAX };
        move |claim| recent.contains(&claim.since_ms) || claim.since_ms > cutoff_ms
    }

    /// Adds the versions and uploads of the name that the writer of the order could not find.
    async fn add_remains(&mut self) -> Result<(), Failure> {
        let order = Arc::clone(&self.order);
        let Some(name) = order.name() else { return Ok(()) };
        let mut remains = search::remains(self.context, name, Some(&order)).await?;
        remains.ids.retain(|id| !self.progress.roots.contains(id) && !self.progress.spared.contains(id));
        if !order.is_timed {
            let deltas = Deltas::load(self.context).await?;
            let users =
                search::users(self.context, &deltas.ancestors(&remains.ids, &BTreeSet::new())).await?;
            remains.ids.extend(deltas.ancestors(&remains.ids, &users.foreign_to(name)));
            self.progress.add_files(remains.objects);
        }
        self.add_roots(remains.ids, true).await
    }

    /// Learns what the voters and the awaited members know. Fails while one of those does not respond.
    pub(super) async fn clear(&mut self, voters: &[NodeId], deltas: &Deltas) -> Result<(), Failure> {
        if self.progress.stage == Stage::Begun {
            self.learn_age(voters).await;
            self.progress.stage = Stage::CaughtUp;
        }
        if self.progress.stage == Stage::CaughtUp {
            self.hear_awaited(deltas).await?;
            self.add_remains().await?;
            self.progress.stage = Stage::Cleared;
        }
        // Later on, the remaining files belong to other content, and so do their new deltas.
        let files = match self.progress.stage {
            Stage::Cleared => &self.progress.files,
            _ => &BTreeSet::new(),
        };
        self.add_roots(deltas.touching(&self.progress.roots, files), true).await
    }

    async fn learn_age(&mut self, voters: &[NodeId]) {
        let context = self.context;
        for node in voters.iter().filter(|node| **node != context.cluster.node) {
            if let Some(OrderResponse::AgeMs(age_ms)) =
                context.ask(*node, OrderRequest::Age(self.number)).await
            {
                context.log.raise_age(self.number, Duration::from_millis(age_ms));
            }
        }
        let later = self.later_times();
        self.progress.pins.values_mut().for_each(|claims| claims.retain(|claim| !later(claim)));
        if let Some((name, uploads)) = self.order.name().zip(context.uploads()) {
            uploads.abort(name, context.log.age(self.number));
        }
    }

    async fn hear_awaited(&mut self, deltas: &Deltas) -> Result<(), Failure> {
        let context = self.context;
        for node in self.order.awaited.clone() {
            if node == context.cluster.node || !context.may_write(&node) {
                continue;
            }
            let absent = || {
                Failure::unavailable(format!(
                    "{} does not respond, and may have given the content a name: start or revoke that node, \
                     or purge again without --wait-for-absent",
                    context.cluster.name_of(&node)
                ))
            };
            if !context.cluster.reachable_members().contains(&node) || !context.synchronise(node).await {
                return Err(absent());
            }
            let users = context.users_on(node, &self.progress.roots, true).await.ok_or_else(absent)?;
            self.spare_named(&users, deltas).await?;
        }
        Ok(())
    }

    /// Spares the roots that names keep. Fails if that is not decided for one of them.
    async fn spare_named(&mut self, users: &Users, deltas: &Deltas) -> Result<(), Failure> {
        let keepers = users.uses.iter().filter(|used| self.order.verdict(used) == Verdict::Spare);
        self.spare(keepers.map(|used| (used.id, used.name.to_string())).collect(), deltas).await;
        let mut uses = users.uses.iter().filter(|used| self.progress.roots.contains(&used.id));
        match uses.find(|used| self.order.verdict(used) == Verdict::Wait) {
            Some(used) => Err(Failure::unavailable(format!("{} still points to it", used.name))),
            None => Ok(()),
        }
    }

    /// Spares the roots with a name, a pin or a policy that the purge has not observed.
    pub(super) async fn spare_later(
        &mut self,
        users: &Users,
        pins: &Pins,
        deltas: &Deltas,
    ) -> Result<(), Failure> {
        self.spare_named(users, deltas).await?;
        let mut later = BTreeMap::new();
        let mut unnamed = Vec::new();
        for root in &self.progress.roots {
            let mut claims = pins.get(root).cloned().unwrap_or_default();
            claims.retain(|claim| {
                !self.progress.pins.get(root).is_some_and(|observed| observed.contains(claim))
            });
            if claims.iter().any(|claim| !self.is_purged_version(root, &claim.owner, users))
                || users.policies.get(root) > self.progress.policies.get(root)
            {
                later.insert(*root, root.to_string());
            } else {
                unnamed.extend(claims.into_iter().map(|claim| (*root, claim)));
            }
        }
        self.spare(later, deltas).await;
        // A version is also pinned without a write: when a rule restores it, or a leaving member hands it over.
        let mut result = Ok(());
        for (root, claim) in unnamed {
            if self.context.writes.may_follow(root, &claim)
                || !self.context.velod.held(vec![root.blob]).await?.is_empty()
            {
                result = Err(Failure::unavailable("it is being put again"));
            } else {
                self.progress.pins.entry(root).or_default().push(claim);
            }
        }
        result
    }

    /// Returns whether an owner stands for a version that precedes the purge.
    fn is_purged_version(&self, root: &ObjectId, owner: &Owner, users: &Users) -> bool {
        let Owner::Version(name) = owner else { return false };
        let is_version =
            |used: &&Use| used.relation != Relation::Pinned || self.order.name() == Some(&used.name);
        users
            .uses
            .iter()
            .filter(is_version)
            .any(|used| used.id == *root && used.name.as_str() == name && self.order.covers(used))
    }

    /// Takes roots out of the purge, with the deltas that lead neither from nor to another root.
    async fn spare(&mut self, mut keepers: BTreeMap<ObjectId, String>, deltas: &Deltas) {
        keepers.retain(|root, _| self.progress.roots.contains(root));
        if keepers.is_empty() {
            return;
        }
        let touched = deltas.touching(&self.progress.roots, &self.progress.files);
        for (root, keeper) in keepers {
            let files = self.files_of(root).await;
            self.progress.spare(root, &files);
            self.progress.spared_for.insert(keeper);
        }
        for delta in &touched - &deltas.touching(&self.progress.roots, &self.progress.files) {
            self.progress.spare(delta, &[]);
        }
    }
}
