//! Gets many small files together: with one claim, and one lookup at each witness.
//!
//! The files pass through memory, and reach the store in packs. Each still has a mapping of its own, so that a request
//! for one file, or for a directory in which one file has changed, finds it.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use velo_core::transfers::origin;
use velo_core::transfers::tree::PackWriter;
use velo_core::velod::VelodError;
use velo_http_server::content::as_blob;
use velo_object::{BlobId, PACKED_FILE_BYTES};
use velo_origin_client::{RemoteError, server};
use velo_peers::drafts::Turn;
use velo_peers::readers::{HOLDER_CHECK_DELAY, Key};
use velo_peers::signed::Signed;
use velo_socket::{JobState, Priority};

use super::context::Context;
use super::download::Access;
use super::hosts::Ticket;
use super::mapping::Mapped;
use super::single::{CLAIM_BACKOFF, MAX_AWAITED_CLAIMS};
use super::witnesses::Reach;
use super::{ImportError, is_about_one_file, is_node_specific, version};

/// Maximum number of files in a batch. They have at most 32 MiB.
pub(super) const BATCH_FILES: usize = 256;
const CONCURRENT_READS: usize = 16;
/// Number of failures of the server after which the other files are left to the caller.
const MAX_FAILURES: usize = 8;
const PROGRESS_INTERVAL_MS: u32 = 100;

/// The id and the content of a file. `None` means that the file must be fetched on its own.
pub(super) type Outcome = Option<Result<(BlobId, Bytes), ImportError>>;

/// Gets files of one server that have at most [`PACKED_FILE_BYTES`] each.
pub(super) async fn fetch(context: Arc<Context>, files: Vec<Access>) -> Result<Vec<Outcome>, VelodError> {
    let keys: Vec<Key> = files.iter().map(|access| access.file.key()).collect();
    let mut batch = Batch {
        context: &context,
        files: HashMap::new(),
        outcomes: HashMap::new(),
        read_bytes: AtomicU64::new(0),
    };
    let mut pending = keys.clone();
    for (key, access) in keys.iter().zip(&files) {
        batch.files.entry(*key).or_insert(access);
    }
    let mut seen = HashSet::new();
    pending.retain(|key| seen.insert(*key));
    let stored = context.mappings.get_unverified(pending.clone()).await.into_iter().zip(&pending);
    let stored: Vec<Mapped> =
        stored.filter_map(|(signed, key)| context.mappings.open(signed?, key)).collect();
    batch.outcomes =
        load(&context, &stored).await?.into_iter().map(|(key, content)| (key, Ok(content))).collect();
    if let Some(first) = files.first().filter(|first| context.delegator.may_have_access(&first.file.url)) {
        let useless = stored.into_iter().map(|(_, signed)| signed).collect();
        batch.fetch_missing(first, pending, useless).await?;
    }
    // The failure of one URL says nothing about another with the same digest.
    let outcome = |(key, access): (&Key, &Access)| {
        batch.outcomes.get(key).filter(|outcome| outcome.is_ok() || batch.files[key] == access).cloned()
    };
    Ok(keys.iter().zip(&files).map(outcome).collect())
}

struct Batch<'a> {
    context: &'a Context,
    files: HashMap<Key, &'a Access>,
    outcomes: HashMap<Key, Result<(BlobId, Bytes), ImportError>>,
    read_bytes: AtomicU64,
}

