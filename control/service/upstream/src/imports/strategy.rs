//! Chooses how a file reaches the cluster: from a node that has it, in ranges, with one request, or through a node that
//! has access to its server.

use std::sync::Arc;
use std::time::Duration;

use velo_origin_client::RemoteError;

use super::context::Context;
use super::download::Download;
use super::mapping::Mapped;
use super::witnesses::Reach;
use super::{ImportError, is_node_specific, joint, single};

/// Time without a new piece after which a node stops following the download of another, which has ended.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the mapping of a file once a member has its content.
pub(super) async fn get(context: &Arc<Context>, download: &Arc<Download>) -> Result<Mapped, ImportError> {
    let mapped = find_or_download(context, download).await?;
    let access = &download.access;
    let is_here = download.progress_bytes() == mapped.0.size_bytes;
    if !is_here && !access.is_for_peer && context.delegator.may_have_access(&access.file.url) {
        context.slow_holders.add_server(mapped.0.blob, access);
    }
    Ok(mapped)
}

async fn find_or_download(context: &Arc<Context>, download: &Arc<Download>) -> Result<Mapped, ImportError> {
    let key = download.access.file.key();
    if let Some(mapped) = context.local_mapping(&key).await {
        return Ok(mapped);
    }
    match get_uncached(context, download).await {
        // The witnesses may have changed since a member downloaded the file.
        Err(error) if error.is_transient() => context.find_mapping(&key, Reach::Cluster).await?.ok_or(error),
        result => result,
    }
}

async fn get_uncached(context: &Arc<Context>, download: &Arc<Download>) -> Result<Mapped, ImportError> {
    let access = &download.access;
    let has_peers = !context.cluster.reachable_members().is_empty();
    let may_delegate = has_peers && !access.is_for_peer;
    if !may_delegate || context.delegator.may_have_access(&access.file.url) {
        return match get_directly(context, download).await {
            Err(error) if may_delegate && is_node_specific(error.failure_code()) => {
                *download.refusal.lock() = Some(error.clone());
                get_through_peer(context, download, Some(&error)).await
            }
            result => result,
        };
    }
    if let Some(mapped) = context.find_mapping(&access.file.key(), Reach::Near).await? {
        return Ok(mapped);
    }
    *download.refusal.lock() = Some(no_route(&access.file.url));
    match get_through_peer(context, download, None).await {
        // This node is the last resort. It may have got access since its last attempt.
        Err(error)
            if is_node_specific(error.failure_code()) || matches!(error, ImportError::NoDownloader(_)) =>
        {
            // The draft that has followed the other node must close before it can be opened again.
            download.arrivals.set_draft(None);
            download.refusal.lock().take();
            get_directly(context, download)
                .await
                .map_err(|own| if is_node_specific(own.failure_code()) { error } else { own })
        }
        result => result,
    }
}

fn no_route(url: &str) -> ImportError {
    RemoteError::NoRoute {
        url: url.to_owned(),
        reason: "this node reads the server through another one".to_owned(),
    }
    .into()
}

async fn get_directly(context: &Arc<Context>, download: &Arc<Download>) -> Result<Mapped, ImportError> {
    if let Some(size_bytes) = download.access.joint_size() {
        if let Some(mapped) = context.find_mapping(&download.access.file.key(), Reach::Near).await? {
            return Ok(mapped);
        }
        match joint::download(context, download, size_bytes, true).await {
            // Some servers reject `Range`. Any other cause fails the plain request too.
            Err(ImportError::Remote(RemoteError::NoRange(_) | RemoteError::Failed { .. }))
                if download.progress_bytes() == 0 => {}
            result => return result,
        }
    }
    single::download(context, download).await
}

/// Delegates the download. Meanwhile this node takes part without reading, so that it gets the pieces at once.
async fn get_through_peer(
    context: &Arc<Context>,
    download: &Arc<Download>,
    own_error: Option<&ImportError>,
) -> Result<Mapped, ImportError> {
    let access = &download.access;
    let delegated =
        context.delegator.download((&access.file, access.token.as_deref()), own_error, &download.done_bytes);
    let Some(size_bytes) = access.joint_size() else { return delegated.await };
    let mut following = std::pin::pin!(joint::download(context, download, size_bytes, false));
    let mapped = tokio::select! {
        result = &mut following => return result,
        mapped = delegated => mapped?,
    };
    let count = || download.written_pieces();
    let mut before = 0;
    while count() > std::mem::replace(&mut before, count()) {
        if let Ok(result) = tokio::time::timeout(FOLLOW_TIMEOUT, &mut following).await {
            return result;
        }
    }
    Ok(mapped)
}
