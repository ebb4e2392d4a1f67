//! The loss of the whole cluster, its return to archives, and restores from the backup.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tokio::time::sleep;
use velo_api::{RefView, RestoredName};

use super::settle::Listing;
use super::{Run, backup};
use crate::client;
use crate::client::api::{Api, FETCH_TIMEOUT, retry};
use crate::manifest::Saved;
use crate::model::Model;
use crate::model::backup::LostCluster;
use crate::model::fleet::AMPLE_BYTES;
use crate::model::register::Outcome;
use crate::operation::{Action, IMAGE_NAME, NAMES, Name, PREFIXES, TEAMS, UPLOAD_NAME, team_of};
use crate::oracle;
use crate::report::Promise;
use crate::world::{NodeIndex, NodeSettings, World};

/// The time that a node gets to release the versions of a removed name, or those that a new rule does not keep.
const RELEASE_TIME: Duration = Duration::from_secs(3);

pub(super) async fn lose_cluster<W: World>(run: &mut Run<'_, W>, founders: Vec<NodeSettings>) -> Result<()> {
    for node in run.model.fleet.up() {
        run.world.crash(node).await;
    }
    for node in run.model.fleet.select(|_| true) {
        run.world.destroy(node);
    }
    run.heal();
    run.restore_origin()?;
    run.model.disks.read_origin(&run.origin_files());
    run.model.lose_cluster(run.is_settled);
    run.ballast.clear();
    run.archive = None;
    Box::pin(run.install(founders)).await
}

pub(super) async fn archive<W: World>(run: &mut Run<'_, W>) -> Result<()> {
    let nodes = run.model.fleet.up();
    for &node in &nodes {
        run.take_down(node, false).await?;
    }
    for node in nodes {
        run.world.snapshot(node)?;
        run.model.fleet.member(node).has_snapshot = false;
    }
    run.archive = Some(run.model.clone());
    run.settle().await
}

pub(super) async fn return_to_archives<W: World>(run: &mut Run<'_, W>) -> Result<bool> {
    let nodes = run.model.fleet.select(|_| true);
    let has_same_nodes = |archive: &Model| {
        archive.fleet.joined == run.model.fleet.joined && archive.fleet.select(|_| true) == nodes
    };
    let Some(archive) = run.archive.clone().filter(has_same_nodes) else {
        return Ok(false);
    };
    run.observe().await?;
    for node in run.model.fleet.up() {
        run.world.crash(node).await;
    }
    run.heal();
    run.ballast.clear();
    run.model.return_to(archive);
    run.model.fleet.last_fault_ms = run.world.now_ms();
    for node in nodes {
        run.world.restore(node)?;
        run.start(node).await?;
    }
    // The origin may have deleted copies since.
    run.observe().await?;
    run.forget_broken_claims();
    run.settle().await.map(|()| true)
}

pub(super) async fn forget<W: World>(run: &mut Run<'_, W>, node: NodeIndex) -> bool {
    let Some(lost) = run.model.backup.lost.last_mut() else { return false };
    lost.saved.clear();
    let path = format!("backup/clusters/{}", lost.id);
    run.api(node).set(&path, None).await.is_ok()
}

fn history(lost: &LostCluster, name: &str) -> Vec<Saved> {
    lost.saved.iter().filter(|saved| saved.name == name && !saved.has_diverged).cloned().collect()
}

/// Restores the names of the last lost cluster into a settled one, which may have been used. Uploads are left out,
/// because their objects return with other ETags.
pub(super) async fn restore<W: World>(run: &mut Run<'_, W>, node: NodeIndex) -> Result<bool> {
    let Some(lost) = run.model.backup.lost.last().cloned() else { return Ok(false) };
    let mut names = Vec::from_iter(NAMES.into_iter().chain([IMAGE_NAME]));
    names.retain(|name| !history(&lost, name).is_empty());
    if names.is_empty() {
        return Ok(false);
    }
    run.observe().await?;
    let is_unused = run.model.names.versions.is_empty()
        && run.model.names.rules.keys().is_empty()
        && run.model.names.quotas.keys().is_empty()
        && !run.model.objects.was_any_written();
    let restored = request(run.api(node), &lost, &names).await.context("a restore fails")?;
    for (name, report) in names.iter().zip(&restored) {
        let versions = history(&lost, name);
        let result = check_report(run, &versions, report).and_then(|()| {
            let exists = run.model.names.current.certain(name).is_some();
            ensure!(report.versions == 0 || !exists, "an existing name is replaced: {report:?}");
            ensure!(
                report.versions > 0 || run.model.names.current.was_written(name),
                "it is left out: {report:?}"
            );
            Ok(())
        });
        run.report
            .record([Promise::Backup.requires(result.is_ok(), "a restore fails", || format!("{result:?}"))]);
        if report.versions > 0 {
            run.model.restore_name(name, &versions, node, run.world.now_ms());
        }
    }
    // A restored rule must not release what the cluster had before.
    sleep(RELEASE_TIME).await;
    run.check_claims(Some(Promise::Backup)).await?;
    let Listing { rules, quotas, .. } = run.wait_for_agreement().await?;
    for (team, prefix) in TEAMS.into_iter().enumerate() {
        if let Some(bytes) = quotas.get(prefix) {
            run.model.names.quotas.write(team, Some(*bytes), Outcome::Ordered);
        }
    }
    for (name, bytes) in lost.quotas.iter().filter(|(name, _)| is_unused && names.contains(name)) {
        let holds = quotas.get(TEAMS[team_of(name)]) == Some(bytes);
        run.report
            .record([Promise::Backup
                .requires(holds, "a restore leaves a quota out", || format!("{name}: {quotas:?}"))]);
    }
    for pattern in NAMES.into_iter().chain([IMAGE_NAME, UPLOAD_NAME]).chain(PREFIXES) {
        if let Some(rule) = rules.get(pattern) {
            run.model.names.rules.write(pattern, Some(*rule), Outcome::Ordered);
        }
    }
    for (name, rule) in lost.rules.iter().filter(|(name, _)| is_unused && names.contains(name)) {
        let holds = run.model.names.possible_rules(name) == [Some(*rule)];
        run.report
            .record([Promise::Backup
                .requires(holds, "a restore leaves a rule out", || format!("{name}: {rules:?}"))]);
    }
    run.model.last_setting_ms = run.world.now_ms();
    for &name in &names {
        let result = read_versions(run, node, &history(&lost, name)).await;
        run.report.record([Promise::Backup.requires(
            result.is_ok(),
            "a restored version is unreadable",
            || format!("{result:?}"),
        )]);
    }
    run.settle().await.map(|()| true)
}

