//! `velo pin` and `velo unpin`: whether content may be evicted here.

use serde_json::json;
use velo_api::{PathFilter, redact_url};
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_context::job::{self, Limits};
use velo_context::node::Node;
use velo_context::progress::Progress;
use velo_copy::get::{self, import};
use velo_copy::imported;
use velo_copy::room;
use velo_copy::vm;
use velo_object::{ObjectId, ObjectKind};
use velo_socket::{Client, Owner, Priority};

use super::get::corrected_id;

/// Protect content on this node from eviction, and fetch it first if it is missing
#[derive(Debug, clap::Args)]
pub struct Pin {
    /// Content: an id, at least 8 digits of one, a name, or a URL
    #[arg(value_name = "ID|NAME|URL")]
    what: String,
}

/// Allow the eviction of content from this node
///
/// This undoes `velo pin`, or else the put. The content stays pinned while it has another owner.
#[derive(Debug, clap::Args)]
pub struct Unpin {
    /// Content: an id, at least 8 digits of one, a name, or a URL
    #[arg(value_name = "ID|NAME|URL")]
    what: String,
}

impl Pin {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let mut id =
            if import::is_url(&self.what) { download(node, &self.what)? } else { node.resolve(&self.what)? };
        let mut velod = node.velod()?;
        let _hold = node.soft_hold(vec![id]);
        // A job for local content ends at once.
        if node.control().is_ok() {
            let mut progress = Progress::begin(&node.output, "getting", 0);
            let priority = Priority::Normal;
            let interrupt = &Interrupt::catch()?;
            let limits = Limits { priority, interrupt, timeout: job::SOURCE_TIMEOUT };
            if vm::is_stored_as_delta(node, id)? {
                vm::pin(node, id.blob, Owner::Pin, limits, &mut progress)?;
            } else {
                get::fetch(node, &[id], false, limits, &mut progress)?;
                if let Some(tree) = corrected_id(node, &self.what, &id.to_string()) {
                    id = tree;
                    get::fetch(node, &[id], false, limits, &mut progress)?;
                }
                // Pinning copies in-place files into the store and drops damaged ones, so fetch again
                // afterwards.
                let pin = |velod: &mut Client| Ok(velod.pin(id, true)?);
                room::retry_if_full(node, &mut velod, pin, |velod| bytes_in_place(velod, id).unwrap_or(0))?;
                get::fetch(node, &[id], false, limits, &mut progress)?;
            }
        }
        velod.pin(id, true)?;
        node.hand_over_writes()?;
        node.output.result(&json!({ "ok": true, "id": id.to_string(), "pinned": true }), || {
            format!("{} stays on this node until `velo unpin`.", redact_url(&self.what))
        })
    }
}

/// Brings the present version of a URL into the store.
fn download(node: &Node, url: &str) -> anyhow::Result<ObjectId> {
    let mut velod = node.velod()?;
    let mut progress = Progress::begin(&node.output, "finding", 0);
    let interrupt = Interrupt::catch()?;
    let import =
        |progress: &mut Progress| import::import(node, url, &PathFilter::default(), &interrupt, progress);
    let downloaded = room::retry_if_full(node, &mut progress, import, |progress| progress.total_bytes())?;
    if let Some(file) = downloaded.left_out.first() {
        anyhow::bail!("nothing was pinned, because {} cannot be read: {}", file.name, file.reason);
    }
    imported::record_url(&mut velod, downloaded.id, url)?;
    Ok(downloaded.id)
}

/// Returns the size of the files that a pin must copy into the store.
fn bytes_in_place(velod: &mut Client, id: ObjectId) -> anyhow::Result<u64> {
    let blobs = match id.kind {
        ObjectKind::Blob => vec![id.blob],
        ObjectKind::Tree => get::table(velod, id)?.blobs().map(|file| file.blob).collect(),
    };
    let mut bytes = 0;
    for blob in blobs {
        bytes += velod.stat_one(blob)?.filter(get::is_in_place).and_then(|stat| stat.size_bytes).unwrap_or(0);
    }
    Ok(bytes)
}

impl Unpin {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let (id, name) = imported::resolve_local(node, &self.what, |stat| stat.pinned)?;
        let mut velod = node.velod()?;
        let mut kept_by = Vec::new();
        if let Some(root) = node.owners_of(&[id])?.pop() {
            if root.owners().all(|owner| matches!(owner, Owner::Policy | Owner::Upload)) {
                return Err(Failure::not_found(format!("{id} is not pinned here")));
            }
            let own = root.claims_to_unpin(name.as_deref());
            for claim in root.claims {
                if own.contains(&claim) {
                    velod.release_owner(id, claim.owner)?;
                } else {
                    kept_by.push(claim.owner.to_string());
                }
            }
        } else {
            velod.pin(id, false)?;
        }
        let result = json!({ "ok": true, "id": id.to_string(), "pinned": false, "kept_by": kept_by });
        node.output.result(&result, || match &kept_by[..] {
            [] => format!("{} is cache now and can be evicted.", redact_url(&self.what)),
            owners => {
                format!(
                    "{} stays on this node for its other owners: {}.",
                    redact_url(&self.what),
                    owners.join(", ")
                )
            }
        })
    }
}
