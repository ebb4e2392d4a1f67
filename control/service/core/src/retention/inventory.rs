//! A snapshot of the store that relates each file to the roots and names that use it.

use std::collections::{BTreeMap, HashMap, HashSet};

use velo_api::StoredItem;
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_peers::refs::{DELTAS, RefName, is_internal, is_package};
use velo_peers::retention::{Reason, Rule};
use velo_peers::versions::{CHAINS, Chain, Link, by_target, cheapest, published, walk_links};
use velo_socket::{Attribute, BlobStat, Claim, Owner, Root};

use super::history::History;
use crate::transfers::origin::{self, MAX_TABLE_BYTES};
use crate::velod::{Velod, VelodError};

/// Returns whether the node has a blob only in a file outside its store.
pub(super) fn is_in_place(stat: &BlobStat) -> bool {
    stat.complete && stat.stored_bytes == 0 && stat.size_bytes != Some(0)
}

/// A file of the store, or a file in place.
#[derive(Debug)]
pub(super) struct File {
    pub(super) bytes: u64,
    pub(super) is_complete: bool,
    pub(super) is_in_place: bool,
    /// Whether the store protects it.
    pub(super) is_pinned: bool,
    /// The time of its last use, if that was queried and is known.
    pub(super) used_ms: Option<u64>,
    /// One bit for the reason of each item that uses it.
    claims: u8,
}

impl File {
    fn new(stat: &BlobStat) -> Self {
        Self {
            bytes: stat.stored_bytes,
            is_complete: stat.complete,
            is_in_place: is_in_place(stat),
            is_pinned: stat.pinned,
            used_ms: None,
            claims: 0,
        }
    }

    fn claim(&mut self, reason: Reason) {
        self.claims |= 1 << reason as u8;
    }

    pub(super) fn has(&self, reason: Reason) -> bool {
        self.claims & (1 << reason as u8) != 0
    }

    /// Returns the first of the reasons that come from roots.
    pub(super) fn root_reason(&self) -> Option<Reason> {
        [Reason::Policy, Reason::Upload, Reason::Pinned, Reason::OldVersion]
            .into_iter()
            .find(|reason| self.has(*reason))
    }

    pub(super) fn reason(&self) -> Reason {
        match self {
            Self { is_pinned: true, .. } => self.root_reason().unwrap_or(Reason::Pinned),
            Self { is_complete: false, .. } => Reason::Partial,
            _ if self.has(Reason::Named) => Reason::Named,
            _ => Reason::Cache,
        }
    }
}

/// The relation of a version to its name, from the closest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    Current,
    /// The content of one of Velo's own names.
    Internal,
    /// A rule keeps it.
    Retained,
    Old,
    /// The name was removed.
    Removed,
}

/// A version of a name.
#[derive(Debug)]
pub(super) struct Label {
    pub(super) name: RefName,
    pub(super) version: u64,
    pub(super) standing: Standing,
}

/// A version that uses some files.
pub(super) struct User {
    pub(super) name: RefName,
    pub(super) files: Vec<BlobId>,
}

/// A blob or tree with a root, a name or a URL.
#[derive(Debug)]
pub(super) struct Item {
    pub(super) id: ObjectId,
    pub(super) reason: Reason,
    /// The version with the closest standing.
    pub(super) label: Option<Label>,
    /// The other names that keep it, after [`Inventory::add_aliases`].
    pub(super) aliases: Vec<Label>,
    /// The URL from which it was imported, or the repository that needs it.
    source: Option<String>,
    pinned_ms: Option<u64>,
    /// Its pins.
    pub(super) claims: Vec<Claim>,
    /// Its local files.
    pub(super) files: Vec<BlobId>,
    /// Whether they suffice to supply it.
    pub(super) is_complete: bool,
}

impl Item {
    pub(super) fn title(&self) -> Option<&str> {
        self.label.as_ref().map(|label| label.name.as_str()).or(self.source.as_deref())
    }

    /// Whether it is the current content of a user's name.
    pub(super) fn is_current(&self) -> bool {
        self.label.as_ref().is_some_and(|label| label.standing == Standing::Current)
    }

