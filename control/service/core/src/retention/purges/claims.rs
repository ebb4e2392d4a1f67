//! Orders the writes of names against the purges of their content.
//!
//! A member reports its running writes when it is fenced, and the order spares their content. A later write must
//! *claim* a complete copy, which its holder then spares. So a write either fails or keeps its content.

use futures_util::future::join_all;
use velo_object::{Failure, FailureCode, ObjectId};
use velo_peers::refs::{RefName, is_internal};
use velo_peers::retention::order::{OrderRequest, OrderResponse};
use velo_socket::Owner;

use super::context::Context;
use super::progress::Stage;
use super::writes::{Write, WriteGuard};
use crate::velod::VelodError;

/// Maximum number of copies that a write claims.
const MAX_CLAIMS: usize = 16;

/// Implements [`super::Purges::admit`].
pub(super) async fn admit<'a>(
    context: &'a Context,
    name: &RefName,
    id: ObjectId,
) -> Result<Option<WriteGuard<'a>>, Failure> {
    if is_internal(name.as_str()) {
        return Ok(None);
    }
    let after_version = context.names.refs().get(name).map_or(0, |state| state.current.value().version);
    let write = Write { name: name.clone(), id, after_version };
    // This comes first: a fence that the next line misses sees the write.
    let guard = context.writes.begin(write.clone());
    let is_fenced = context.writes.is_fenced(&id);
    if !is_fenced && !is_purged(context, id) || secure(context, &write).await? {
        return Ok(Some(guard));
    }
    if !is_purged(context, id) {
        return Err(Failure::unavailable(format!(
            "no reachable node has {id}, which a purge may be erasing: start a node that has it, put it again, or \
             wait ten minutes"
        )));
    }
    Err(Failure::new(FailureCode::NotFound, format!("{id} was purged, and no node has it: put it again")))
}

fn is_purged(context: &Context, id: ObjectId) -> bool {
    let listing = context.log.concerning(id, None);
    let ledger = context.ledger.lock();
    listing.iter().any(|(number, _)| !ledger.contains_key(number))
        || ledger.values().any(|progress| progress.roots.contains(&id))
}

/// Returns whether the content of a write will outlast the purges.
async fn secure(context: &Context, write: &Write) -> Result<bool, VelodError> {
    let Write { name, id, after_version } = write;
    let is_here = {
        let _guard = context.erasing.lock().await;
        keep_copy(context, write).await?
    };
    let holders = context.locator.holders(&[(*id, MAX_CLAIMS)].into()).await.remove(id).unwrap_or_default();
    let claim = |node| async move {
        let request = OrderRequest::Claim { name: name.clone(), id: *id, after_version: *after_version };
        matches!(context.ask(node, request).await, Some(OrderResponse::Claimed(true)))
    };
    let others = holders.nodes.into_iter().filter(|node| *node != context.cluster.node);
    if join_all(others.map(claim)).await.contains(&true) || is_here {
        return Ok(true);
    }
    // No member has all of a tree that was uploaded through several.
    let is_named = context.names.refs().iter_live().any(|state| state.current.id() == Some(*id));
    if is_named && context.locator.is_spread(*id).await {
        return Ok(true);
    }
    Ok(match &context.transfers.origin {
        Some(origin) => origin.presence(vec![id.blob]).await.present.contains_key(&id.blob),
        None => false,
    })
}

/// Spares this node's copy for the write of another member. Returns false if it has none.
pub(super) async fn handle_claim(context: &Context, write: Write) -> Result<bool, VelodError> {
    let _guard = context.erasing.lock().await;
    let is_here = keep_copy(context, &write).await?;
    if is_here {
        context.writes.promise(write);
    }
    Ok(is_here)
}

/// Returns whether this node has all of the content, and pins it again if a purge has just released it.
async fn keep_copy(context: &Context, write: &Write) -> Result<bool, VelodError> {
    if !context.replication.can_supply(write.id).await? {
        return Ok(false);
    }
    let is_released = context.ledger.lock().values().any(|progress| {
        progress.stage >= Stage::Released
            && progress.roots.contains(&write.id)
            && progress.files.contains(&write.id.blob)
    });
    if is_released {
        // The name takes over the pin of its writer's put, unless it has a later one. That pin would then never end.
        let roots = context.velod.owners_of(&[write.id]).await?;
        if !roots.iter().flat_map(|root| root.owners()).any(|owner| matches!(owner, Owner::Put(_))) {
            context.velod.add_owner(write.id, Owner::Version(write.name.to_string())).await?;
        }
        context.replication.pin_cached_chain(write.id).await?;
    }
    Ok(true)
}
