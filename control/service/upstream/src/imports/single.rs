//! Downloads a file with one request, on the node that has claimed it. The other nodes wait for its mapping.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use velo_core::drafts::{InOrder, Written, write_in_order};
use velo_object::PIECE_BYTES;
use velo_origin_client::{Chunks, Digest, Ranges, redact_url, server};
use velo_pacing::Backoff;
use velo_peers::drafts::Turn;
use velo_peers::signed::Signed;

use super::context::Context;
use super::download::{Access, Download};
use super::hosts::Ticket;
use super::mapping::Mapped;
use super::witnesses::Reach;
use super::{ImportError, version};

/// The interval at which a node asks about the claim of another.
pub(super) const CLAIM_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(250));
/// The number of other claims that a node waits for. If they all fail, it tries at once, so that hundreds of nodes
/// do not fail one after the other.
pub(super) const MAX_AWAITED_CLAIMS: usize = 3;

pub(super) async fn download(context: &Context, download: &Download) -> Result<Mapped, ImportError> {
    let file = &download.access.file;
    let keys = [file.key()];
    let ticket = Ticket::new(&context.hosts, file.key(), server(&file.url), &download.read_bytes);
    // A witness may have received the mapping just now.
    let useless = match context.mappings.get(&keys[0]).await {
        Some(mapped) if context.mappings.has_holder(&mapped.0).await => return Ok(mapped),
        mapped => mapped.map(|(_, signed)| signed),
    };
    let mut backoff = CLAIM_BACKOFF;
    let mut awaited = HashSet::new();
    let mut ignores_mappings = false;
    while awaited.len() <= MAX_AWAITED_CLAIMS {
        match ticket.claim(&keys, std::mem::take(&mut ignores_mappings)).await.pop() {
            Some(Turn::Mapped(signed)) => {
                match context
                    .mappings
                    .open(signed, &keys[0])
                    .filter(|(_, signed)| Some(signed) != useless.as_ref())
                {
                    Some(mapped) => return Ok(context.mappings.store(mapped).await?),
                    None => ignores_mappings = true,
                }
            }
            // The claim belongs to the stalled download that this one passes.
            Some(Turn::Held { node, .. }) if node == context.cluster.node && download.lane.number > 0 => {
                break;
            }
            Some(Turn::Held { node, ticket, read_bytes }) => {
                awaited.insert(ticket);
                *download.reader.lock() = Some(node).filter(|node| *node != context.cluster.node);
                download.done_bytes.fetch_max(read_bytes, Ordering::Relaxed);
                tokio::time::sleep(backoff.next_delay()).await;
            }
            Some(Turn::Granted) | None => break,
        }
    }
    *download.reader.lock() = None;
    let work = async {
        match context.find_mapping(&keys[0], Reach::Near).await? {
            Some(mapped) => Ok(mapped),
            None => read(context, download).await,
        }
    };
    let result = ticket.hold(&keys, work).await;
    download.arrivals.set_draft(None);
    ticket.release(vec![(keys[0], result.as_ref().ok().map(|(_, signed)| signed.clone()))]).await;
    result
}

async fn read(context: &Context, download: &Download) -> Result<Mapped, ImportError> {
    let started = Instant::now();
    let file = &download.access.file;
    let needs_draft = file.size_bytes.is_none_or(|size| size > PIECE_BYTES);
    let _permit = if needs_draft { context.draft_permits.acquire().await.ok() } else { None };
    let key = download.draft_key(&context.mappings);
    let target = InOrder { url: &file.url, key, size_bytes: file.size_bytes };
    let written = write_in_order(&context.velod, &download.arrivals, target, open(context, download)?).await;
    download.count_read_bytes(&context.metrics);
    let written = written.map_err(|error| ImportError::of_draft(error, &file.url))?;
    let attestations = cross_check(context, &download.access, &written).await?;
    let content = written.commit(&context.velod).await?;
    context.metrics.origin_needed_bytes.inc_by(content.size_bytes);
    let url = redact_url(&file.url);
    let ms = started.elapsed().as_millis() as u64;
    tracing::info!(url, blob = %content.blob, bytes = content.size_bytes, ms, "read for the cluster");
    let mapped = context.mappings.sign(file, content.blob, content.size_bytes, attestations);
    context.witnesses.publish(vec![(file.key(), mapped.1.clone())]).await?;
    Ok(mapped)
}

/// Returns the bytes of the file. They end with an error unless they match its digest.
fn open(context: &Context, download: &Download) -> Result<Chunks, ImportError> {
    let Access { file, token, .. } = &download.access;
    let remote = context.sources.open_remote(file, token.clone())?;
    let read_bytes = Arc::clone(&download.read_bytes);
    let part = file.part.map(|(start, end)| start..end);
    let expected = version::consistency_check(&file.version);
    let digest = if part.is_some() {
        Digest::none()
    } else {
        version::digest(&file.version, file.size_bytes.unwrap_or(0))
    };
    let chunks = match part {
        part if file.version.is_mirrored() => {
            remote.read_for_mirror(part, read_bytes, Arc::clone(&download.file_bytes))
        }
        Some(part) => Ranges::new(remote, expected, read_bytes).read(part),
        None => remote.read(expected, read_bytes),
    };
    Ok(download.writes.track(digest.verify(chunks, &file.url)))
}

async fn cross_check(
    context: &Context,
    access: &Access,
    written: &Written,
) -> Result<Vec<Signed>, ImportError> {
    let mut pieces = match written {
        Written::Memory(_) => vec![(0, *written.id().as_bytes())],
        Written::Draft(draft, _) => draft.take_downloaded(),
    };
    pieces.retain(|_| context.cross_checker.is_due(&access.file));
    let mut attestations = Vec::new();
    for piece in pieces {
        attestations
            .extend(context.cross_checker.request(&access.file, access.token.as_deref(), piece).await?);
    }
    attestations.dedup_by_key(|attestation| attestation.signer);
    Ok(attestations)
}
