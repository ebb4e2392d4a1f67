//! `velo ls`: lists the content of this node or the files of a tree.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde_json::json;
use velo_api::{RefsQuery, TreeEntryKind, routes};
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_context::job::{self, Limits};
use velo_context::node::Node;
use velo_context::output::{self, LazyList};
use velo_context::progress::Progress;
use velo_copy::get;
use velo_copy::get::remote::Download;
use velo_copy::imported;
use velo_copy::policy_pins::policy_roots;
use velo_copy::vm;
use velo_object::tree::path_text;
use velo_object::{BlobId, ObjectId, ObjectKind, Tree};
use velo_peers::refs::{REPOSITORIES, is_internal};
use velo_socket::{BlobStat, Client, Priority};

use crate::locations;

/// Number of blobs per list request.
const PAGE_SIZE: u32 = 1000;

/// List the content of this node, or the files of a directory
///
/// Without an argument, the list has everything on this node that was put, pinned or named, including old
/// versions of names. It also has the URLs that `velo get` or `velo mount` read on this node. Only --all
/// shows files that this node downloaded for other nodes. With a directory, the list has the files in it.
/// With `PREFIX/`, it has the names of the cluster that begin so. With a server, it has the names that the token
/// may observe.
#[derive(Debug, clap::Args)]
pub struct Ls {
    /// Directory to list, by id or name, or a prefix of names
    #[arg(value_name = "ID|NAME")]
    content: Option<String>,
    /// List only the files below this path
    #[arg(requires = "content")]
    path: Option<String>,
    /// List every blob in the store, including parts of directories and the cache
    #[arg(long, conflicts_with = "content")]
    all: bool,
}

impl Ls {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        match &self.content {
            Some(prefix) if prefix.ends_with(['/', ':']) && !prefix.contains("://") => {
                list_names(node, prefix)
            }
            Some(content) => list_object(node, content, self.path.as_deref().unwrap_or("")),
            None if node.remote.is_some() && !self.all => list_names(node, ""),
            None if self.all => list_blobs(node),
            None => list_roots(node),
        }
    }
}

/// JSON output. The fields are sorted alphabetically, as in earlier releases.
#[derive(Serialize)]
struct Listing<T> {
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    items: T,
    ok: bool,
}

/// A blob of the store.
#[derive(Serialize)]
struct Blob {
    bytes: Option<u64>,
    complete: bool,
    id: String,
    pinned: bool,
    stored_bytes: u64,
}

/// An entry of a tree.
#[derive(Serialize)]
struct Item {
    bytes: u64,
    id: Option<String>,
    kind: TreeEntryKind,
    mode: String,
    path: String,
}

/// A pinned, named or imported object on this node.
#[derive(Serialize)]
struct Root {
    id: String,
    bytes: Option<u64>,
    entries: u64,
    names: Vec<String>,
    /// Names that referred to it in an earlier version.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    former_names: Vec<FormerName>,
    pinned: bool,
    owners: Vec<String>,
    complete: bool,
    /// Whether it is stored only as a delta.
    delta: bool,
    /// Whether only Velo itself uses it, such as a delta or a part of a repository. Text output omits it.
    internal: bool,
    /// The time at which it last became the content of a name.
    #[serde(skip_serializing_if = "Option::is_none")]
    named_ms: Option<u64>,
    /// The URL that it was imported from.
    #[serde(skip_serializing_if = "Option::is_none")]
    url: Option<String>,
    /// The common path of its files outside the store.
    #[serde(skip_serializing_if = "Option::is_none")]
    in_place: Option<String>,
}

/// An earlier version of a name.
#[derive(Serialize)]
struct FormerName {
    name: String,
    version: u64,
}

impl Root {
    /// Returns the display name: the current names, else a former name with its version, else the URL.
    fn title(&self) -> Option<(String, Option<u64>)> {
        match (self.names.as_slice(), self.former_names.first()) {
            ([], Some(former)) => Some((former.name.clone(), Some(former.version))),
            ([], None) => Some((self.url.clone()?, None)),
            (names, _) => Some((names.join(" "), None)),
        }
    }