    /// Returns a text by which commands accept it.
    pub(super) fn describe(&self) -> String {
        match &self.label {
            Some(Label { name, standing: Standing::Current | Standing::Internal, .. }) => name.to_string(),
            Some(Label { name, version, .. }) => format!("{name}@{version}"),
            None => self.id.to_string(),
        }
    }
}

/// The content of a node.
#[derive(Debug)]
pub(super) struct Inventory {
    pub(super) files: HashMap<BlobId, File>,
    pub(super) items: Vec<Item>,
    /// The pack of each blob that is pinned, named or the base of a delta, and has no file of its own.
    packs: HashMap<BlobId, BlobId>,
}

impl Inventory {
    /// `with_policy` is the content of all replication policies, which is never an old version.
    pub(super) async fn take(history: &History, with_policy: &HashSet<ObjectId>) -> Result<Self, VelodError> {
        let velod = &history.velod;
        let mut files = velod.list_with(|blob, stat| (blob, File::new(&stat))).await?;
        files.extend(velod.idle_drafts().await?.iter().map(|(key, stat)| (*key, File::new(stat))));
        let mut inventory =
            Self { files: files.into_iter().collect(), items: Vec::new(), packs: HashMap::new() };
        // Roots and names are read after the files, so that those of a concurrent put are not missed.
        let mut roots: HashMap<ObjectId, Root> =
            velod.roots().await?.into_iter().map(|root| (root.id, root)).collect();
        // A full disk must not prevent the cleanup.
        let _ = history.update().await;
        let mut named = labels(history, |id| id.kind == ObjectKind::Blob);
        named.retain(|_, label| matches!(label.standing, Standing::Current | Standing::Retained));
        let mut links: Vec<Link> = published(&history.refs.lock(), DELTAS).collect();
        links.retain(|link| inventory.files.get(&link.delta).is_some_and(|file| file.is_complete));
        let mut absent = Vec::from_iter(roots.keys().chain(named.keys()).map(|id| id.blob));
        absent.extend(links.iter().map(|link| link.base));
        absent.retain(|blob| !inventory.files.contains_key(blob));
        let located = absent.iter().zip(velod.locate(&absent).await?);
        inventory.packs.extend(located.filter_map(|(blob, stored)| Some((*blob, stored?.file))));
        for root in roots.values().filter(|root| root.by_upload) {
            inventory
                .files
                .entry(inventory.file_of(root.id.blob))
                .and_modify(|file| file.claim(Reason::Upload));
        }
        roots.retain(|_, root| root.by_user || root.by_watch || root.by_policy);
        let owned = velod.owners_of(&Vec::from_iter(roots.keys().copied())).await?;
        let mut claims: HashMap<_, _> = owned.into_iter().map(|root| (root.id, root.claims)).collect();
        let chains =
            velod.metadata_scan(CHAINS).await?.into_iter().filter_map(|(_, record)| Chain::decode(&record));
        let chains: HashMap<BlobId, Chain> = chains.map(|chain| (chain.target(), chain)).collect();
        let producing = by_target(links.iter().copied().filter(|link| !link.is_companion()));
        let is_local = |id: &ObjectId| {
            inventory.files.contains_key(&inventory.file_of(id.blob))
                || roots.contains_key(id)
                || producing.contains_key(&id.blob)
        };
        let mut labels = labels(history, is_local);
        let mut urls = urls(velod, is_local).await?;
        let ids: HashSet<ObjectId> = roots.keys().chain(labels.keys()).chain(urls.keys()).copied().collect();
        for id in ids {
            let root = roots.get(&id);
            let label = labels.remove(&id);
            let standing = label.as_ref().map(|label| label.standing);
            let is_named = standing.is_some_and(|standing| standing <= Standing::Retained);
            let claims = claims.remove(&id).unwrap_or_default();
            let is_old =
                root.is_some() && !is_named && is_old_version(history, id, label.as_ref(), &claims).await?;
            let reason = match root {
                Some(root) if root.by_policy => Reason::Policy,
                Some(_) if is_old && !with_policy.contains(&id) => Reason::OldVersion,
                Some(_) => Reason::Pinned,
                None if is_named => Reason::Named,
                None => Reason::Cache,
            };
            let ancestry =
                walk_links(id.blob, |version| producing.get(&version).cloned().unwrap_or_default());
            let (files, is_complete) = inventory.files_of(velod, id, chains.get(&id.blob), &ancestry).await;
            inventory.claim(files.iter().copied(), reason);
            if is_named {
                let chain_parts = ancestry.iter().flat_map(|link| [link.base, link.delta]);
                inventory.claim(files.iter().copied().chain(chain_parts), Reason::Named);
            }
            let pinned_ms = root.and_then(|root| root.since_ms);
            inventory.items.push(Item {
                id,
                reason,
                label,
                aliases: Vec::new(),
                source: urls.remove(&id),
                pinned_ms,
                claims,
                files,
                is_complete,
            });
        }
        // A delta has a name of its own, but leaves with the old versions that need it.
        links.retain(|link| inventory.files[&link.delta].root_reason() != Some(Reason::OldVersion));
        inventory.claim(links.iter().map(|link| link.delta), Reason::Named);
        Ok(inventory)
    }

