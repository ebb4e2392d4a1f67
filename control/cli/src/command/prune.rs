//! `velo prune`: frees the space of content that this node does not need.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use velo_api::{RefView, ReplicationView};
use velo_client::control::Control;
use velo_client::interrupt::Interrupt;
use velo_client::node::Node;
use velo_client::output;
use velo_content::chains;
use velo_content::get;
use velo_content::policy_pins::policy_roots;
use velo_content::vm;
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_proto::refs::{DELTAS, is_internal, is_package};
use velo_socket::{BlobStat, Client};

use super::ls::list_all_blobs;

/// Remove content that this node does not need, and show the freed space
///
/// Velo removes cached content that has no name: copies that `velo get` left in the store, imports by URL,
/// and the remains of cancelled transfers. It never removes pinned content, unless it is an old version and
/// --old-versions is given. Content that a replication policy keeps always stays. Other nodes keep their
/// copies.
#[derive(Debug, clap::Args)]
pub struct Prune {
    /// Also remove cached content that has a name; it can be fetched again while another node has it
    #[arg(long)]
    all: bool,
    /// Also remove the content of old versions of names, even if it is pinned on this node
    #[arg(long)]
    old_versions: bool,
    /// List the content that would be removed, but remove nothing
    #[arg(long)]
    dry_run: bool,
}

/// The command's result.
#[derive(Debug, Default, Serialize)]
struct Pruned {
    ok: bool,
    dry_run: bool,
    /// Files of the store that were removed, or would be.
    blobs: u64,
    /// Bytes that they take on the disk.
    bytes: u64,
    /// Earlier versions of names that were unpinned.
    old_versions: Vec<String>,
    left: Left,
}

/// The remaining bytes, by reason.
#[derive(Debug, Default, Serialize)]
struct Left {
    /// Pinned by a user or a policy, or in use.
    pinned_bytes: u64,
    /// The part of `pinned_bytes` that replication policies keep.
    policy_bytes: u64,
    /// Cache with a name.
    named_bytes: u64,
    /// Pinned earlier versions of names.
    old_versions_bytes: u64,
}

impl Prune {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        // The control service is required, because it knows which content has a name.
        let (mut velod, control) = (node.velod()?, node.control()?);
        let refs: Vec<RefView> = control.get("/v1/refs", &[("history", "true")])?;
        let named_roots = refs.iter().filter(|view| !view.name.starts_with(DELTAS) || is_package(&view.name));
        let named_roots: Vec<ObjectId> = named_roots.filter_map(|view| view.id.parse().ok()).collect();
        let mut links = vm::list_deltas(&control)?;
        let absent =
            BTreeSet::from_iter(get::missing_blobs(&mut velod, links.iter().map(|link| link.delta))?);
        links.retain(|link| !absent.contains(&link.delta));
        let pins = velod.pins()?;
        let old_roots = old_versions(&control, &refs, &pins)?;
        let mut pruned = Pruned { ok: true, dry_run: self.dry_run, ..Pruned::default() };
        // Unpinning old versions makes the blobs that only they reference evictable.
        let other_pins: Vec<ObjectId> = pins.into_iter().filter(|id| !old_roots.contains(id)).collect();
        let policy_content = policy_roots(&mut velod)?;
        let policy_content = referenced_blobs(&mut velod, policy_content.iter())?;
        let mut only_old = referenced_blobs(&mut velod, old_roots.iter())?;
        let needed = referenced_blobs(&mut velod, other_pins.iter())?;
        only_old.retain(|blob| !needed.contains(blob) && !policy_content.contains(blob));
        if self.old_versions {
            pruned.old_versions = old_roots.iter().map(ToString::to_string).collect();
            if !self.dry_run {
                old_roots.iter().try_for_each(|id| velod.pin(*id, false))?;
            }
        }
        let mut named_blobs = referenced_blobs(&mut velod, named_roots.iter())?;
        named_blobs.extend(vm::ancestors(&links, named_roots.iter().map(|id| id.blob).collect()));
        named_blobs.extend(links.iter().map(|link| link.delta).filter(|delta| !only_old.contains(delta)));
        // Partial blobs may belong to an active job.
        let has_active_jobs = velod.jobs()?.iter().any(|job| job.state.is_active());
        let mut removable = Vec::new();
        for (blob, stat) in list_all_blobs(&mut velod)? {
            // In-place content takes no space in the store.
            if get::is_in_place(&stat) {
                continue;
            }
            let bytes = stat.stored_bytes;
            if only_old.contains(&blob) && !self.old_versions {
                pruned.left.old_versions_bytes += bytes;
            } else if (stat.pinned && !only_old.contains(&blob)) || (!stat.complete && has_active_jobs) {
                pruned.left.pinned_bytes += bytes;
                if policy_content.contains(&blob) {
                    pruned.left.policy_bytes += bytes;
                }
            } else if named_blobs.contains(&blob) && !self.all {
                pruned.left.named_bytes += bytes;
            } else {
                removable.push((blob, stat));
            }
        }
        if self.dry_run {
            pruned.blobs = removable.len() as u64;
            pruned.bytes = removable.iter().map(|(_, stat)| stat.stored_bytes).sum();
        } else {
            verify_chains(node, &mut velod, &removable)?;
            (pruned.blobs, pruned.bytes) = remove(&mut velod, &removable)?;
            let removed =
                BTreeSet::from_iter(get::missing_blobs(&mut velod, links.iter().map(|link| link.delta))?);
            vm::remove_unused_deltas(
                &mut velod,
                &control,
                links.iter().filter(|link| removed.contains(&link.delta)),
            )?;
            vm::release_old_deltas(node, &[]);
        }
        node.output.result(&pruned, || pruned.text())
    }
}

