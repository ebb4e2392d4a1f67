//! `velo stat`: shows the size, local state and holders of an object.

use serde_json::json;
use velo_api::{Holder, Holders};
use velo_object::{BlobId, ObjectId, ObjectKind, Tree};
use velo_socket::{BlobStat, Location};

use crate::exit::Failure;
use crate::get;
use crate::node::Node;
use crate::{locations, output, vm};

/// Show the size of some content, and which nodes have it
#[derive(Debug, clap::Args)]
pub struct Stat {
    /// Content: an id, at least 8 digits of one, or a name
    #[arg(value_name = "ID|NAME")]
    what: String,
}

struct Known {
    id: ObjectId,
    here: Option<BlobStat>,
    complete: bool,
    pinned: bool,
    tree: Option<Tree<Vec<u8>>>,
    locations: Vec<Location>,
    /// `None` if velo-control is not running.
    elsewhere: Option<Vec<Holders>>,
    own: Option<String>,
}

impl Stat {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let known = Known::find(node, &self.what)?;
        let origin = known.elsewhere.iter().flatten().find_map(|found| found.origin);
        if known.here.is_none()
            && known.elsewhere.is_some()
            && known.holders().next().is_none()
            && origin != Some(true)
        {
            if vm::is_only_a_delta(node, &self.what)? {
                return Err(Failure::not_found(format!(
                    "{} is stored only as a delta: `velo get` builds it from its base",
                    self.what
                )));
            }
            let reason =
                format!("no node in the cluster has {}\n{}", known.id, locations::lines(&known.locations));
            return Err(Failure::not_found(reason.trim_end().to_owned()));
        }
        let answer = json!({
            "ok": true,
            "id": known.id.to_string(),
            "here": known.here.as_ref().map(|stat| json!({
                "complete": known.complete,
                "pinned": known.pinned,
                "size_bytes": stat.size_bytes,
                "stored_bytes": stat.stored_bytes,
                "pieces": stat.have.count(),
                "pieces_total": stat.have.len(),
            })),
            "tree": known.tree.as_ref().map(|tree| json!({
                "entries": tree.len(),
                "bytes": tree.total_bytes(),
                "packs": tree.packs().len(),
                "blobs": tree.blobs().count(),
            })),
            "holders": known.holders().collect::<Vec<_>>(),
            "origin": origin,
            "in_place": known.locations,
        });
        node.output.answer(&answer, || known.text())
    }
}

impl Known {
    fn find(node: &Node, what: &str) -> anyhow::Result<Self> {
        let id = node.resolve(what)?;
        let mut velod = node.velod()?;
        let here = velod.stat_one(id.blob)?;
        let whole = here.as_ref().is_some_and(|stat| stat.complete);
        let pinned = velod.pins()?.contains(&id) || here.as_ref().is_some_and(|stat| stat.pinned);
        let (mut tree, mut complete) = (None, whole);
        if id.kind == ObjectKind::Tree && whole {
            let table = get::table(&mut velod, id)?;
            let blobs: Vec<BlobId> = table.packs().chain(table.blobs()).map(|named| named.blob).collect();
            for some in blobs.chunks(4096) {
                let stats = velod.stat(some.to_vec())?;
                complete &= stats.iter().all(|stat| stat.as_ref().is_some_and(|stat| stat.complete));
            }
            tree = Some(table);
        }
        // The local state is available without velo-control.
        let ask = |control: crate::control::Control| control.get("/v1/where", &[("id", &id.to_string())]);
        let elsewhere = node.control().and_then(ask);
        if let Err(error) = &elsewhere {
            node.output.warn(format!("{error:#}; the answer covers only this node"));
        }
        let elsewhere = elsewhere.ok();
        let own = Some(velod.node().to_hex());
        let locations = locations::of(node, id, tree.as_ref())?;
        Ok(Self { id, here, complete, pinned, tree, locations, elsewhere, own })
    }

    fn holders(&self) -> impl Iterator<Item = &Holder> {
        self.elsewhere.iter().flatten().flat_map(|found| &found.holders)
    }

    fn text(&self) -> String {
        let mut text = format!("{}\n", self.id);
        if let Some(tree) = &self.tree {
            let (entries, bytes) =
                (output::count(tree.len() as u64, "file"), output::bytes(tree.total_bytes()));
            text.push_str(&format!("directory with {entries}, {bytes}\n"));
        } else if let Some(size) = self.here.as_ref().and_then(|stat| stat.size_bytes)
            && self.id.kind == ObjectKind::Blob
        {
            text.push_str(&format!("file of {}\n", output::bytes(size)));
        }
        if !self.locations.is_empty() {
            text.push_str(&format!("in place on this node:\n{}", locations::lines(&self.locations)));
        }
        let here = match &self.here {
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
        let mut rows = vec![vec!["this node".to_owned(), String::new(), here]];
        for holder in self.holders().filter(|holder| Some(holder.node.as_str()) != self.own.as_deref()) {
            let some = match (self.id.kind, holder.blobs_complete, holder.blobs_total) {
                (ObjectKind::Tree, Some(complete), Some(total)) => {
                    format!("{complete} of {}", output::count(total, "part"))
                }
                (ObjectKind::Tree, ..) => "only the list of files".to_owned(),
                (ObjectKind::Blob, ..) => output::count(holder.pieces, "piece"),
            };
            let state = match (holder.complete, holder.pulling) {
                (true, _) => "complete".to_owned(),
                (false, true) => format!("{some}, fetching the rest"),
                (false, false) => some,
            };
            rows.push(vec![holder.name.clone(), holder.zone.clone(), state]);
        }
        text + &output::table(&["node", "zone", "content"], &[], &rows)
    }
}

/// The first 12 digits of a node's id.
pub fn short(node: &str) -> &str {
    node.get(..12).unwrap_or(node)
}
