//! `velo stat`: shows the size, local state and holders of an object.

use std::time::Duration;

use serde_json::json;
use velo_api::{Holder, Holders, HoldersQuery, routes};
use velo_context::control::Control;
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_context::job::Limits;
use velo_context::node::Node;
use velo_context::output;
use velo_copy::get;
use velo_copy::get::remote::Download;
use velo_copy::vm;
use velo_object::{BlobId, ObjectId, ObjectKind, Tree};
use velo_socket::{BlobStat, Location, Priority};

use crate::locations;

/// Show the size of some content, and which nodes have it
#[derive(Debug, clap::Args)]
pub struct Stat {
    /// Content: an id, at least 8 digits of one, or a name
    #[arg(value_name = "ID|NAME")]
    content: String,
}

struct ObjectInfo {
    id: ObjectId,
    local: Option<BlobStat>,
    complete: bool,
    pinned: bool,
    tree: Option<Tree<Vec<u8>>>,
    locations: Vec<Location>,
    /// `None` if velo-control is not running.
    remote: Option<Vec<Holders>>,
    /// `None` for a command without a local node.
    node_id: Option<String>,
}

impl Stat {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let info = ObjectInfo::load(node, &self.content)?;
        let origin = info.remote.iter().flatten().find_map(|response| response.origin);
        if info.local.is_none()
            && info.remote.is_some()
            && info.holders().next().is_none()
            && info.as_deltas().next().is_none()
            && origin != Some(true)
        {
            if node.remote.is_none() && vm::is_stored_as_delta(node, info.id)? {
                return Err(Failure::not_found(format!(
                    "{} is stored as a delta, and no node has its whole chain: `velo get` tries to collect it",
                    self.content
                )));
            }
            let reason = format!(
                "no node in the cluster has {}\n{}",
                info.id,
                locations::format_lines(&info.locations)
            );
            return Err(Failure::not_found(reason.trim_end().to_owned()));
        }
        let result = json!({
            "ok": true,
            "id": info.id.to_string(),
            "here": info.local.as_ref().map(|stat| json!({
                "complete": info.complete,
                "pinned": info.pinned,
                "size_bytes": stat.size_bytes,
                "stored_bytes": stat.stored_bytes,
                "pieces": stat.have.count(),
                "pieces_total": stat.have.len(),
            })),
            "tree": info.tree.as_ref().map(|tree| json!({
                "entries": tree.len(),
                "bytes": tree.total_bytes(),
                "packs": tree.packs().len(),
                "blobs": tree.blobs().count(),
            })),
            "holders": info.holders().collect::<Vec<_>>(),
            "as_deltas": info.as_deltas().collect::<Vec<_>>(),
            "origin": origin,
            "in_place": info.locations,
        });
        node.output.result(&result, || info.text())
    }
}

impl ObjectInfo {
    fn load(node: &Node, content: &str) -> anyhow::Result<Self> {
        let id = node.resolve(content)?;
        if let Some(server) = &node.remote {
            return Self::load_from(server, id);
        }
        let mut velod = node.velod()?;
        let local = velod.stat_one(id.blob)?;
        let root_complete = local.as_ref().is_some_and(|stat| stat.complete);
        let pinned = velod.pins()?.contains(&id) || local.as_ref().is_some_and(|stat| stat.pinned);
        let mut tree = None;
        let mut complete = root_complete;
        if id.kind == ObjectKind::Tree && root_complete {
            let table = get::table(&mut velod, id)?;
            let blobs: Vec<BlobId> =
                table.packs().chain(table.blobs()).map(|sized_blob| sized_blob.blob).collect();
            for batch in blobs.chunks(4096) {
                let stats = velod.stat(batch.to_vec())?;
                complete &= stats.iter().all(|stat| stat.as_ref().is_some_and(|stat| stat.complete));
            }
            tree = Some(table);
        }
        // The local state is available without velo-control.
        let lookup = |control: Control| control.send(routes::FindHolders::request(&HoldersQuery::new([id])));
        let remote = node.control().and_then(lookup);
        if let Err(error) = &remote {
            node.output.warn(format!("{error:#}; showing only this node"));
        }
        let remote = remote.ok();
        let node_id = Some(velod.node().to_hex());
        let locations = locations::list(node, id, tree.as_ref())?;
        Ok(Self { id, local, complete, pinned, tree, locations, remote, node_id })
    }

