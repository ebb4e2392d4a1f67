//! The commands of the backup, and the checks of its promise.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use velo_api::{BackupState, BackupView, RefView, RestoredName, SavedVersion};

use super::Run;
use crate::client;
use crate::client::api::{Api, FETCH_TIMEOUT, retry};
use crate::model::fleet::AMPLE_BYTES;
use crate::operation::{Action, Name};
use crate::oracle;
use crate::report::{Promise, Verdict};
use crate::world::{NodeIndex, NodeSettings, World};

pub(super) async fn add<W: World>(run: &mut Run<'_, W>, node: NodeIndex, names: Name) -> bool {
    run.model.backup.is_used = true;
    run.api(node).set(&format!("backup/policies/{names}"), Some(json!({}))).await.is_ok()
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
    let model = &mut run.model;
    let mut verdicts = Vec::new();
    for name in model.names.current.keys() {
        let state = view.names.iter().find(|state| state.name == name);
        let versions = state.iter().flat_map(|state| state.saved.iter().chain(&state.diverged));
        let saved = Vec::from_iter(versions.filter_map(|saved| model.catalog.find(&saved.id)));
        let details = || format!("{name}: {state:?}");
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

/// Destroys all nodes, and reads each saved version from a new cluster.
pub(super) async fn lose_and_restore_cluster<W: World>(run: &mut Run<'_, W>) -> Result<()> {
    if !run.model.backup.is_used {
        return Ok(());
    }
    let lost: BackupView = run.api(run.model.fleet.authority).get("backup").await?;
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
    let result = restore(run, run.api(node), &lost.cluster).await;
    run.report.count(&format_args!("RestoreBackup"), result.is_ok());
    run.report
        .record([Promise::Backup.requires(result.is_ok(), "a restore fails", || format!("{result:?}"))]);
    Ok(())
}

async fn restore<W: World>(run: &Run<'_, W>, api: Api<'_, W>, cluster: &str) -> Result<()> {
    let model = &run.model;
    for state in api.get::<BackupView>(&format!("backup?cluster={cluster}")).await?.names {
        let name = &state.name;
        let request = json!({ "cluster": cluster, "names": [name] });
        let restored: Vec<RestoredName> =
            retry(FETCH_TIMEOUT, async || api.send("POST", "backup/restore", request.clone()).await).await?;
        let is_incomplete = |saved: &SavedVersion| {
            model.catalog.find(&saved.id).is_some_and(|item| !model.disks.is_in_origin(&model.catalog[item]))
        };
        let may_fail = !model.backup.expired.is_empty();
        ensure!(may_fail || restored[0].error.is_none(), "{restored:?}");
        ensure!(
            restored[0].error.is_some() || !state.saved.iter().any(is_incomplete),
            "the origin lacks objects, but {restored:?}"
        );
        let current: RefView = api.get(&format!("refs/{name}")).await?;
        ensure!(current.id == state.saved[0].id, "{name} is {current:?}, but the backup has {state:?}");
        for saved in &state.saved {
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
