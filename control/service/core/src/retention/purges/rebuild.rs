//! Makes other content independent of purged content, before that is erased.

use std::collections::{BTreeSet, HashMap};

use velo_object::{BlobId, Failure, ObjectId, ObjectKind, PACKED_FILE_BYTES};
use velo_order::Order as _;
use velo_peers::versions::{Chain, by_target, cheapest, walk_links};
use velo_socket::{Attribute, ChainPin};

use super::context::Context;
use super::search::Deltas;
use super::survey::Survey;
use crate::retention::locator::as_blob;
use crate::transfers::origin;
use crate::velod::Hold;

/// Returns the chains of other versions that pass through purged ones, with a text for each. The shortest is first.
pub(super) fn dependents(
    survey: &Survey,
    deltas: &Deltas,
    roots: &BTreeSet<ObjectId>,
) -> Vec<(Chain, String)> {
    let pinned: HashMap<BlobId, &Chain> = deltas.chains.iter().map(|chain| (chain.target(), chain)).collect();
    let producing = by_target(deltas.links.iter().copied().filter(|link| !link.is_companion()));
    let local_chain = |version| {
        let links = walk_links(version, |version| producing.get(&version).cloned().unwrap_or_default());
        cheapest(version, &links, |blob| survey.has_file(blob).then_some(0))
    };
    let mut found = Vec::new();
    for item in survey.others().filter(|item| item.id.kind == ObjectKind::Blob) {
        let chain = pinned.get(&item.id.blob).copied().cloned().or_else(|| local_chain(item.id.blob));
        let depends = |chain: &Chain| chain.links.iter().any(|link| roots.contains(&as_blob(link.base)));
        found.extend(chain.filter(depends).map(|chain| (chain, item.describe())));
    }
    found.order_by_key(|(chain, _)| (chain.links.len(), chain.target()));
    found
}

/// Stores the first version after the last purged one as a complete image, and lets the chain start there.
pub(super) async fn restart_chain(
    context: &Context,
    chain: &Chain,
    purged: &BTreeSet<ObjectId>,
) -> Result<(), Failure> {
    let Some(last) = chain.links.iter().rposition(|link| purged.contains(&as_blob(link.base))) else {
        return Ok(());
    };
    let (before, after) = chain.links.split_at(last + 1);
    let mut rest = Chain { start: before[last].target, links: after.to_vec() };
    let blobs = Vec::from_iter(chain.blobs().chain([rest.start, chain.target()]));
    let hold = Hold::new(&context.velod);
    hold.add(blobs.clone()).await?;
    if let Err(failure) = context.transfers.build(Chain { start: chain.start, links: before.to_vec() }).await
    {
        if !context.velod.has(chain.target()).await? {
            return Err(failure);
        }
        rest = Chain::of_image(chain.target());
    }
    context.velod.remove_attribute(Attribute::Built, as_blob(rest.start)).await?;
    context.velod.pin_chain(&rest, ChainPin::Existing).await?;
    Ok(hold.release(blobs).await?)
}

/// Gives each small blob with a pin or a name a file of its own, if it is stored only in one of these packs.
pub(super) async fn unpack(
    context: &Context,
    files: &BTreeSet<BlobId>,
    purged: &BTreeSet<ObjectId>,
) -> Result<(), Failure> {
    if purged.iter().all(|root| root.kind == ObjectKind::Blob) {
        return Ok(());
    }
    let velod = &context.velod;
    let mut kept: BTreeSet<ObjectId> = velod.roots().await?.iter().map(|root| root.id).collect();
    for name in context.history.names() {
        let values = context.history.local(&name);
        if values.first().is_some_and(|current| current.id.is_some()) {
            kept.extend(values.iter().filter_map(|value| value.id));
        }
    }
    let kept = kept.difference(purged).filter(|id| id.kind == ObjectKind::Blob);
    let blobs = Vec::from_iter(kept.map(|id| id.blob));
    for (blob, stored) in blobs.iter().zip(velod.locate(&blobs).await?) {
        if stored.is_some_and(|stored| stored.file != *blob && files.contains(&stored.file)) {
            let content = origin::read(velod, *blob, PACKED_FILE_BYTES).await.map_err(Failure::other)?;
            velod.ingest_bytes(*blob, content).await?;
            // This moves a pin from the pack to the new file.
            velod.pin_chain(&Chain::of_image(*blob), ChainPin::Existing).await?;
        }
    }
    Ok(())
}