impl Batch<'_> {
    /// Downloads the files that no other node has claimed, and waits for the others. No member has the content of the
    /// `useless` mappings.
    async fn fetch_missing(
        &mut self,
        first: &Access,
        mut pending: Vec<Key>,
        mut useless: Vec<Signed>,
    ) -> Result<(), VelodError> {
        let context = self.context;
        let ticket = Ticket::new(&context.hosts, first.file.key(), server(&first.file.url), &self.read_bytes);
        let mut backoff = CLAIM_BACKOFF;
        let mut awaited = HashSet::new();
        let mut ignores_mappings = false;
        let mut outcomes = std::mem::take(&mut self.outcomes);
        pending.retain(|key| !outcomes.contains_key(key));
        while !pending.is_empty() && awaited.len() <= MAX_AWAITED_CLAIMS {
            let mut granted = Vec::new();
            let mut mapped = Vec::new();
            let turns = ticket.claim(&pending, std::mem::take(&mut ignores_mappings)).await;
            for (key, turn) in pending.iter().zip(turns) {
                match turn {
                    Turn::Granted => granted.push(*key),
                    Turn::Held { ticket, .. } => _ = awaited.insert(ticket),
                    Turn::Mapped(signed) => match context.mappings.open(signed, key) {
                        Some(found) if !useless.contains(&found.1) => mapped.push(found),
                        _ => ignores_mappings = true,
                    },
                }
            }
            if !granted.is_empty() {
                let done = ticket.hold(&granted, self.fetch_granted(&granted, &mut outcomes)).await;
                let mut mappings =
                    done.as_ref().map_or_else(|_| HashMap::new(), |done| done.iter().cloned().collect());
                ticket.release(granted.iter().map(|key| (*key, mappings.remove(key))).collect()).await;
                done?;
            } else if mapped.is_empty() {
                tokio::time::sleep(backoff.next_delay()).await;
            }
            adopt(context, &mapped, &mut outcomes).await?;
            useless.extend(mapped.into_iter().map(|(_, signed)| signed));
            pending.retain(|key| !outcomes.contains_key(key) && !granted.contains(key));
        }
        self.outcomes = outcomes;
        Ok(())
    }

    /// Gets claimed files from the cluster or from the server, and returns their mappings.
    async fn fetch_granted(
        &self,
        keys: &[Key],
        outcomes: &mut HashMap<Key, Result<(BlobId, Bytes), ImportError>>,
    ) -> Result<Vec<(Key, Signed)>, VelodError> {
        let context = self.context;
        let found: Vec<Mapped> =
            context.witnesses.find(keys, Reach::Near).await.into_iter().flatten().collect();
        let adopted = adopt(context, &found, outcomes).await?;
        let missing: Vec<Key> = keys.iter().filter(|key| !outcomes.contains_key(*key)).copied().collect();
        let download = |key: Key| async move { (key, self.download(self.files[&key]).await) };
        let mut downloads =
            futures_util::stream::iter(missing.clone()).map(download).buffer_unordered(BATCH_FILES);
        let mut mappings = Vec::new();
        let mut failures = 0;
        while failures < MAX_FAILURES
            && let Some((key, result)) = downloads.next().await
        {
            match result {
                Ok(Some(((mapping, signed), content))) => {
                    outcomes.insert(key, Ok((mapping.blob, content)));
                    mappings.push((key, signed));
                }
                Ok(None) => {}
                Err(error) => {
                    failures += usize::from(!is_about_one_file(error.failure_code()));
                    // Another node may have access, or may have the file while the server is down.
                    let has_alternative = is_node_specific(error.failure_code()) || error.is_transient();
                    if !has_alternative || context.cluster.reachable_members().is_empty() {
                        outcomes.insert(key, Err(error));
                    }
                }
            }
        }
        drop(downloads);
        // The final packs wait for the files of other nodes, which may be waiting for these.
        if !context.cluster.reachable_members().is_empty() {
            let mut packs = PackWriter::new(&context.velod);
            for (blob, content) in missing.iter().filter_map(|key| outcomes.get(key)?.as_ref().ok()) {
                packs.add(*blob, content).await?;
            }
            packs.finish().await?;
        }
        context.witnesses.publish(mappings.clone()).await?;
        Ok([adopted, mappings].concat())
    }

    /// Returns `None` if the response has another size, which the download of a single file examines.
    async fn download(
        &self,
        Access { file, token, .. }: &Access,
    ) -> Result<Option<(Mapped, Bytes)>, ImportError> {
        let context = self.context;
        let size_bytes = file.size_bytes.unwrap_or(0);
        let read_bytes = AtomicU64::new(0);
        let remote = context.sources.open_remote(file, token.clone())?;
        let content =
            remote.read_small(&version::consistency_check(&file.version), size_bytes, &read_bytes).await;
        let read_bytes = read_bytes.into_inner();
        context.metrics.origin_read_bytes.inc_by(read_bytes);
        // Each file counts as progress, even an empty one.
        self.read_bytes.fetch_add(read_bytes + 1, Ordering::Relaxed);
        let Some(content) = Some(content?).filter(|content| content.len() as u64 == size_bytes) else {
            return Ok(None);
        };
        let blob = BlobId::of(&content);
        let mut digest = version::digest(&file.version, size_bytes);
        digest.update(&content);
        if !digest.matches() {
            return Err(RemoteError::Damaged(file.url.clone()).into());
        }
        let mut attestations = Vec::new();
        if context.cross_checker.is_due(file) {
            attestations
                .extend(context.cross_checker.request(file, token.as_deref(), (0, *blob.as_bytes())).await?);
        }
        context.metrics.origin_needed_bytes.inc_by(size_bytes);
        Ok(Some((context.mappings.sign(file, blob, size_bytes, attestations), content.into())))
    }
}