/// Earlier versions of names that are pinned here, and have neither a name nor a policy.
fn old_versions(
    control: &Control,
    refs: &[RefView],
    pins: &[ObjectId],
) -> anyhow::Result<BTreeSet<ObjectId>> {
    let policies: Vec<ReplicationView> = control.get("/v1/replication", &[])?;
    let needed: BTreeSet<&str> = refs
        .iter()
        .map(|view| view.id.as_str())
        .chain(policies.iter().map(|policy| policy.id.as_str()))
        .collect();
    let past = refs.iter().filter(|view| !is_internal(&view.name)).flat_map(|view| &view.history);
    let past = past.filter(|past| !needed.contains(past.id.as_str())).filter_map(|past| past.id.parse().ok());
    Ok(past.filter(|id| pins.contains(id)).collect())
}

/// Returns the blobs that `roots` reference. A tree is expanded only if its file table is local.
fn referenced_blobs<'a>(
    velod: &mut Client,
    roots: impl Iterator<Item = &'a ObjectId>,
) -> anyhow::Result<BTreeSet<BlobId>> {
    let mut blobs = BTreeSet::new();
    let chains: BTreeMap<_, _> =
        chains::load_all(velod)?.into_iter().map(|chain| (chain.target(), chain)).collect();
    for root in roots {
        blobs.extend(chains.get(&root.blob).into_iter().flat_map(|chain| chain.blobs()));
        blobs.insert(root.blob);
        if root.kind == ObjectKind::Tree
            && velod.stat_one(root.blob)?.is_some_and(|stat| stat.complete)
            && let Ok(table) = get::table(velod, *root)
        {
            blobs.extend(table.packs().chain(table.blobs()).map(|sized_blob| sized_blob.blob));
        }
    }
    Ok(blobs)
}

/// Verifies the chains of pinned versions whose built image is about to be removed. If a chain is damaged,
/// the store then keeps the image, which may be the last good copy.
fn verify_chains(node: &Node, velod: &mut Client, removable: &[(BlobId, BlobStat)]) -> anyhow::Result<()> {
    let removable: BTreeSet<BlobId> = removable.iter().map(|(blob, _)| *blob).collect();
    let mut chains = chains::load_all(velod)?;
    chains.retain(|chain| removable.contains(&chain.target()));
    let blobs: BTreeSet<BlobId> = chains.iter().flat_map(|chain| chain.blobs()).collect();
    get::quarantine(node, &Vec::from_iter(blobs), &Interrupt::never())
}

/// Removes cached and partial blobs. Returns their number and bytes.
fn remove(velod: &mut Client, removable: &[(BlobId, BlobStat)]) -> anyhow::Result<(u64, u64)> {
    let (complete, partial): (Vec<_>, Vec<_>) = removable.iter().partition(|(_, stat)| stat.complete);
    let (mut blobs, mut bytes) = (0, 0);
    for batch in complete.chunks(4096) {
        let (evicted, freed, _) = velod.evict(batch.iter().map(|(blob, _)| *blob).collect())?;
        blobs += evicted;
        bytes += freed;
    }
    for (blob, stat) in partial {
        // A new transfer may have completed the blob since it was listed.
        if velod.remove(ObjectId { kind: ObjectKind::Blob, blob: *blob }).is_ok() {
            blobs += 1;
            bytes += stat.stored_bytes;
        }
    }
    Ok((blobs, bytes))
}

impl Pruned {
    fn text(&self) -> String {
        let (files, freed) = (output::count(self.blobs, "file"), output::bytes(self.bytes));
        let mut text = match (self.blobs, self.dry_run) {
            (0, _) => "Nothing to remove.\n".to_owned(),
            (_, true) => format!("{freed} can be freed ({files}). Nothing was removed.\n"),
            (_, false) => format!("{freed} freed ({files}).\n"),
        };
        let Left { pinned_bytes, policy_bytes, named_bytes, old_versions_bytes } = self.left;
        for (bytes, description) in [
            (
                pinned_bytes - policy_bytes,
                "is pinned or in use: see `velo ls`; `velo rm` removes pinned content",
            ),
            (policy_bytes, "is kept by policies: see `velo replicate status`"),
            (named_bytes, "is cache with a name: `velo prune --all` removes it"),
            (old_versions_bytes, "is in old versions of names: `velo prune --old-versions` removes it"),
        ] {
            if bytes > 0 {
                text.push_str(&format!("{:>8} {description}\n", output::bytes(bytes)));
            }
        }
        text
    }
}