async fn request(api: Api<'_, impl World>, lost: &LostCluster, names: &[&str]) -> Result<Vec<RestoredName>> {
    let request = json!({ "cluster": lost.id, "names": names });
    retry(FETCH_TIMEOUT, async || api.send("POST", "backup/restore", request.clone()).await).await
}

/// Checks that a restore fails if, and only if, the origin lacks objects.
fn check_report<W>(run: &Run<'_, W>, versions: &[Saved], report: &RestoredName) -> Result<()> {
    let model = &run.model;
    let lacks_object = |saved: &Saved| saved.objects.keys().any(|blob| !model.disks.origin.contains(blob));
    let may_fail = !model.backup.expired.is_empty();
    ensure!(may_fail || report.error.is_none(), "{report:?}");
    ensure!(
        report.error.is_some() || !versions.iter().any(lacks_object),
        "the origin lacks objects, but {report:?}"
    );
    Ok(())
}

/// Reads the versions of which the origin has all objects, unless a purge or a small store prevents that.
async fn read_versions<W: World>(run: &mut Run<'_, W>, node: NodeIndex, versions: &[Saved]) -> Result<()> {
    if run.model.has_purged || run.model.fleet.members[&node].settings.capacity_bytes != AMPLE_BYTES {
        return Ok(());
    }
    for saved in versions {
        if !saved.objects.keys().all(|blob| run.model.disks.origin.contains(blob)) {
            continue;
        }
        let item = run.model.catalog.find(&saved.id);
        // The read leaves cache even if the restore has skipped the name.
        run.model.fetched.extend(item);
        let api = run.api(node);
        let read = match item {
            Some(item) => {
                client::perform(api, &run.model.catalog, Action::Get { item, keeps_copy: false }, "").await
            }
            // Velo itself has made the trees of uploads.
            None => api.fetch(std::slice::from_ref(&saved.id)).await,
        };
        read.with_context(|| format!("{}@{}", saved.name, saved.version))?;
    }
    Ok(())
}

/// Ends a run: destroys all nodes, and reads each saved version from a new cluster.
pub(super) async fn restore_everything<W: World>(run: &mut Run<'_, W>) -> Result<()> {
    run.model.disks.read_origin(&run.origin_files());
    if run.model.own_saved().next().is_none() {
        return Ok(());
    }
    let node = run.model.fleet.joined;
    let names = run.model.names.current.keys();
    let settings = NodeSettings {
        name: format!("n{node}"),
        zone: "new".to_owned(),
        is_short_lived: false,
        capacity_bytes: AMPLE_BYTES,
        has_origin: true,
        has_disks: false,
    };
    lose_cluster(run, vec![settings]).await?;
    let result = restore_each_name(run, node).await;
    run.report.count(&format_args!("RestoreEverything"), result.is_ok());
    run.report
        .record([Promise::Backup.requires(result.is_ok(), "a restore fails", || format!("{result:?}"))]);
    remove_and_prune(run, node, &names).await
}

async fn restore_each_name<W: World>(run: &mut Run<'_, W>, node: NodeIndex) -> Result<()> {
    let lost = &run.model.backup.lost.last().cloned().context("the backup is empty")?;
    for name in lost.saved.chunk_by(|a, b| a.name == b.name).map(|versions| &versions[0].name) {
        let versions = history(lost, name);
        let Some(newest) = versions.first() else { continue };
        check_report(run, &versions, &request(run.api(node), lost, &[name]).await?[0])?;
        let current: RefView = run.api(node).get(&format!("refs/{name}")).await?;
        let is_newest =
            versions.iter().any(|saved| saved.version == newest.version && saved.id == current.id);
        ensure!(is_newest, "{name} is {current:?}, but the backup has {versions:?}");
        read_versions(run, node, &versions).await?;
    }
    Ok(())
}

/// Removes the restored names, and prunes. That may release only the versions of the new cluster.
async fn remove_and_prune<W: World>(run: &mut Run<'_, W>, node: NodeIndex, names: &[Name]) -> Result<()> {
    for &name in names {
        // A name that was not restored gives an error.
        let _ = client::perform(run.api(node), &run.model.catalog, Action::RemoveName { name }, "").await;
    }
    sleep(RELEASE_TIME).await;
    backup::prune(run.api(node)).await?;
    run.check(|model| oracle::lost_clusters(model).into_iter().chain(oracle::marks(model)).collect()).await
}