    fn file_of(&self, blob: BlobId) -> BlobId {
        self.packs.get(&blob).copied().unwrap_or(blob)
    }

    /// Returns whether a blob is complete, in a file of its own or in a known pack.
    pub(super) fn has_complete(&self, blob: &BlobId) -> bool {
        self.files.get(&self.file_of(*blob)).is_some_and(|file| file.is_complete)
    }

    pub(super) fn add_owners(&mut self, owners: &HashMap<BlobId, String>) {
        for item in self.items.iter_mut().filter(|item| item.source.is_none()) {
            item.source = owners.get(&item.id.blob).cloned();
        }
    }

    /// Finds the further names of each item: those that refer to it, retain it, or have pinned it.
    pub(super) fn add_aliases(&mut self, history: &History) {
        let named = self.items.iter().enumerate().filter(|(_, item)| item.label.is_some());
        let positions: HashMap<ObjectId, usize> = named.map(|(position, item)| (item.id, position)).collect();
        let add = |id: ObjectId, label: Label| {
            let item = &mut self.items[positions[&id]];
            let keeps = matches!(label.standing, Standing::Current | Standing::Retained)
                || item.claims.iter().any(|claim| claim.owner.name() == Some(label.name.as_str()));
            let is_new = item.label.iter().chain(item.aliases.last()).all(|known| known.name != label.name);
            if keeps && is_new && label.standing != Standing::Internal {
                item.aliases.push(label);
            }
        };
        visit_versions(history, |id| positions.contains_key(id), add);
    }

    pub(super) async fn add_use_times(&mut self, velod: &Velod) -> Result<(), VelodError> {
        for stored in velod.locate(&Vec::from_iter(self.files.keys().copied())).await?.into_iter().flatten() {
            self.files.entry(stored.file).and_modify(|file| file.used_ms = stored.used_ms);
        }
        Ok(())
    }

    /// Returns the last use of a file of some content. Its table does not count, because Velo itself reads that.
    pub(super) fn used_ms(&self, item: &Item) -> Option<u64> {
        let files =
            item.files.iter().filter(|blob| item.id.kind == ObjectKind::Blob || **blob != item.id.blob);
        files.filter_map(|blob| self.files[blob].used_ms).max()
    }

    fn claim(&mut self, blobs: impl Iterator<Item = BlobId>, reason: Reason) {
        blobs.for_each(|blob| _ = self.files.entry(blob).and_modify(|file| file.claim(reason)));
    }

