//! The `velo vm` commands, which store versions of large images as deltas.
//!
//! A delta is an ordinary blob, published under a name such as `deltas/TARGET/BASE` (see
//! [`velo_proto::versions`]). These modules create and remove deltas. The control daemon's fetch service
//! chooses which ones to fetch.

mod chain;
mod convert;
mod device;
mod get;
mod journals;
mod links;
mod nbd;
mod options;
mod pins;
mod put;
mod qmp;
mod remove;
mod ring;
mod serve;
mod squash;
mod tree;
mod verified;
mod watch;

use anyhow::anyhow;
use velo_api::PlanDetail;
use velo_files::FileError;
use velo_object::{BlobId, ObjectId, ObjectKind};

use crate::exit::Failure;
use crate::get::fetch_plan;
use crate::interrupt::Interrupt;
use crate::node::Node;
use crate::progress::Progress;

pub use convert::{Format, RawImage};
pub use device::Device;
pub use get::Get;
pub use links::{dependents, list_deltas};
pub use options::DeltaOptions;
pub use pins::{ancestors, pin};
pub use put::Put;
pub use remove::{remove, remove_unused_deltas};
pub use serve::Serve;
pub use squash::squash;
pub use tree::{companion_deltas, create_deltas, remove_orphaned, resolve_base};
pub use watch::Watch;

/// The id of an image: a blob.
fn resolve_image(node: &Node, reference: &str) -> anyhow::Result<BlobId> {
    match node.resolve(reference)? {
        ObjectId { kind: ObjectKind::Blob, blob } => Ok(blob),
        id => Err(Failure::usage(format!("{id} is a directory, not an image: use `velo get`"))),
    }
}

/// Returns whether deltas lead to this content, and no node has a complete copy.
pub fn is_only_a_delta(node: &Node, reference: &str) -> anyhow::Result<bool> {
    let id = node.resolve(reference)?;
    Ok(id.kind == ObjectKind::Blob
        && !node.velod()?.stat_one(id.blob)?.is_some_and(|stat| stat.complete)
        && !fetch_plan(node, id, PlanDetail::Local).bases.is_empty()
        && fetch_plan(node, id, PlanDetail::Size).size_bytes.is_none())
}

fn blob(blob: BlobId) -> ObjectId {
    ObjectId { kind: ObjectKind::Blob, blob }
}

/// Runs `work` with a progress bar, and gives integrity errors their exit status.
fn with_progress<T: Send>(
    progress: &mut Progress,
    interrupt: &Interrupt,
    work: impl FnOnce(&(dyn Fn(u64) -> bool + Sync)) -> Result<T, FileError> + Send,
) -> anyhow::Result<T> {
    let result = progress.run_with_progress(interrupt, work)?;
    result.map_err(|error| match error {
        FileError::Mismatch(_) | FileError::Delta(_) => {
            Failure::integrity(format!("{error}; {}", verified::REPAIR_HINT))
        }
        other => anyhow!(other),
    })
}