    fn row(&self) -> Vec<String> {
        let name = match self.title() {
            Some((name, Some(version))) => format!("{name}, version {version}"),
            Some((name, None)) => name,
            None => "-".to_owned(),
        };
        let state = match self {
            Self { delta: true, .. } => "delta",
            Self { complete: false, .. } => "partial",
            Self { pinned: true, .. } => "pinned",
            _ => "cache",
        };
        let size = self.bytes.map_or("-".into(), output::bytes);
        let state =
            self.in_place.as_ref().map_or(state.to_owned(), |path| format!("{state}, in place at {path}"));
        let named = self
            .named_ms
            .map_or("-".into(), |ms| output::date(ms).chars().take("YYYY-MM-DD".len()).collect());
        vec![name, size, self.entries.to_string(), named, state, output::id(&self.id)]
    }
}

/// The names and deltas that velo-control knows.
#[derive(Default)]
struct Catalog {
    names: BTreeMap<ObjectId, Vec<String>>,
    /// The earlier versions of names, for each name the newest first.
    former_names: BTreeMap<ObjectId, Vec<FormerName>>,
    /// The time at which each content last got a name.
    named_ms: BTreeMap<ObjectId, u64>,
    /// The newest update of each repository.
    repositories: Vec<BlobId>,
    /// Deltas, and content that has only internal names.
    internal: BTreeSet<ObjectId>,
    /// Deltas by the id of their target.
    deltas: BTreeMap<ObjectId, BlobId>,
}

impl Catalog {
    fn load(node: &Node) -> anyhow::Result<Self> {
        let control = node.control()?;
        let mut catalog = Self::default();
        for view in control.send(routes::ListRefs::request(&RefsQuery::default().with_history()))? {
            let id: ObjectId = view.id.parse()?;
            if view.name.starts_with(REPOSITORIES) {
                catalog.repositories.push(id.blob);
            }
            if is_internal(&view.name) {
                catalog.internal.insert(id);
                continue;
            }
            for past in view.history.iter().filter(|past| past.id != view.id) {
                // A version in which the name was removed has no id.
                let Ok(id) = past.id.parse() else { continue };
                let former = FormerName { name: view.name.clone(), version: past.version };
                catalog.former_names.entry(id).or_default().push(former);
                catalog.record_naming(id, past.updated_ms);
            }
            catalog.record_naming(id, view.updated_ms);
            catalog.names.entry(id).or_default().push(view.name);
        }
        let blob = |blob| ObjectId { kind: ObjectKind::Blob, blob };
        for link in vm::list_deltas(&control)? {
            catalog.internal.insert(blob(link.delta));
            catalog.deltas.insert(blob(link.target), link.delta);
        }
        catalog.internal.retain(|id| !catalog.names.contains_key(id));
        Ok(catalog)
    }

    fn record_naming(&mut self, id: ObjectId, time_ms: u64) {
        let latest_ms = self.named_ms.entry(id).or_default();
        *latest_ms = time_ms.max(*latest_ms);
    }

    /// Marks the pinned blobs of repositories as internal, unless users know them by a name or a URL.
    fn mark_repositories(
        &mut self,
        velod: &mut Client,
        pins: &BTreeSet<ObjectId>,
        urls: &BTreeMap<ObjectId, String>,
    ) -> anyhow::Result<()> {
        let has_name_or_url =
            |id| self.names.contains_key(id) || self.former_names.contains_key(id) || urls.contains_key(id);
        let unnamed: Vec<ObjectId> =
            pins.iter().filter(|id| id.kind == ObjectKind::Blob && !has_name_or_url(*id)).copied().collect();
        let mut non_repository_blobs = unnamed.iter().map(|id| id.blob).collect();
        for head in &self.repositories {
            super::repo::blobs::remove_from(&mut non_repository_blobs, velod, *head)?;
        }
        self.internal.extend(unnamed.into_iter().filter(|id| !non_repository_blobs.contains(&id.blob)));
        Ok(())
    }
}

/// Returns the local status of each blob, in order.
pub fn stat_blobs(velod: &mut Client, blobs: &[BlobId]) -> anyhow::Result<Vec<Option<BlobStat>>> {
    let mut stats = Vec::with_capacity(blobs.len());
    for batch in blobs.chunks(4096) {
        stats.extend(velod.stat(batch.to_vec())?);
    }
    Ok(stats)
}