/// Gets the content of other nodes' mappings. Stores and returns those whose content has arrived.
async fn adopt(
    context: &Context,
    mappings: &[Mapped],
    outcomes: &mut HashMap<Key, Result<(BlobId, Bytes), ImportError>>,
) -> Result<Vec<(Key, Signed)>, VelodError> {
    outcomes.extend(load(context, mappings).await?.into_iter().map(|(key, content)| (key, Ok(content))));
    let adopted = mappings.iter().map(|(mapping, signed)| (mapping.file.key(), signed.clone()));
    let adopted: Vec<_> = adopted.filter(|(key, _)| outcomes.contains_key(key)).collect();
    context.mappings.store_all(&adopted).await.map(|()| adopted)
}

/// Returns the content of those mappings that this node has, or can get from their signers or its connected peers.
async fn load(context: &Context, mappings: &[Mapped]) -> Result<Vec<(Key, (BlobId, Bytes))>, VelodError> {
    if mappings.is_empty() {
        return Ok(Vec::new());
    }
    let velod = &context.velod;
    let stats = velod.touch(mappings.iter().map(|(mapping, _)| mapping.blob).collect()).await?;
    let is_missing = stats.iter().map(|stat| stat.as_ref().is_none_or(|stat| !stat.complete));
    let missing: Vec<&Mapped> = mappings
        .iter()
        .zip(is_missing)
        .filter_map(|(mapped, is_missing)| is_missing.then_some(mapped))
        .collect();
    let members = context.cluster.reachable_members();
    if !missing.is_empty() && !members.is_empty() {
        let signers: BTreeSet<_> =
            missing.iter().map(|(_, signed)| signed.signer).filter(|node| members.contains(node)).collect();
        let (roots, sizes) =
            missing.iter().map(|(mapping, _)| (as_blob(mapping.blob), Some(mapping.size_bytes))).unzip();
        let job = velod.pull(roots, sizes, false, signers.into_iter().collect(), Priority::Normal).await?;
        let mut statuses = velod.watch(job, PROGRESS_INTERVAL_MS).await?;
        let mut done_bytes = 0;
        let mut idle = Duration::ZERO;
        while let Some(status) = statuses.recv().await.filter(|status| status.state.is_active()) {
            let has_progress = std::mem::replace(&mut done_bytes, status.done_bytes) != status.done_bytes;
            idle = if has_progress {
                Duration::ZERO
            } else {
                idle + Duration::from_millis(PROGRESS_INTERVAL_MS.into())
            };
            if status.state == JobState::Waiting || idle >= HOLDER_CHECK_DELAY * 3 {
                // The job may have just ended.
                let _ = velod.cancel(job).await;
                break;
            }
        }
    }
    let read = |(key, blob): (Key, BlobId)| async move {
        Some((key, (blob, origin::read(velod, blob, PACKED_FILE_BYTES).await.ok()?.into())))
    };
    let blobs: Vec<_> = mappings.iter().map(|(mapping, _)| (mapping.file.key(), mapping.blob)).collect();
    let contents: Vec<_> =
        futures_util::stream::iter(blobs).map(read).buffered(CONCURRENT_READS).collect().await;
    Ok(contents.into_iter().flatten().collect())
}
