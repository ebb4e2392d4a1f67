//! The commands of the backup, and the checks of its promise.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tokio::time::sleep;
use velo_api::{BackupName, BackupState, BackupView, RefView, RestoredName, SavedVersion};

use super::Run;
use crate::client;
use crate::client::api::{Api, FETCH_TIMEOUT, retry};
use crate::manifest::Saved;
use crate::model::Model;
use crate::model::fleet::AMPLE_BYTES;
use crate::operation::{Action, Name};
use crate::oracle;
use crate::report::{Promise, Verdict};
use crate::world::{NodeIndex, NodeSettings, World};

/// The time that a node gets to release the saved versions of a removed name.
const RELEASE_TIME: Duration = Duration::from_secs(3);

pub(super) async fn add<W: World>(run: &mut Run<'_, W>, node: NodeIndex, names: Name, ack: bool) -> bool {
    run.model.backup.may_acknowledge |= ack;
    run.model.backup.is_used = true;
    run.api(node).set(&format!("backup/policies/{names}"), Some(json!({ "ack": ack }))).await.is_ok()
}

pub(super) async fn prune(api: Api<'_, impl World>) -> Result<()> {
    api.post("backup/prune", json!({ "older_than_ms": 0 })).await
}

pub(super) async fn verify<W: World>(run: &Run<'_, W>, node: NodeIndex) -> Result<()> {
    for saved in run.api(node).get::<BackupView>("backup").await?.names {
        run.api(node).post("backup/verify", json!({ "name": saved.name })).await?;
    }
    Ok(())
}

/// Checks that a healthy cluster has saved the current versions, and has released none that it keeps.
pub(super) async fn goals<W: World>(run: &mut Run<'_, W>) -> Result<Vec<Verdict>> {
    if !run.model.backup.is_used {
        return Ok(Vec::new());
    }
    let view: BackupView = run.api(run.model.fleet.authority).get("backup").await?;
    run.model.disks.read_origin(&run.origin_files());
    let model = &mut run.model;
    let with_ack = view.policies.iter().filter(|policy| policy.ack);
    model.backup.acknowledging = with_ack.map(|policy| policy.name.clone()).collect();
    let mut verdicts = Vec::from_iter(view.names.iter().map(|state| status_is_true(model, state)));
    for name in model.names.current.keys() {
        let state = view.names.iter().find(|state| state.name == name);
        let mut versions = Vec::from_iter(model.disks.saved.iter().filter(|saved| saved.name == name));
        versions.sort_by_key(|saved| saved.has_diverged);
        let saved = Vec::from_iter(versions.iter().filter_map(|saved| model.catalog.find(&saved.id)));
        let details = || format!("{name}: the origin has {saved:?}, and the status is {state:?}");
        let has_all = model.backup.saved.iter().all(|(of, item)| *of != name || saved.contains(item));
        verdicts.push(Promise::Backup.requires(has_all, "a kept version is released", details));
        model.backup.saved.extend(saved.iter().map(|item| (name, *item)));
        if let Some(item) = model.names.current.certain(name)
            && view.policies.iter().any(|policy| name.starts_with(policy.name.trim_end_matches('*')))
            && oracle::is_readable(model, item)
        {
            let is_saved =
                saved.first() == Some(&item) && state.is_some_and(|state| state.state != BackupState::Behind);
            verdicts.push(Promise::Backup.requires(is_saved, "a current version is not saved", details));
        }
    }
    model.expire_claims(run.world.now_ms());
    Ok(verdicts)
}

/// Checks that the origin has each version that a node reports as saved.
fn status_is_true(model: &Model, state: &BackupName) -> Verdict {
    let is_in_origin = |reported: &SavedVersion| {
        let mut saved = model.disks.saved.iter();
        saved.any(|saved| {
            saved.name == state.name && saved.version == reported.version && saved.id == reported.id
        })
    };
    let holds = state.saved.iter().chain(&state.diverged).all(is_in_origin);
    Promise::Backup.requires(holds, "the status reports a version that is not saved", || format!("{state:?}"))
}