    /// Asks a node on another host. A token that only observes gets no table.
    fn load_from(server: &Control, id: ObjectId) -> anyhow::Result<Self> {
        let remote = server.send(routes::FindHolders::request(&HoldersQuery::new([id])))?;
        let has_table =
            id.kind == ObjectKind::Tree && remote.iter().any(|response| !response.holders.is_empty());
        let limits = Limits {
            priority: Priority::Interactive,
            interrupt: &Interrupt::never(),
            timeout: Duration::ZERO,
        };
        let tree = has_table.then(|| Download::new(server.client(), limits).table(id).ok()).flatten();
        let local = None;
        let locations = Vec::new();
        let node_id = None;
        Ok(Self { id, local, complete: false, pinned: false, tree, locations, remote: Some(remote), node_id })
    }

    fn holders(&self) -> impl Iterator<Item = &Holder> {
        self.remote.iter().flatten().flat_map(|response| &response.holders)
    }

    fn as_deltas(&self) -> impl Iterator<Item = &str> {
        self.remote.iter().flatten().flat_map(|response| &response.as_deltas).map(String::as_str)
    }

    fn text(&self) -> String {
        let mut text = format!("{}\n", self.id);
        if let Some(tree) = &self.tree {
            let entries = output::count(tree.len() as u64, "file");
            let bytes = output::bytes(tree.total_bytes());
            text.push_str(&format!("directory with {entries}, {bytes}\n"));
        } else if let Some(size) = self
            .local
            .as_ref()
            .and_then(|stat| stat.size_bytes)
            .or(self.holders().find_map(|holder| holder.size_bytes))
            && self.id.kind == ObjectKind::Blob
        {
            text.push_str(&format!("file of {}\n", output::bytes(size)));
        }
        if !self.locations.is_empty() {
            text.push_str(&format!("in place on this node:\n{}", locations::format_lines(&self.locations)));
        }
        if self.as_deltas().next().is_some() {
            text.push_str(&format!("stored as deltas on {}\n", output::name_list(self.as_deltas())));
        }
        let local = match &self.local {
            None if self.as_deltas().next().is_some() => "not built here".to_owned(),
            None => "not here".to_owned(),
            Some(stat) => {
                let pin = if self.pinned { ", pinned" } else { "" };
                let state = match (self.complete, stat.complete) {
                    (true, _) => "complete".to_owned(),
                    (false, true) => "some files are missing".to_owned(),
                    (false, false) => {
                        format!("{} of {}", stat.have.count(), output::count(stat.have.len(), "piece"))
                    }
                };
                format!("{state}{pin}")
            }
        };
        let mut rows =
            Vec::from_iter(self.node_id.as_ref().map(|_| vec!["this node".to_owned(), String::new(), local]));
        for holder in self.holders().filter(|holder| Some(holder.node.as_str()) != self.node_id.as_deref()) {
            let extent = match (self.id.kind, holder.blobs_complete, holder.blobs_total) {
                (ObjectKind::Tree, Some(complete), Some(total)) => {
                    format!("{complete} of {}", output::count(total, "part"))
                }
                (ObjectKind::Tree, ..) => "only the list of files".to_owned(),
                (ObjectKind::Blob, ..) => output::count(holder.pieces, "piece"),
            };
            let state = match (holder.complete, holder.pulling) {
                (true, _) => "complete".to_owned(),
                (false, true) => format!("{extent}, fetching the rest"),
                (false, false) => extent,
            };
            rows.push(vec![holder.name.clone(), holder.zone.clone(), state]);
        }
        text + &output::table(&["node", "zone", "content"], &[], &rows)
    }
}

/// The first 12 digits of a node's id.
pub fn short_node_id(node: &str) -> &str {
    node.get(..12).unwrap_or(node)
}