fn list_roots(node: &Node) -> anyhow::Result<()> {
    let mut velod = node.velod()?;
    // Local content can be listed without velo-control.
    let mut catalog = Catalog::load(node).unwrap_or_else(|error| {
        node.output.warn(format!("{error:#}; the list has no names"));
        Catalog::default()
    });
    let pins: BTreeSet<ObjectId> = velod.pins()?.into_iter().chain(policy_roots(&mut velod)?).collect();
    let mut urls = imported::list_urls(&mut velod)?;
    catalog.mark_repositories(&mut velod, &pins, &urls)?;
    let current: BTreeSet<ObjectId> =
        catalog.names.keys().chain(&catalog.internal).chain(urls.keys()).chain(&pins).copied().collect();
    let all: BTreeSet<ObjectId> = catalog.former_names.keys().chain(&current).copied().collect();
    let all: Vec<ObjectId> = all.into_iter().collect();
    let local = stat_blobs(&mut velod, &all.iter().map(|id| id.blob).collect::<Vec<_>>())?;
    let owners = node
        .owners_of(&all)?
        .into_iter()
        .map(|root| (root.id, Vec::from_iter(root.owners().map(ToString::to_string))));
    let mut owners = BTreeMap::from_iter(owners);
    let mut items = Vec::new();
    for (id, local) in all.into_iter().zip(local) {
        let local = local.filter(|stat| stat.complete);
        // A blob can also be pinned indirectly, for example as the base of a pinned delta chain.
        let pinned = pins.contains(&id)
            || (id.kind == ObjectKind::Blob && local.as_ref().is_some_and(|stat| stat.pinned));
        let delta = match catalog.deltas.get(&id).filter(|_| local.is_none()) {
            Some(delta) => velod.stat_one(*delta)?.is_some_and(|stat| stat.complete),
            None => false,
        };
        if local.is_none() && !pinned && !delta {
            continue; // The content is only on other nodes.
        }
        let mut bytes = local.as_ref().and_then(|stat| stat.size_bytes);
        let mut entries = 1;
        let mut complete = local.is_some();
        // A tree that is pinned and damaged is still listed.
        let table = (id.kind == ObjectKind::Tree).then(|| get::table(&mut velod, id).ok()).flatten();
        let mut is_in_place = local.as_ref().is_some_and(get::is_in_place);
        if let Some(table) = &table {
            (bytes, entries) = (Some(table.total_bytes()), table.len() as u64);
            let part_ids: Vec<BlobId> = table.packs().chain(table.blobs()).map(|part| part.blob).collect();
            let parts = stat_blobs(&mut velod, &part_ids)?;
            is_in_place = parts.iter().flatten().any(get::is_in_place);
            complete = parts.iter().all(|stat| stat.as_ref().is_some_and(|s| s.complete));
        }
        if !complete && !current.contains(&id) {
            continue; // Only parts of an old version remain.
        }
        let in_place_locations =
            if is_in_place { locations::list(node, id, table.as_ref())? } else { Vec::new() };
        items.push(Root {
            id: id.to_string(),
            owners: owners.remove(&id).unwrap_or_default(),
            bytes,
            entries,
            names: catalog.names.remove(&id).unwrap_or_default(),
            former_names: catalog.former_names.remove(&id).unwrap_or_default(),
            pinned,
            complete,
            delta,
            internal: catalog.internal.contains(&id),
            named_ms: catalog.named_ms.get(&id).copied(),
            url: urls.remove(&id),
            in_place: locations::common_path(&in_place_locations),
        });
    }
    node.output.result(&json!({ "ok": true, "items": items }), || {
        let mut visible: Vec<&Root> = items.iter().filter(|root| !root.internal).collect();
        // Old versions follow their name, the newest first. Content without a name is last.
        visible.sort_by_cached_key(|root| {
            let title = root.title().map(|(name, version)| (name, version.map(std::cmp::Reverse)));
            (title.is_none(), title)
        });
        let rows: Vec<Vec<String>> = visible.into_iter().map(Root::row).collect();
        match (rows.is_empty(), catalog.repositories.is_empty()) {
            (true, true) => {
                "This node has no named or pinned content: `velo put PATH --name NAME` adds some.\n\
                `velo ls --all` also lists the cache, and `velo prune` frees it."
                    .into()
            }
            (true, false) => {
                "This node has no files or directories. `velo repo ls` lists Git repositories.".into()
            }
            (false, _) => output::table(&["name", "size", "files", "named", "state", "id"], &[1, 2], &rows),
        }
    })
}

/// Lists the names of the cluster that the caller may observe.
fn list_names(node: &Node, prefix: &str) -> anyhow::Result<()> {
    let mut refs = node.control()?.send(routes::ListRefs::request(&RefsQuery::prefix(prefix)))?;
    refs.retain(|view| !is_internal(&view.name));
    let items = Vec::from_iter(
        refs.iter().map(|view| json!({ "id": view.id, "names": [view.name], "version": view.version })),
    );
    node.output.result(&json!({ "ok": true, "items": items }), || super::refs::format_refs(&refs, prefix))
}