    /// Returns the local files of some content, and whether they are all that it needs.
    async fn files_of(
        &self,
        velod: &Velod,
        id: ObjectId,
        pinned_chain: Option<&Chain>,
        links: &[Link],
    ) -> (Vec<BlobId>, bool) {
        let is_complete = |blob: &BlobId| self.has_complete(blob);
        let mut files = vec![id.blob];
        let is_whole = if id.kind == ObjectKind::Tree {
            let parts = if is_complete(&id.blob) { tree_parts(velod, id.blob).await } else { None };
            files.extend(parts.iter().flatten());
            parts.is_some() && files.iter().all(is_complete)
        } else {
            let chain = pinned_chain
                .cloned()
                .or_else(|| cheapest(id.blob, links, |blob| is_complete(blob).then_some(0)));
            files.extend(chain.iter().flat_map(Chain::blobs));
            is_complete(&id.blob) || chain.is_some_and(|chain| chain.blobs().all(|blob| is_complete(&blob)))
        };
        files.iter_mut().for_each(|blob| *blob = self.file_of(*blob));
        files.retain(|blob| self.files.contains_key(blob));
        files.sort_unstable();
        files.dedup();
        (files, is_whole)
    }

    pub(super) fn bytes_of<'a>(&self, blobs: impl IntoIterator<Item = &'a BlobId>) -> u64 {
        blobs.into_iter().map(|blob| self.files[blob].bytes).sum()
    }

    pub(super) fn bytes_by_reason(&self) -> BTreeMap<Reason, u64> {
        let mut sums = BTreeMap::new();
        for file in self.files.values().filter(|file| file.bytes > 0) {
            *sums.entry(file.reason()).or_default() += file.bytes;
        }
        sums
    }

    /// Returns the files that belong to no item.
    pub(super) fn loose_files(&self) -> impl Iterator<Item = (&BlobId, &File)> {
        let used: HashSet<&BlobId> = self.items.iter().flat_map(|item| &item.files).collect();
        self.files.iter().filter(move |(blob, file)| !used.contains(blob) && !file.is_in_place)
    }

    /// Describes an item. Only the selected files count.
    pub(super) fn view(&self, item: &Item, is_selected: impl Fn(&BlobId) -> bool) -> StoredItem {
        let is_partial = item.reason >= Reason::Named
            && item.files.iter().any(|blob| self.files[blob].reason() == Reason::Partial);
        StoredItem {
            id: item.id.to_string(),
            name: item.title().map(str::to_owned),
            version: item.label.as_ref().map(|label| label.version),
            reason: if is_partial { Reason::Partial } else { item.reason },
            pinned_ms: item.pinned_ms,
            owners: item.claims.iter().map(|claim| claim.owner.to_string()).collect(),
            used_ms: self.used_ms(item),
            bytes: self.bytes_of(item.files.iter().filter(|blob| is_selected(blob))),
        }
    }

    /// Describes the items and loose files, the largest first. Only the selected files count.
    pub(super) fn views(&self, is_selected: impl Fn(&BlobId) -> bool) -> Vec<StoredItem> {
        let items = self.items.iter().filter(|item| item.files.iter().any(&is_selected));
        let items = items.map(|item| self.view(item, &is_selected));
        let loose = self.loose_files().filter(|(blob, _)| is_selected(blob)).map(|(blob, file)| StoredItem {
            id: blob.to_string(),
            name: None,
            version: None,
            reason: file.reason(),
            pinned_ms: None,
            owners: Vec::new(),
            used_ms: file.used_ms,
            bytes: file.bytes,
        });
        let mut views: Vec<StoredItem> = items.chain(loose).collect();
        views.sort_unstable_by(|a, b| (b.bytes, &a.id).cmp(&(a.bytes, &b.id)));
        views
    }
}

