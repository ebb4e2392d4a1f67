//! The actions of users, with the checks of their results.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::join_all;
use velo_api::RefView;

use super::Run;
use crate::client::{self, api::Api};
use crate::content::{Item, Shape};
use crate::disks::Presence;
use crate::model::Owner;
use crate::model::fleet::AMPLE_BYTES;
use crate::operation::{Action, Call, Caller};
use crate::oracle;
use crate::report::{Promise, variant_name};
use crate::world::{NodeIndex, World};

/// The time after which a user gives up.
const TIMEOUT: Duration = Duration::from_secs(180);

impl<W: World> Run<'_, W> {
    /// Performs and checks a call, and returns whether it has succeeded.
    pub(super) async fn call(&mut self, call: Call) -> Result<bool> {
        let Call { node, action, .. } = call;
        let promise = oracle::success_promised(&self.model, call, self.world.now_ms());
        let protected = match action {
            Action::Prune { .. } | Action::Get { .. } | Action::Import { name: None, .. } | Action::Drain => {
                let mut current = self.current_versions(&[node]).await?;
                // A small store evicts its cache for a fetch, and a last copy without an owner is cache.
                let may_evict = matches!(action, Action::Get { .. } | Action::Import { .. })
                    && self.model.fleet.members[&node].settings.capacity_bytes != AMPLE_BYTES;
                let holders = |item: Item, least| self.model.disks.holders(&self.model.catalog[item], least);
                let is_cache = |item| {
                    holders(item, Presence::Cached) == [node] && holders(item, Presence::Pinned).is_empty()
                };
                current.retain(|&item| !(may_evict && is_cache(item)));
                Some((current, self.model.disks.clone()))
            }
            _ => None,
        };
        let result = self.attempt(call, TIMEOUT).await;
        let kind = format!("{} fails", variant_name(&action));
        let details = || result.as_ref().err().map(|error| format!("{error:#}")).unwrap_or_default();
        self.report.record(promise.map(|promise| promise.requires(result.is_ok(), kind, details)));
        if result.is_ok() && !self.model.confirmations(call).is_empty() {
            self.check(|model| oracle::confirmed_copies(model, call)).await?;
        }
        if let Some((name, item)) = oracle::acknowledged_version(&self.model, call).filter(|_| result.is_ok())
        {
            self.check(|model| vec![oracle::is_saved(model, name, item)]).await?;
        }
        if let Some((current, before)) = protected {
            self.check(|model| oracle::last_copies(model, &before, &current, action)).await?;
        }
        if let Action::PurgeName { .. } | Action::PurgeVersion { .. } = action {
            self.check_claims(Some(Promise::Purges)).await?;
            if result.is_ok() {
                self.report.record(oracle::erasure(&self.model, self.world));
            }
        }
        Ok(result.is_ok())
    }

    /// Performs a call and applies it to the model. The error is that of the call.
    pub(super) async fn attempt(&mut self, call: Call, timeout: Duration) -> Result<()> {
        let Call { node, caller, action } = call;
        let started_ms = self.world.now_ms();
        let folder = format!("at{started_ms}");
        let url =
            if let Action::Import { item, .. } = action { self.offer(&folder, item) } else { String::new() };
        let token = if let Caller::Team(team) = caller { Some(self.tokens[team].as_str()) } else { None };
        let work = client::perform(Api { token, ..self.api(node) }, &self.model.catalog, action, &url);
        let result = tokio::time::timeout(timeout, Box::pin(work)).await.context("no result").flatten();
        if !url.is_empty() {
            self.world.serve(&folder, &[]);
        }
        let input = action.input().map(|item| &self.model.catalog[item]);
        let input =
            input.map(|content| format!(" {:.13}, {} bytes", content.id.to_string(), content.size_bytes()));
        let outcome = result.as_ref().map_or_else(|error| format!("FAILED {error:#}"), |()| "ok".to_owned());
        self.log(format!("n{node} {caller:?} {action:?}{}: {outcome}", input.unwrap_or_default()));
        self.report.count(&action, result.is_ok());
        self.model.apply(call, result.is_ok(), started_ms..self.world.now_ms());
        result
    }

    /// Puts content on the outside server, and returns its URL.
    fn offer(&mut self, folder: &str, item: Item) -> String {
        let content = &self.model.catalog[item];
        if content.shape != Shape::Tree {
            return self.world.serve(folder, &[("file", &content.root)]) + "file";
        }
        self.world.serve(folder, &Vec::from_iter(content.files.iter().map(|(path, bytes)| (*path, &**bytes))))
    }

    /// Lists the content that is surely current, and that all these nodes know to be.
    pub(super) async fn current_versions(&self, nodes: &[NodeIndex]) -> Result<Vec<Item>> {
        let current = &self.model.names.current;
        let names = current.keys().into_iter();
        let mut versions = Vec::from_iter(names.filter_map(|name| Some((name, current.certain(name)?))));
        for &node in nodes.iter().filter(|&&node| !self.model.fleet.is_informed(node)) {
            let known: Vec<RefView> = self.api(node).get("refs").await?;
            versions.retain(|&(name, item)| {
                known.iter().any(|view| view.name == name && self.model.catalog.find(&view.id) == Some(item))
            });
        }
        Ok(versions.into_iter().map(|(_, item)| item).collect())
    }

    pub(super) async fn prune_everywhere(&mut self) -> Result<bool> {
        let nodes = self.model.fleet.up();
        let current = self.current_versions(&nodes).await?;
        let before = self.model.disks.clone();
        let action = Action::Prune { all: true, old_versions: false };
        let prunes =
            nodes.iter().map(|&node| client::perform(self.api(node), &self.model.catalog, action, ""));
        let results =
            tokio::time::timeout(TIMEOUT, join_all(prunes)).await.context("a prune does not end")?;
        self.check(|model| oracle::last_copies(model, &before, &current, action)).await?;
        Ok(results.iter().all(Result::is_ok))
    }

    /// Puts files until one does not fit, which evicts all cache.
    pub(super) async fn fill(&mut self, node: NodeIndex) -> Result<()> {
        loop {
            let item = self.model.catalog.add(self.generator.ballast());
            if !self.call(Call::local(node, Action::put(item, None))).await? {
                return Ok(());
            }
            self.ballast.push((node, item));
            self.observe().await?;
        }
    }

    pub(super) async fn remove_ballast(&mut self) -> Result<()> {
        let up = self.model.fleet.up();
        for (node, item) in Vec::from_iter(self.ballast.extract_if(.., |(node, _)| up.contains(node))) {
            self.call(Call::local(node, Action::Remove { item })).await?;
        }
        Ok(())
    }

    /// Removes all cache, and reads all that must have stayed. This makes copies, so it ends the run.
    pub(super) async fn read_everything(&mut self) -> Result<()> {
        self.prune_everywhere().await?;
        self.check_claims(None).await?;
        let nodes = self.model.fleet.select(|member| member.settings.capacity_bytes == AMPLE_BYTES);
        let mut seen = BTreeSet::new();
        for claim in self.model.claims.clone().into_iter().filter(|claim| seen.insert(claim.item)) {
            let action = match claim.owner {
                Owner::Upload(key) | Owner::UploadPolicy(key) => Action::GetObject { item: claim.item, key },
                _ => Action::Get { item: claim.item, keeps_copy: false },
            };
            let Some(node) = self.generator.pick(&nodes) else { break };
            self.call(Call::local(node, action)).await?;
        }
        Ok(())
    }
}
