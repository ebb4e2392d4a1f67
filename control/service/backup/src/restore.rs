//! Restores names from the backup of a cluster.
//!
//! This cluster gets entries of its own for the same objects, so that the other one cannot release them.

use std::collections::{BTreeMap, BTreeSet};

use velo_api::RestoredName;
use velo_object::{BlobId, Failure, FailureCode, SizedBlob};
use velo_peers::refs::{Change, RefName};
use velo_peers::repository::RepositoryName;
use velo_peers::retention::NamePattern;
use velo_peers::versions::formats;

use crate::context::{Context, for_all};
use crate::entry::{self, DAMAGED, Entry, RECORD, SAVED};
use crate::manifest::nonce;
use crate::record::{Hex, Record, Step};
use crate::{objects, packs, settings, versions};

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
    let target = settings::restore::Target { dry_run, may_write: restore.may_write };
    settings::restore::run(context, cluster, &names, target, &mut warnings).await?;
    let restore = &restore;
    let restored = for_all(names, |name| async move {
        let mut report =
            RestoredName { name: name.to_string(), versions: 0, warnings: Vec::new(), error: None };
        if let Err(failure) = restore.name(&name, &mut report).await {
            report.error = Some(failure.message);
        }
        Ok(report)
    });
    let mut restored = restored.await?;
    if let Some(first) = restored.first_mut() {
        first.warnings.extend(warnings);
    }
    Ok(restored)
}

/// A saved version, with what the origin has of it.
struct Inspected {
    entry: Entry,
    /// `None` if it is damaged, and does not follow from the content.
    record: Option<Record>,
    lacks_objects: bool,
}