/// Returns whether `velo prune --old-versions` may release all claims on content that no name keeps.
async fn is_old_version(
    history: &History,
    id: ObjectId,
    label: Option<&Label>,
    claims: &[Claim],
) -> Result<bool, VelodError> {
    let old_of = label.filter(|label| label.standing == Standing::Old).map(|label| &label.name);
    let has_version = claims.iter().any(|claim| matches!(claim.owner, Owner::Version(_)));
    for claim in claims {
        let is_old = match &claim.owner {
            Owner::Version(name) => {
                let Ok(name) = name.parse::<RefName>() else { return Ok(false) };
                let is_live = history.refs.lock().live(&name).is_some();
                let rule = history.rule(&name).unwrap_or(Rule { versions: 1, age_ms: 0 });
                let is_past = old_of == Some(&name)
                    || (old_of.is_some() || !is_live)
                        && history.local(&name).iter().any(|value| value.id == Some(id))
                    || history.is_abandoned(&name, id, claim, rule);
                // A put holds its content until the name has changed.
                is_past
                    && (!history.is_after_last_change(&name, claim)
                        || history.velod.held(vec![id.blob]).await?.is_empty())
            }
            Owner::Put(None) => old_of.is_some() && !has_version,
            Owner::Unknown | Owner::Pin | Owner::Watch(_) | Owner::Upload => old_of.is_some(),
            Owner::Put(Some(_)) | Owner::Repository(_) | Owner::Job | Owner::Policy => false,
        };
        if !is_old {
            return Ok(false);
        }
    }
    Ok(!claims.is_empty())
}

/// Returns the packs and large files of a tree, or `None` if its table cannot be read.
pub(super) async fn tree_parts(velod: &Velod, table: BlobId) -> Option<Vec<BlobId>> {
    origin::parts(table, origin::read(velod, table, MAX_TABLE_BYTES).await.ok()?).ok()
}

/// Like [`tree_parts`], on the way to a deletion. Only a table that is not here has no parts.
pub(super) async fn needed_parts(velod: &Velod, table: BlobId) -> Result<Vec<BlobId>, VelodError> {
    if let Some(parts) = tree_parts(velod, table).await {
        return Ok(parts);
    }
    if !velod.has(table).await? {
        return Ok(Vec::new());
    }
    let id = ObjectId { kind: ObjectKind::Tree, blob: table };
    let message = format!(
        "nothing is deleted, because the list of the files of {id} cannot be read: run `velo verify`"
    );
    Err(velo_socket::Error { code: velo_socket::ErrorCode::Mismatch, message }.into())
}

/// Returns the closest version of each selected id.
pub(super) fn labels(history: &History, is_selected: impl Fn(&ObjectId) -> bool) -> HashMap<ObjectId, Label> {
    let mut labels = HashMap::<ObjectId, Label>::new();
    visit_versions(history, is_selected, |id, label| {
        if labels.get(&id).is_none_or(|known| label.standing < known.standing) {
            labels.insert(id, label);
        }
    });
    labels
}

/// Visits the versions that have a selected id: name by name, and the newest first.
fn visit_versions(
    history: &History,
    is_selected: impl Fn(&ObjectId) -> bool,
    mut visit: impl FnMut(ObjectId, Label),
) {
    for name in
        history.names().iter().filter(|name| !name.as_str().starts_with(DELTAS) || is_package(name.as_str()))
    {
        let values = history.local(name);
        let current = values.first().and_then(|value| value.id);
        let mut retained = None;
        for (id, version) in
            values.iter().filter_map(|value| Some((value.id.filter(&is_selected)?, value.version)))
        {
            let standing = match current {
                _ if is_internal(name.as_str()) && current != Some(id) => continue,
                _ if is_internal(name.as_str()) => Standing::Internal,
                None => Standing::Removed,
                Some(current) if current == id => Standing::Current,
                Some(_) if retained.get_or_insert_with(|| history.retained(name)).contains(&id) => {
                    Standing::Retained
                }
                Some(_) => Standing::Old,
            };
            visit(id, Label { name: name.clone(), version, standing });
        }
    }
}

/// Returns the URL from which each selected id was imported.
async fn urls(
    velod: &Velod,
    is_selected: impl Fn(&ObjectId) -> bool,
) -> Result<HashMap<ObjectId, String>, VelodError> {
    let decode = |(key, url): (Vec<u8>, Vec<u8>)| {
        let id = String::from_utf8(key).ok()?.parse().ok().filter(&is_selected)?;
        Some((id, String::from_utf8(url).ok()?))
    };
    Ok(velod.metadata_scan(Attribute::SourceUrl.table()).await?.into_iter().filter_map(decode).collect())
}