/// Destroys all nodes, and reads each saved version from a new cluster.
pub(super) async fn lose_and_restore_cluster<W: World>(run: &mut Run<'_, W>) -> Result<()> {
    if !run.model.backup.is_used {
        return Ok(());
    }
    for node in run.model.fleet.up() {
        run.world.crash(node).await;
        run.world.destroy(node);
    }
    let settings = NodeSettings {
        name: format!("n{}", run.model.fleet.joined),
        zone: "new".to_owned(),
        is_short_lived: false,
        capacity_bytes: AMPLE_BYTES,
        has_origin: true,
    };
    run.world.add_node(&settings, None).await?;
    let node = run.model.fleet.add(settings);
    run.model.disks.read_origin(&run.origin_files());
    let lost = run.model.disks.saved.clone();
    let result = restore(run, run.api(node), &lost).await;
    run.report.count(&format_args!("RestoreBackup"), result.is_ok());
    run.report
        .record([Promise::Backup.requires(result.is_ok(), "a restore fails", || format!("{result:?}"))]);
    if result.is_ok() {
        let result = continue_after_restore(run, node, &lost).await;
        let title = "the backup suffers after a restore";
        run.report.record([Promise::Backup.requires(result.is_ok(), title, || format!("{result:?}"))]);
        run.report.record(oracle::marks(&run.model));
    }
    Ok(())
}

/// Removes the restored names, and prunes. That may release only the versions of the new cluster.
async fn continue_after_restore<W: World>(
    run: &mut Run<'_, W>,
    node: NodeIndex,
    lost: &[Saved],
) -> Result<()> {
    for name in run.model.names.current.keys() {
        // A name that was not restored gives an error.
        let _ = client::perform(run.api(node), &run.model.catalog, Action::RemoveName { name }, "").await;
    }
    sleep(RELEASE_TIME).await;
    prune(run.api(node)).await?;
    run.model.disks.read_origin(&run.origin_files());
    let stays = |old: &&Saved| {
        let mut saved = run.model.disks.saved.iter();
        saved.any(|saved| saved.cluster == old.cluster && saved.name == old.name && saved.id == old.id)
    };
    let released = lost.iter().find(|old| !stays(old));
    ensure!(released.is_none(), "{released:?} is released");
    Ok(())
}

/// Restores each name that the origin has, and reads its versions.
async fn restore<W: World>(run: &Run<'_, W>, api: Api<'_, W>, lost: &[Saved]) -> Result<()> {
    let model = &run.model;
    let history = Vec::from_iter(lost.iter().filter(|saved| !saved.has_diverged));
    for versions in history.chunk_by(|a, b| a.name == b.name) {
        let Saved { cluster, name, .. } = versions[0];
        let request = json!({ "cluster": cluster, "names": [name] });
        let restored: Vec<RestoredName> =
            retry(FETCH_TIMEOUT, async || api.send("POST", "backup/restore", request.clone()).await).await?;
        let is_incomplete = |saved: &&Saved| {
            model.catalog.find(&saved.id).is_some_and(|item| !model.disks.is_in_origin(&model.catalog[item]))
        };
        let may_fail = !model.backup.expired.is_empty();
        ensure!(may_fail || restored[0].error.is_none(), "{restored:?}");
        ensure!(
            restored[0].error.is_some() || !versions.iter().any(is_incomplete),
            "the origin lacks objects, but {restored:?}"
        );
        let current: RefView = api.get(&format!("refs/{name}")).await?;
        ensure!(current.id == versions[0].id, "{name} is {current:?}, but the backup has {versions:?}");
        for saved in versions {
            let read = match model.catalog.find(&saved.id) {
                Some(item)
                    if model.backup.expired.is_empty() || model.disks.is_in_origin(&model.catalog[item]) =>
                {
                    client::perform(api, &model.catalog, Action::Get { item, keeps_copy: false }, "").await
                }
                // Velo itself has made the trees of uploads.
                None if model.backup.expired.is_empty() => api.fetch(std::slice::from_ref(&saved.id)).await,
                _ => Ok(()),
            };
            read.with_context(|| format!("{name}@{}", saved.version))?;
        }
    }
    Ok(())
}
