//! Restores names from the backup of a cluster.
//!
//! This cluster gets entries of its own for the same objects, so that the other one cannot release them.

use velo_api::RestoredName;
use velo_object::{Failure, FailureCode};
use velo_peers::backup::BackupPolicy;
use velo_peers::refs::RefName;
use velo_peers::repository::RepositoryName;
use velo_peers::retention::NamePattern;

use crate::context::{Context, for_all};
use crate::entry::{self, DAMAGED, Entry, RECORD, SAVED};
use crate::manifest::{nonce, settings_key};
use crate::record::{Record, Settings, Step};
use crate::{objects, versions};

struct Restore<'a> {
    context: &'a Context,
    cluster: &'a str,
    dry_run: bool,
    /// Whether this cluster can write its own entries.
    may_write: bool,
}

pub(crate) async fn names(
    context: &Context,
    cluster: &str,
    names: Vec<RefName>,
    dry_run: bool,
) -> Result<Vec<RestoredName>, Failure> {
    // A name that only other members know yet must not be created again.
    versions::confirm(&context.core).await?;
    let mut restore = Restore { context, cluster, dry_run, may_write: false };
    let mut warnings = Vec::new();
    if !dry_run {
        match context.check_access().await {
            Err(Failure { code: FailureCode::Denied, .. }) => warnings.push(
                "this node may not write to the origin, so nothing is backed up, and the other cluster can still delete the content".to_owned(),
            ),
            checked => restore.may_write = checked.map(|()| true)?,
        }
    }
    restore.settings(&names, &mut warnings).await?;
    let restore = &restore;
    let restored = for_all(names, |name| async move {
        let mut warnings = Vec::new();
        let result = restore.name(&name, &mut warnings).await;
        Ok(RestoredName {
            name: name.into(),
            versions: *result.as_ref().unwrap_or(&0),
            warnings,
            error: result.err().map(|failure| failure.message),
        })
    });
    let mut restored = restored.await?;
    if let Some(first) = restored.first_mut() {
        first.warnings.extend(warnings);
    }
    Ok(restored)
}

impl Restore<'_> {
    /// Sets the rules and policies of the missing names, unless the cluster has its own for the same patterns.
    async fn settings(&self, names: &[RefName], warnings: &mut Vec<String>) -> Result<(), Failure> {
        let core = &self.context.core;
        let saved: Settings = match self.context.manifest.read(&settings_key(self.cluster)?).await {
            Ok(None) | Err(Failure { code: FailureCode::Mismatch, .. }) => {
                warnings.push("the backup has no readable rules and policies: set them again".to_owned());
                return Ok(());
            }
            saved => saved?.unwrap_or_default(),
        };
        let own = self.context.settings();
        let is_needed = |pattern: &NamePattern| {
            names.iter().any(|name| pattern.covers(name) && versions::current(core, name).is_none())
        };
        for (pattern, rule) in saved.rules {
            if !is_needed(&pattern) || own.rules.contains_key(&pattern) {
                continue;
            }
            if core
                .names
                .refs()
                .iter_live()
                .any(|state| pattern.covers(state.name()) && BackupPolicy::can_cover(state.name()))
            {
                warnings.push(format!("the rule for `{pattern}` would release versions of existing names, so it is left out: see `velo ref keep`"));
            } else if !self.dry_run {
                core.retention.history.rules.set(pattern, Some(rule)).await?;
            }
        }
        for (pattern, policy) in saved.policies {
            if self.may_write && is_needed(&pattern) && !own.policies.contains_key(&pattern) {
                core.backup.policies.set(pattern, Some(policy)).await?;
            }
        }
        Ok(())
    }

    async fn saved(&self, name: &RefName) -> Result<Vec<Entry>, Failure> {
        let entries = self.context.manifest.entries(self.cluster, Some(&NamePattern::exactly(name))).await?;
        Ok(entry::saved(&entries).into_iter().cloned().collect())
    }

    /// Returns the number of restored versions.
    async fn name(&self, name: &RefName, warnings: &mut Vec<String>) -> Result<u64, Failure> {
        let context = self.context;
        let repository = RepositoryName::from_log_name(name);
        let mut saved = self.saved(name).await?;
        saved.truncate(if repository.is_some() { 1 } else { usize::MAX });
        let newest = saved
            .first()
            .ok_or_else(|| Failure::new(FailureCode::NotFound, "the backup has no version of it"))?;
        match versions::current(&context.core, name) {
            Some(current) if current.id.is_some() || repository.is_none() => {
                if current.id != Some(newest.id) && repository.is_none() {
                    let state = if current.id.is_some() { "has other content" } else { "was removed" };
                    warnings.push(format!(
                        "`{name}` {state} in this cluster: `velo ref set {name} {}` takes that of the backup",
                        newest.id
                    ));
                }
                return Ok(0);
            }
            _ => {}
        }
        warnings.extend(
            saved
                .iter()
                .filter(|entry| entry.has(DAMAGED))
                .map(|entry| format!("the backup of {} is damaged", entry.label())),
        );
        match repository {
            _ if self.dry_run => {}
            Some(repository) => {
                let blobs = Vec::from_iter(context.manifest.record(newest).await?.blobs());
                for_all(blobs, |blob| objects::fetch(context, blob)).await?;
                context.repositories.backups.restore(&repository, newest.id.blob).await?;
            }
            None => self.versions(name, &saved, warnings).await?,
        }
        Ok(saved.len() as u64)
    }

    async fn versions(
        &self,
        name: &RefName,
        saved: &[Entry],
        warnings: &mut Vec<String>,
    ) -> Result<(), Failure> {
        let Context { core, manifest, cluster, .. } = self.context;
        let own = &self.context.own_entries(name).await?;
        let copy = |source: Entry| async move {
            let record = match manifest.record(&source).await {
                // The key has the id, which is enough for all but an image.
                Err(failure) if failure.code == FailureCode::Mismatch => return Ok(Err(failure)),
                record => record?,
            };
            let is_needed = self.may_write
                && !own.iter().any(|entry| entry.is_saved() && entry.value() == source.value());
            let copy = is_needed.then(|| Entry { cluster: cluster.clone(), nonce: nonce(), ..source });
            if let Some(copy) = &copy {
                manifest.write(&copy.key(RECORD), &record).await?;
            }
            let Record { chain, .. } = record;
            Ok(Ok((copy, chain)))
        };
        let mut copies = Vec::new();
        for copied in for_all(saved.to_vec(), copy).await? {
            match copied {
                Ok((copy, chain)) => {
                    copies.extend(copy);
                    core.replication.publish_links(chain.into_iter().map(Step::link).collect()).await;
                }
                Err(failure) => warnings.push(failure.message),
            }
        }
        // A source that is still not released has protected its objects until the copy did.
        let remaining = self.saved(name).await?;
        if !saved.iter().all(|entry| remaining.contains(entry)) {
            return Err(Failure::new(
                FailureCode::Conflict,
                "the other cluster has just released one of its versions: try again",
            ));
        }
        for_all(copies, |copy| async move {
            if copy.has(DAMAGED) {
                manifest.mark(&copy, DAMAGED).await?;
            }
            manifest.mark(&copy, SAVED).await
        })
        .await?;
        Ok(core.names.restore_ref(name, saved.iter().map(Entry::value).collect()).await?)
    }
}
