//! Extends the purge of a name to the versions that this node has published before it heard of the purge.
//!
//! A cut-off node that takes an upload publishes it with the name's earlier objects. That version is later than the
//! order, so it would keep them. The order cannot change, and other members may have fetched the version meanwhile.
//! So this node issues a second order for it, once the new objects are in a version without the purged ones.

use std::collections::HashSet;

use velo_object::{BlobId, Failure, FailureCode, ObjectId, ObjectKind};
use velo_peers::refs::RefName;
use velo_peers::retention::order::{Order, Use};
use velo_runtime::boxed;

use super::context::{Context, PurgeUploads};
use super::plan::{self, PurgeSubject};
use super::search;

/// A version that this node has published after an order, with the files of the order in it.
struct Suspect {
    version: Use,
    files: Vec<BlobId>,
}

/// Purges this node's publications that have objects which the purge with this number has removed from their name.
///
/// Call it only once the node has caught up with the voters, and never after it has succeeded. Later publications may
/// have such an object because a user has uploaded it again.
#[boxed]
pub(super) async fn purge(context: &Context, number: u64, order: &Order) -> Result<(), Failure> {
    let Some((name, uploads)) = order.name().zip(context.uploads()) else { return Ok(()) };
    let suspects = suspects(context, &*uploads, name, number, order).await;
    if suspects.is_empty() {
        return Ok(());
    }
    uploads.publish(name).await?;
    let current = current_files(context, name).await?;
    for Suspect { version, files } in suspects {
        if files.iter().any(|file| !current.contains(file)) {
            purge_version(context, &version).await?;
        }
    }
    Ok(())
}

async fn suspects(
    context: &Context,
    uploads: &dyn PurgeUploads,
    name: &RefName,
    number: u64,
    order: &Order,
) -> Vec<Suspect> {
    let is_listed = |id: ObjectId| context.log.concerning(id, None).iter().any(|(other, _)| *other >= number);
    let mut published = uploads.own_publications(name);
    published.retain(|id| id.kind == ObjectKind::Tree && !is_listed(*id));
    let purged: HashSet<&BlobId> = order.purge.files.iter().collect();
    let mut suspects = Vec::<Suspect>::new();
    for version in search::versions(&context.history, name, |id| published.contains(id)) {
        if order.covers(&version) || suspects.iter().any(|suspect| suspect.version.id == version.id) {
            continue;
        }
        let Some(parts) = context.locator.parts(version.id.blob).await else { continue };
        let files = Vec::from_iter(parts.into_blobs().filter(|file| purged.contains(file)));
        suspects.extend((!files.is_empty()).then_some(Suspect { version, files }));
    }
    suspects
}

async fn current_files(context: &Context, name: &RefName) -> Result<HashSet<BlobId>, Failure> {
    let Some((id, _)) = context.names.resolve_name(name) else { return Ok(HashSet::new()) };
    if id.kind == ObjectKind::Blob {
        return Ok(HashSet::from([id.blob]));
    }
    let unreadable = || Failure::unavailable(format!("no reachable node has the file table of `{name}`"));
    Ok(context.locator.parts(id.blob).await.ok_or_else(unreadable)?.into_blobs().collect())
}

async fn purge_version(context: &Context, version: &Use) -> Result<(), Failure> {
    let what = format!("{}@{}", version.name, version.position.version);
    let subject = PurgeSubject::Content(version.id, Some(version.name.clone()));
    let mut plan = match plan::prepare(context, &what, subject, None, true).await {
        // Another name has it, and keeps it as against any purge.
        Err(Failure { code: FailureCode::Conflict, .. }) => return Ok(()),
        result => result?,
    };
    // No user has ordered this purge, so it ends no user's pin or policy.
    plan.order.inferred.clone_from(&plan.ids);
    plan.order.policies.clear();
    plan::issue(context, plan).await.map(drop).map_err(Failure::unavailable)
}
