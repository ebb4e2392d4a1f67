//! Reports the backup as the manifest shows it. No node's memory makes a version count as saved.

use std::collections::BTreeMap;

use velo_api::{BackupCluster, BackupName, BackupPolicyView, BackupState, BackupView, SavedVersion};
use velo_object::Failure;
use velo_peers::backup::BackupRequest;
use velo_peers::refs::RefName;
use velo_peers::repository::RepositoryName;
use velo_peers::retention::NamePattern;

use crate::context::{Context, for_all};
use crate::entry::{self, DAMAGED, Entry, RECORD};
use crate::record::Settings;
use crate::scheduler::covered_names;
use crate::tasks::Tasks;
use crate::versions;

/// Maximum number of names for which the responsible node is asked why they are behind.
const MAX_QUERIES: usize = 256;

pub(crate) async fn view(
    tasks: &Tasks,
    cluster: Option<&str>,
    only: Option<&NamePattern>,
) -> Result<BackupView, Failure> {
    let context = tasks.confirmed_context().await?;
    let cluster = cluster.unwrap_or(&context.cluster);
    let is_own = cluster == context.cluster;
    // After an outage, the names can be saved while a changed rule still waits for the next pass.
    let mut settings_error = None;
    if is_own && context.core.backup.policies.lock().iter().next().is_some() {
        settings_error = match tokio::time::timeout(crate::LOOKUP_TIMEOUT, context.save_settings()).await {
            Ok(saved) => saved.err().map(|failure| failure.message),
            Err(_) => Some("the origin has not responded in time".to_owned()),
        };
    }
    let entries = context.manifest.entries(cluster, only).await?;
    let mut groups: BTreeMap<RefName, &[Entry]> = BTreeMap::new();
    for (name, value) in covered_names(&context.core) {
        if is_own && value.id.is_some() && only.is_none_or(|only| only.covers(&name)) {
            groups.insert(name, &[]);
        }
    }
    groups.extend(
        entry::by_name(&entries)
            .filter(|group| group.iter().any(|entry| entry.is_saved() || entry.lacks_record()))
            .map(|group| (group[0].name.clone(), group)),
    );
    let mut names = Vec::from_iter(
        groups.into_iter().map(|(name, entries)| (describe(context, &name, entries, is_own), name)),
    );
    let behind = Vec::from_iter(
        names.iter_mut().filter(|(view, _)| view.state == BackupState::Behind).take(MAX_QUERIES),
    );
    let members = &tasks.members();
    for_all(behind, |(view, name)| async move {
        let attempt = match tasks.responsible(name, members) {
            node if node == context.core.node => Some(tasks.attempt(name)),
            node => tasks.ask(node, BackupRequest::Query(name.clone())).await,
        };
        view.error = attempt.and_then(|attempt| Some(attempt.failure?.message)).or(view.error.take());
        Ok(())
    })
    .await?;
    let policies = Settings::of(&context.core).policies.into_iter().filter(|_| is_own);
    Ok(BackupView {
        origin: context.origin.url().to_owned(),
        cluster: cluster.to_owned(),
        policies: policies
            .map(|(names, policy)| BackupPolicyView { name: names.into(), ack: policy.ack })
            .collect(),
        names: names.into_iter().map(|(view, _)| view).collect(),
        settings_error,
    })
}

fn describe(context: &Context, name: &RefName, entries: &[Entry], is_own: bool) -> BackupName {
    let saved = if is_own { entry::saved(entries) } else { entry::restorable(entries) };
    let newest = saved.first().map(|entry| entry.value());
    let current = if is_own { versions::current(&context.core, name) } else { newest.clone() };
    let diverged = entry::diverged(entries);
    let state = if saved.iter().chain(&diverged).any(|entry| entry.has(DAMAGED) || !entry.has(RECORD)) {
        BackupState::Damaged
    } else if current == newest {
        BackupState::Saved
    } else if current.is_some() && context.core.backup.policy(name).is_some() {
        BackupState::Behind
    } else {
        BackupState::Outdated
    };
    let version = |entry: &Entry| SavedVersion {
        version: entry.version,
        id: entry.id.to_string(),
        written_ms: entry.written_ms,
    };
    let is_ahead = |newest: &&&Entry| current.as_ref().is_none_or(|current| current.version < newest.version);
    let error = saved.first().filter(is_ahead).map(|newest| match current {
        Some(_) if RepositoryName::from_log_name(name).is_some() => {
            "the backup is newer than this cluster: restore it into another cluster, and fetch the lost pushes"
                .to_owned()
        }
        Some(_) => format!(
            "the backup is newer than this cluster: `velo ref set {name} {}` takes its version",
            newest.id
        ),
        None => format!("this cluster lacks the name: `velo backup restore {name}` brings it back"),
    });
    BackupName {
        name: name.to_string(),
        version: current.filter(|value| value.id.is_some()).map(|value| value.version),
        state,
        error,
        diverged: diverged.into_iter().map(version).collect(),
        saved: saved.into_iter().map(version).collect(),
    }
}

pub(crate) async fn clusters(context: &Context) -> Result<Vec<BackupCluster>, Failure> {
    let mut entries = context.manifest.all().await?;
    entries.retain(|entry| !entry.is_released());
    let summary = |entries: &[Entry]| BackupCluster {
        cluster: entries[0].cluster.clone(),
        this: entries[0].cluster == context.cluster,
        names: entry::by_name(entries)
            .filter(|group| group.iter().any(|entry| entry.is_saved() || entry.lacks_record()))
            .count() as u64,
        written_ms: entries.iter().map(|entry| entry.written_ms).max().unwrap_or(0),
    };
    Ok(entries.chunk_by(|a, b| a.cluster == b.cluster).map(summary).collect())
}
