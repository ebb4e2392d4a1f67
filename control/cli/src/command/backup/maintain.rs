//! `velo backup verify`, `prune` and `forget`.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;
use velo_api::{BackupCheck, BackupPrune, BackupState, BackupVerify, OriginRemoval, routes};
use velo_context::control::Control;
use velo_context::exit::{self, Failure};
use velo_context::node::Node;
use velo_context::output;

use super::status::{find_cluster, load, load_some};
use crate::command::du::Success;
use crate::prompt;

/// Read the backup, compare it with its hashes, and repair it from the cluster
///
/// The status is 5 if damage remains.
#[derive(Debug, clap::Args)]
pub struct Verify {
    /// Verify only these names
    #[arg(value_name = "NAME|PREFIX")]
    names: Option<String>,
    /// Compare only the sizes, which downloads nothing
    #[arg(long)]
    quick: bool,
    /// Only report the damage
    #[arg(long)]
    dry_run: bool,
}

impl Verify {
    pub(super) fn run(self, node: &Node, control: &Control) -> anyhow::Result<()> {
        let mut total = BackupCheck::default();
        for name in load_some(control, self.names.as_deref(), None)?.names {
            node.output.note(format!("Verifying {}", name.name));
            if name.state == BackupState::Behind {
                node.output
                    .warn(format!("its current version is not saved: run `velo backup wait {}`", name.name));
            }
            let request = BackupVerify { name: name.name, quick: self.quick, dry_run: self.dry_run };
            let check = control.send_long(routes::VerifyBackup::request(&request))?;
            total.objects += check.objects;
            total.bytes += check.bytes;
            total.repaired += check.repaired;
            total.damaged.extend(check.damaged);
        }
        let damaged = output::count(total.damaged.len() as u64, "damaged version");
        let failure =
            (!total.damaged.is_empty()).then(|| (exit::INTEGRITY, format!("the backup has {damaged}")));
        node.output.result_with_status(&total, failure, || {
            let summary = format!(
                "Checked {} with {}: {} repaired, {damaged}.",
                output::count(total.objects, "object"),
                output::bytes(total.bytes),
                total.repaired
            );
            [&total.damaged[..], &[summary]].concat().join("\n")
        })
    }
}

/// Delete the objects that only released versions need
///
/// A version is released by its rule (`velo ref keep`), by the removal of its name, or by a purge. Content of `velo put
/// --origin` stays. Writers and other clusters can go on meanwhile.
#[derive(Debug, clap::Args)]
pub struct Prune {
    /// Keep the versions that were released within this time
    #[arg(long, value_name = "TIME", default_value = "1d", value_parser = humantime::parse_duration)]
    older_than: Duration,
    /// Only show what would be deleted
    #[arg(long)]
    dry_run: bool,
}

impl Prune {
    pub(super) fn run(self, node: &Node, control: &Control) -> anyhow::Result<()> {
        let request = BackupPrune {
            older_than_ms: self.older_than.as_millis().try_into().unwrap_or(u64::MAX),
            dry_run: self.dry_run,
        };
        let removal = control.send_long(routes::PruneBackup::request(&request))?;
        node.output.result(&Success::of(&removal), || format_removal(&removal, self.dry_run))
    }
}

pub fn format_removal(removal: &OriginRemoval, dry_run: bool) -> String {
    let list = |names: &[String]| output::name_list(names.iter().map(String::as_str));
    let verb = if dry_run { "Would delete" } else { "Deleted" };
    let mut text = format!(
        "{verb} {} with {} from the origin.\n",
        output::count(removal.objects, "object"),
        output::bytes(removal.bytes)
    );
    if !removal.versions.is_empty() {
        text += &format!("Versions that leave the backup: {}.\n", list(&removal.versions));
    }
    if !removal.kept_for.is_empty() {
        text += &format!("Shared objects stay for {}.\n", list(&removal.kept_for));
    }
    if removal.recent_versions > 0 {
        text += &format!(
            "`--older-than 0s` also deletes {} whose release is more recent.\n",
            output::count(removal.recent_versions, "version")
        );
    }
    text
}

/// Release the backup of a cluster that is gone, so that `velo backup prune` can delete it
#[derive(Debug, clap::Args)]
pub struct Forget {
    /// The first digits of the cluster's id
    cluster: String,
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
}

impl Forget {
    pub(super) fn run(self, node: &Node, control: &Control) -> anyhow::Result<()> {
        let cluster = find_cluster(control, Some(&self.cluster))?;
        // A restored repository has a new log, and so another id.
        let key = |name: &str, id: &str| {
            if velo_peers::refs::is_internal(name) { name.to_owned() } else { id.to_owned() }
        };
        let own = load(control, None, None)?.names;
        let own = BTreeSet::from_iter(
            own.iter().flat_map(|name| name.saved.iter().map(|saved| key(&name.name, &saved.id))),
        );
        let mut names = load(control, None, Some(cluster.clone()))?.names;
        names.retain(|name| name.saved.iter().any(|saved| !own.contains(&key(&name.name, &saved.id))));
        let only_there = output::name_list(names.iter().map(|name| name.name.as_str()));
        if !only_there.is_empty() {
            node.output.warn(format!("the backup of this cluster lacks versions of {only_there}"));
        }
        if !self.yes && !prompt::has_terminal() {
            return Err(Failure::usage(
                "this releases the backup for good, so that nobody can restore it: add --yes to confirm",
            ));
        }
        if !self.yes
            && !prompt::confirm(&format!(
                "Release the backup of cluster {cluster:.12}? It cannot be restored afterwards."
            ))?
        {
            anyhow::bail!("nothing was released");
        }
        let released = control.send_long(routes::ForgetBackupCluster::request(&cluster))?;
        node.output.result(&json!({ "ok": true, "released": released }), || {
            format!(
                "Released {} of cluster {cluster:.12}. After a day, `velo backup prune` frees the space.",
                output::count(released.names, "name")
            )
        })
    }
}
