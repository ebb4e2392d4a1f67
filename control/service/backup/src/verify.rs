//! Checks the saved versions of a name, and repairs them from the cluster.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use velo_api::BackupCheck;
use velo_core::transfers::origin::SplitPack;
use velo_object::{Failure, FailureCode, SizedBlob};
use velo_peers::refs::RefName;

use crate::context::{Context, for_all};
use crate::entry::{DAMAGED, Entry, SAVED};
use crate::manifest::nonce;
use crate::record::{Hex, Record};
use crate::{objects, packs, save};

struct Verification<'a> {
    context: &'a Context,
    is_quick: bool,
    dry_run: bool,
    /// The objects so far, each with the reason for which it is still damaged.
    checked: BTreeMap<Hex, Option<String>>,
    result: BackupCheck,
}

pub(crate) async fn name(
    context: &Context,
    name: &RefName,
    is_quick: bool,
    dry_run: bool,
) -> Result<BackupCheck, Failure> {
    let mut entries = context.own_entries(name).await?;
    entries.retain(|entry| entry.has(SAVED) && !entry.is_released());
    // Sizes cannot show that known damage is gone.
    let is_quick = is_quick && !entries.iter().any(|entry| entry.has(DAMAGED));
    let mut verification =
        Verification { context, is_quick, dry_run, checked: BTreeMap::new(), result: BackupCheck::default() };
    if !dry_run {
        save::publish_chains(context, entries.iter().collect()).await;
    }
    for entry in entries {
        let damage = verification.entry(&entry).await?;
        if damage.is_some() && context.manifest.has_ended(&entry).await? {
            continue;
        }
        match (&damage, entry.has(DAMAGED)) {
            _ if dry_run => {}
            (Some(_), false) => context.manifest.mark(&entry, DAMAGED).await?,
            (None, true) => context.origin.storage.delete(&entry.key(DAMAGED)).await?,
            _ => {}
        }
        verification.result.damaged.extend(damage.map(|reason| format!("{}: {reason}", entry.label())));
    }
    if !dry_run {
        context.try_to_save_settings().await;
    }
    Ok(verification.result)
}

impl Verification<'_> {
    /// Returns the damage that remains.
    async fn entry(&mut self, entry: &Entry) -> Result<Option<String>, Failure> {
        let record = match packs::record(self.context, entry).await {
            Err(Failure { code: FailureCode::Mismatch, .. }) => return self.replace(entry).await,
            record => record?,
        };
        let new = Vec::from_iter(
            record.objects.clone().into_iter().filter(|(id, _)| !self.checked.contains_key(id)),
        );
        let outcomes =
            for_all(new.clone(), |(id, size_bytes)| self.object(SizedBlob { blob: id.0, size_bytes }))
                .await?;
        for ((id, size_bytes), outcome) in new.into_iter().zip(outcomes) {
            self.result.objects += 1;
            self.result.bytes += size_bytes;
            self.result.repaired += u64::from(outcome == Ok(true));
            self.checked.insert(id, outcome.err().map(|failure| failure.message));
        }
        match record.objects.keys().find_map(|id| self.checked[id].clone()) {
            None if !record.split_packs.is_empty() => self.indexes(entry, &record).await,
            damage => Ok(damage),
        }
    }

    /// Compares the indexes of split packs with the saved table. Returns the damage that remains.
    async fn indexes(&mut self, entry: &Entry, record: &Record) -> Result<Option<String>, Failure> {
        let tree = match objects::saved_table(self.context, entry.id.blob).await {
            Err(failure) if failure.code == FailureCode::NotFound => return Ok(Some(failure.message)),
            tree => tree?,
        };
        let lacking = packs::lacking_indexes(self.context, &tree, record).await?;
        if self.dry_run {
            return Ok(lacking
                .first()
                .map(|(id, _)| format!("{} is missing or damaged", SplitPack::key(&id.0))));
        }
        self.result.repaired += lacking.len() as u64;
        packs::write_indexes(self.context, lacking).await.map(|()| None)
    }

    /// Returns whether an object was repaired, or why it stays damaged. The outer error means that it was not checked.
    async fn object(&self, content: SizedBlob) -> Result<Result<bool, Failure>, Failure> {
        let spaces = objects::lacking_spaces(self.context, content, !self.is_quick).await?;
        let Some(key) = spaces.first().map(|space| space.key(&content.blob)) else { return Ok(Ok(false)) };
        let damage = format!("{key} is missing, archived or damaged");
        if self.dry_run {
            return Ok(Err(Failure::other(damage)));
        }
        let written = objects::write(self.context, spaces, content.blob, &AtomicU64::new(0)).await;
        Ok(written.map(|()| true).map_err(|failure| Failure::other(format!("{damage}, and {failure}"))))
    }

    /// Saves a version again whose record is damaged.
    async fn replace(&mut self, entry: &Entry) -> Result<Option<String>, Failure> {
        let damage = "its record in the manifest is damaged";
        if self.dry_run || self.context.manifest.has_ended(entry).await? {
            return Ok(Some(damage.to_owned()));
        }
        let suspect = [Entry { suffixes: vec![DAMAGED.to_owned()], ..entry.clone() }];
        if let Err(failure) = save::version(
            self.context,
            Entry { nonce: nonce(), ..entry.clone() },
            &suspect,
            &save::Progress::default(),
        )
        .await
        {
            return Ok(Some(format!("{damage}, and {failure}")));
        }
        self.context.manifest.release(entry).await?;
        self.result.repaired += 1;
        Ok(None)
    }
}