fn list_blobs(node: &Node) -> anyhow::Result<()> {
    let all = list_all_blobs(&mut node.velod()?)?;
    let items = LazyList(|| {
        all.iter().map(|(blob, stat)| Blob {
            bytes: stat.size_bytes,
            complete: stat.complete,
            id: blob.to_string(),
            pinned: stat.pinned,
            stored_bytes: stat.stored_bytes,
        })
    });
    node.output.result(&Listing { id: None, items, ok: true }, || {
        let mut rows = Vec::new();
        for (blob, stat) in &all {
            let state = match (stat.complete, stat.pinned) {
                (true, true) => "pinned".to_owned(),
                (true, false) => "cache".to_owned(),
                (false, _) => format!("{} of {}", stat.have.count(), output::count(stat.have.len(), "piece")),
            };
            let size = stat.size_bytes.map_or("-".into(), output::bytes);
            rows.push(vec![output::id(blob), size, output::bytes(stat.stored_bytes), state]);
        }
        output::table(&["id", "size", "on disk", "state"], &[1, 2], &rows)
    })
}

/// Lists all blobs of the store, including packs and partial blobs.
pub fn list_all_blobs(velod: &mut Client) -> anyhow::Result<Vec<(BlobId, BlobStat)>> {
    let mut all = Vec::new();
    loop {
        let page = velod.list(all.last().map(|(blob, _)| *blob), PAGE_SIZE)?;
        let has_more = page.len() == PAGE_SIZE as usize;
        all.extend(page);
        if !has_more {
            return Ok(all);
        }
    }
}

fn list_object(node: &Node, content: &str, path: &str) -> anyhow::Result<()> {
    let id = node.resolve(content)?;
    let priority = Priority::Interactive;
    let interrupt = &Interrupt::catch()?;
    let limits = Limits { priority, interrupt, timeout: job::SOURCE_TIMEOUT };
    let download = node.remote.as_ref().map(|server| Download::new(server.client(), limits));
    if id.kind == ObjectKind::Blob {
        let size = match download {
            Some(download) => Some(download.size(id.blob)?),
            None => node.velod()?.stat_one(id.blob)?.and_then(|stat| stat.size_bytes),
        };
        let items = [json!({ "path": "", "kind": "blob", "bytes": size, "id": id.to_string() })];
        return node.output.result(&json!({ "ok": true, "id": id.to_string(), "items": items }), || {
            format!("{content} is a single file of {}", size.map_or("unknown size".into(), output::bytes))
        });
    }
    let table = match download {
        Some(download) => download.table(id)?,
        None => {
            let mut velod = node.velod()?;
            if !velod.stat_one(id.blob)?.is_some_and(|stat| stat.complete) {
                get::fetch(node, &[id], true, limits, &mut Progress::begin(&node.output, "finding", 0))?;
            }
            get::table(&mut velod, id)?
        }
    };
    list_tree(node, id, &table, path.trim_matches('/').as_bytes())
}

fn list_tree(node: &Node, id: ObjectId, table: &Tree<Vec<u8>>, path: &[u8]) -> anyhow::Result<()> {
    let exact_match = table.find(path);
    let entries = exact_match.into_iter().chain(table.under(path).map(|index| table.entry(index)));
    if entries.clone().next().is_none() && !path.is_empty() {
        return Err(Failure::not_found(format!("{id} has nothing at `{}`", path_text(path))));
    }
    let items = LazyList(|| {
        entries.clone().map(|entry| {
            let content = ObjectId { kind: ObjectKind::Blob, blob: entry.blob };
            Item {
                bytes: entry.size_bytes,
                id: entry.has_content().then(|| content.to_string()),
                kind: entry.kind.into(),
                mode: format!("{:04o}", entry.mode()),
                path: path_text(entry.path),
            }
        })
    });
    node.output.result(&Listing { id: Some(id.to_string()), items, ok: true }, || {
        let row = |entry: velo_object::Entry<'_>| {
            vec![
                output::bytes(entry.size_bytes),
                TreeEntryKind::from(entry.kind).to_string(),
                path_text(entry.path),
            ]
        };
        let rows: Vec<Vec<String>> = entries.clone().map(row).collect();
        output::table(&["size", "kind", "path"], &[0], &rows)
    })
}