impl Restore<'_> {
    async fn entries(&self, name: &RefName) -> Result<Vec<Entry>, Failure> {
        self.context.manifest.entries(self.cluster, Some(&NamePattern::exactly(name))).await
    }

    async fn name(&self, name: &RefName, report: &mut RestoredName) -> Result<(), Failure> {
        let context = self.context;
        let entries = self.entries(name).await?;
        let saved = entry::restorable(&entries);
        let diverged = entry::diverged(&entries);
        let newest = *saved
            .first()
            .ok_or_else(|| Failure::new(FailureCode::NotFound, "the backup has no version of it"))?;
        let current = versions::current(&context.core, name);
        if let Some(repository) = RepositoryName::from_log_name(name) {
            let lost = self.lost_pushes(&diverged, report).await;
            if current.is_none_or(|current| current.id.is_none()) {
                self.repository(&repository, newest, &lost, report).await?;
            }
            return Ok(());
        }
        report.warnings.extend(diverged.iter().map(|entry| {
            format!(
                "{} ({}) is of another history of the name, and stays out of its log",
                entry.label(),
                entry.id
            )
        }));
        let inspected = self.inspect(saved.iter().chain(&diverged).copied(), &mut report.warnings).await?;
        let has_split_packs =
            inspected.iter().flat_map(|version| &version.record).any(|record| !record.split_packs.is_empty());
        if has_split_packs && !packs::all_can_read(context) {
            report.warnings.push(format!("nodes of 0.17.0 cannot read `{name}` from the origin: upgrade them, or run `velo pin {name}` here"));
        }
        // An image is readable by its id only through its chain, so an existing name needs that too.
        for Inspected { entry, record, .. } in inspected.iter().filter(|_| !self.dry_run) {
            let Some(record) = record else { continue };
            context
                .core
                .replication
                .publish_links(record.chain.iter().copied().map(Step::link).collect())
                .await;
            if let Some((name, id)) =
                record.format.as_ref().and_then(|format| formats::record(entry.id.blob, format))
            {
                // The name may exist already.
                let _ = context.core.names.change_ref(Change { name, id: Some(id), expect: Some(0) }).await;
            }
        }
        match current {
            Some(current) if current.id == Some(newest.id) => {}
            Some(current) => {
                let state = if current.id.is_some() { "has other content" } else { "was removed" };
                report.warnings.push(format!(
                    "`{name}` {state} in this cluster: `velo ref set {name} {}` takes that of the backup",
                    newest.id
                ));
            }
            None => {
                if !self.dry_run {
                    self.copy_entries(name, &inspected).await?;
                    context
                        .core
                        .names
                        .restore_ref(name, saved.iter().map(|entry| entry.value()).collect())
                        .await?;
                }
                report.versions = saved.len() as u64;
            }
        }
        let lacking = inspected.iter().filter(|version| version.lacks_objects);
        let numbers = Vec::from_iter(lacking.map(|version| version.entry.version.to_string()));
        if !numbers.is_empty() {
            report.error = Some(format!(
                "the origin lacks objects of version {}: copy them back or put the content again, and run `velo backup verify`",
                numbers.join(", ")
            ));
        }
        Ok(())
    }

    async fn repository(
        &self,
        repository: &RepositoryName,
        newest: &Entry,
        lost: &[BlobId],
        report: &mut RestoredName,
    ) -> Result<(), Failure> {
        let context = self.context;
        report
            .warnings
            .extend(newest.has(DAMAGED).then(|| format!("the backup of {} is damaged", newest.label())));
        if !self.dry_run {
            self.fetch(&context.manifest.record(newest).await?).await?;
            context.repositories.backups.restore(repository, newest.id.blob, lost).await?;
        }
        report.versions = 1;
        Ok(())
    }

    /// Brings the objects of a version into the store.
    async fn fetch(&self, record: &Record) -> Result<(), Failure> {
        let context = self.context;
        for_all(Vec::from_iter(record.blobs()), |blob| objects::fetch(context, blob)).await.map(drop)
    }

    /// Returns the heads of the lost histories of a repository that can be read, oldest first. The others are reported,
    /// because they must not hold up the cluster's own history.
    async fn lost_pushes(&self, diverged: &[&Entry], report: &mut RestoredName) -> Vec<BlobId> {
        let mut heads = Vec::new();
        for entry in diverged.iter().rev() {
            let label = entry.label();
            match self.read(entry, &mut report.warnings).await {
                Ok(()) => {
                    heads.push(entry.id.blob);
                    report.warnings.push(format!(
                        "{label} has pushes that its cluster had lost: a restore that creates the repository keeps them as conflicts"
                    ));
                }
                Err(failure) => {
                    tracing::warn!(version = label, %failure, "a lost history cannot be read");
                    report.error = Some(format!(
                        "some objects of the lost pushes in {label} cannot be read: copy them back to the origin, and restore into another cluster"
                    ));
                }
            }
        }
        heads
    }

    /// Fails unless the origin has a version. Its objects are then in the store, except in a dry run.
    async fn read(&self, entry: &Entry, warnings: &mut Vec<String>) -> Result<(), Failure> {
        let version = self.inspect(std::iter::once(entry), warnings).await?.pop();
        let record = version.filter(|version| !version.lacks_objects).and_then(|version| version.record);
        let record = record.ok_or_else(|| Failure::new(FailureCode::NotFound, "the origin lacks objects"))?;
        if self.dry_run { Ok(()) } else { self.fetch(&record).await }
    }

    /// Reads the records, and asks the origin for each of their objects. A mark shows only what was there once.
    async fn inspect(
        &self,
        entries: impl Iterator<Item = &Entry>,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<Inspected>, Failure> {
        let context = self.context;
        let read = |entry: Entry| async move {
            let damage = match packs::record(context, &entry).await {
                Err(failure) if failure.code == FailureCode::Mismatch => failure.message,
                record => return Ok((entry, Some(record?), None)),
            };
            match objects::describe(context, &entry.name, entry.id).await {
                Err(failure) if failure.code == FailureCode::NotFound => Ok((entry, None, Some(damage))),
                record => Ok((entry, Some(record?), Some(damage))),
            }
        };
        let mut records = Vec::new();
        for (entry, record, damage) in for_all(entries.cloned().collect(), read).await? {
            warnings.extend(damage);
            records.push((entry, record));
        }
        let listed: BTreeMap<Hex, u64> =
            records.iter().flat_map(|(_, record)| record).flat_map(|record| record.objects.clone()).collect();
        let check = |(id, size_bytes): (Hex, u64)| async move {
            let spaces =
                objects::lacking_spaces(context, SizedBlob { blob: id.0, size_bytes }, false).await?;
            Ok((!spaces.is_empty()).then_some(id))
        };
        let mut lacking =
            BTreeSet::from_iter(for_all(Vec::from_iter(listed), check).await?.into_iter().flatten());
        let split =
            records.iter().flat_map(|(_, record)| record).flat_map(|record| record.split_packs.clone());
        let check =
            |id: Hex| async move { Ok(context.origin.split_pack(&id.0).await?.is_none().then_some(id)) };
        lacking
            .extend(for_all(Vec::from_iter(BTreeSet::from_iter(split)), check).await?.into_iter().flatten());
        let inspect = |(entry, record): (Entry, Option<Record>)| {
            warnings
                .extend(entry.has(DAMAGED).then(|| format!("the backup of {} is damaged", entry.label())));
            let lacks_objects =
                record.as_ref().is_none_or(|record| record.blobs().any(|blob| lacking.contains(&Hex(blob))));
            Inspected { entry, record, lacks_objects }
        };
        Ok(records.into_iter().map(inspect).collect())
    }

    /// Gives this cluster its own entries for these versions.
    async fn copy_entries(&self, name: &RefName, inspected: &[Inspected]) -> Result<(), Failure> {
        let Context { manifest, cluster, .. } = self.context;
        let own = self.context.own_entries(name).await?;
        let is_needed = |version: &&Inspected| {
            self.may_write
                && !own.iter().any(|entry| entry.is_saved() && entry.value() == version.entry.value())
        };
        let copies = Vec::from_iter(inspected.iter().filter(is_needed).filter_map(|version| {
            let copy = Entry { cluster: cluster.clone(), nonce: nonce(), ..version.entry.clone() };
            Some((copy, version.record.clone()?, version.lacks_objects))
        }));
        for_all(copies.clone(), |(copy, record, _)| async move {
            manifest.write(&copy.key(RECORD), &record).await
        })
        .await?;
        // A source that is still not released has protected its objects until the copy did.
        let remaining = self.entries(name).await?;
        if !inspected.iter().all(|version| remaining.contains(&version.entry)) {
            return Err(Failure::new(
                FailureCode::Conflict,
                "the other cluster has just released one of its versions: try again",
            ));
        }
        let mark = |(copy, _, lacks_objects): (Entry, Record, bool)| async move {
            if lacks_objects || copy.has(DAMAGED) {
                manifest.mark(&copy, DAMAGED).await?;
            }
            if let Some(time_ms) = copy.diverged_ms() {
                manifest.mark_diverged(&copy, time_ms).await?;
            }
            manifest.mark(&copy, SAVED).await
        };
        for_all(copies, mark).await.map(drop)
    }
}
