//! Sums up what fills the disks of a node, by name and by reason.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use velo_api::{DiskUsage, NameUsage, StoredItem};
use velo_config::Paths;
use velo_object::BlobId;
use velo_order::Order as _;
use velo_peers::retention::Reason;

use super::inventory::Inventory;

/// The versions of one name.
#[derive(Default)]
struct Group<'a> {
    items: u64,
    used_ms: Option<u64>,
    files: HashSet<&'a BlobId>,
}

/// This reads directories, so it blocks.
pub(super) fn summarise(inventory: &Inventory, paths: &Paths, with_items: bool) -> DiskUsage {
    let mut folders = vec![paths.repositories_dir(), paths.forges_dir(), paths.hub_dir()];
    folders.extend(["index", "book", "references", "quarantine"].map(|name| paths.store_dir().join(name)));
    let unknown =
        inventory.items.iter().filter(|item| item.claims.iter().any(|claim| claim.owner.is_unknown()));
    DiskUsage {
        unknown_owner_bytes: inventory.bytes_of(unknown.flat_map(|item| &item.files).collect::<HashSet<_>>()),
        reasons: inventory.bytes_by_reason(),
        other_bytes: disk_bytes(folders),
        incoming_bytes: 0,
        names: by_name(inventory),
        items: if with_items { items(inventory) } else { Vec::new() },
    }
}

/// Lists each item under each of its names, the largest first.
fn items(inventory: &Inventory) -> Vec<StoredItem> {
    let mut views = inventory.views(|_| true);
    for item in inventory.items.iter().filter(|item| !item.aliases.is_empty() && !item.files.is_empty()) {
        let view = inventory.view(item, |_| true);
        views.extend(item.aliases.iter().map(|alias| StoredItem {
            name: Some(alias.name.to_string()),
            version: Some(alias.version),
            ..view.clone()
        }));
    }
    views.order_by_key(|view| std::cmp::Reverse(view.bytes));
    views
}

fn by_name(inventory: &Inventory) -> Vec<NameUsage> {
    let mut groups = BTreeMap::<Option<&str>, Group<'_>>::new();
    for item in &inventory.items {
        let used_ms = inventory.used_ms(item);
        for title in item.aliases.iter().map(|alias| Some(alias.name.as_str())).chain([item.title()]) {
            let group = groups.entry(title).or_default();
            group.items += 1;
            group.used_ms = group.used_ms.max(used_ms);
            group.files.extend(&item.files);
        }
    }
    for (blob, file) in inventory.loose_files() {
        let group = groups.entry(None).or_default();
        group.items += 1;
        group.used_ms = group.used_ms.max(file.used_ms);
        group.files.insert(blob);
    }
    let mut users = HashMap::<&BlobId, u32>::new();
    groups.values().flat_map(|group| &group.files).for_each(|blob| *users.entry(blob).or_default() += 1);
    let usage = |(name, group): (Option<&str>, Group<'_>)| {
        let mut reasons = BTreeMap::<Reason, u64>::new();
        for file in group.files.iter().map(|blob| &inventory.files[*blob]) {
            *reasons.entry(file.reason()).or_default() += file.bytes;
        }
        Some(NameUsage {
            name: name.map(str::to_owned),
            items: group.items,
            used_ms: group.used_ms,
            reason: *reasons.iter().max_by_key(|(_, bytes)| **bytes)?.0,
            bytes: reasons.values().sum(),
            shared_bytes: inventory.bytes_of(group.files.iter().copied().filter(|blob| users[blob] > 1)),
            reclaimable_bytes: reasons.range(Reason::OldVersion..).map(|(_, bytes)| bytes).sum(),
        })
    };
    let mut names: Vec<NameUsage> = groups.into_iter().filter_map(usage).collect();
    names.order_by_key(|usage| std::cmp::Reverse(usage.bytes));
    names
}

/// Returns the allocated bytes below these paths. Unreadable ones count as empty.
pub fn disk_bytes(mut pending: Vec<PathBuf>) -> u64 {
    let mut bytes = 0;
    while let Some(path) = pending.pop() {
        let Ok(metadata) = path.symlink_metadata() else { continue };
        bytes += metadata.blocks() * 512;
        if metadata.is_dir() {
            pending.extend(path.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()));
        }
    }
    bytes
}
