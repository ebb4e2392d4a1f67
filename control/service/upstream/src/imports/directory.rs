//! Fetches all readable files of a directory, and builds their tree.
//!
//! All nodes take the files in the same order, so that they download each one together.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use velo_core::transfers::origin;
use velo_core::transfers::tree::PackWriter;
use velo_core::velod::{Hold, VelodError};
use velo_object::{BlobId, ObjectId, PACKED_FILE_BYTES, SizedBlob, path_order};
use velo_peers::payloads::SourceFile;
use velo_peers::readers::RANGE_BYTES;

use super::batch::{self, BATCH_FILES, Outcome};
use super::download::Access;
use super::file::{FetchedFile, FileFetch};
use super::list::Directory;
use super::state::Mode;
use super::tree::build_tree;
use super::{ImportError, is_about_one_file};

/// The number of files that need one request each, and are fetched at a time on a small host. Each large file has
/// its own digest, which takes one core.
const MAX_CONCURRENT_FILES: usize = 64;
/// The number of those that one large file replaces. Its ranges use all connections anyway.
const MAX_FILE_WEIGHT: u64 = 8;
/// The number of batches of small files that are fetched at a time.
const CONCURRENT_BATCHES: usize = 4;
/// The number of small files that are fetched on their own at a time, after their batch has left them out.
const CONCURRENT_LEFTOVERS: usize = 16;
/// Number of consecutive failures after which an unresponsive server fails the import.
const MAX_CONSECUTIVE_FAILURES: usize = 8;
/// Number of failures without any success after which the import fails.
const MAX_INITIAL_FAILURES: usize = 64;

type File = (String, SourceFile);

/// The results so far.
#[derive(Default)]
struct Tally {
    fetched: Vec<(String, SizedBlob)>,
    failed: Vec<(String, String, ImportError)>,
    differs_from_listing: bool,
    consecutive_failures: usize,
}

impl Tally {
    /// Records a result. Fails if the other files are not worth trying.
    fn add(
        &mut self,
        (path, file): &File,
        result: Result<FetchedFile, ImportError>,
    ) -> Result<(), ImportError> {
        let error = match result {
            Ok(fetched) => {
                self.differs_from_listing |= !fetched.matches_listing;
                self.consecutive_failures = 0;
                self.fetched.push((path.clone(), fetched.content));
                return Ok(());
            }
            Err(error) => error,
        };
        self.consecutive_failures += usize::from(!is_about_one_file(error.failure_code()));
        let is_fatal = match &error {
            ImportError::Velod(_) | ImportError::Cancelled(_) => true,
            error if error.is_transient() => self.consecutive_failures >= MAX_CONSECUTIVE_FAILURES,
            _ => self.fetched.is_empty() && self.consecutive_failures >= MAX_INITIAL_FAILURES,
        };
        if is_fatal {
            return Err(error);
        }
        self.differs_from_listing = true;
        self.failed.push((path.clone(), file.url.clone(), error));
        Ok(())
    }
}

pub(super) async fn fetch(
    fetch: &mut FileFetch<'_>,
    Directory { files, skipped_files }: &mut Directory,
    mode: Mode,
) -> Result<ObjectId, ImportError> {
    let import = fetch.import;
    let context = &fetch.files.context;
    import.add_skipped_files(skipped_files.clone());
    files.sort_by(|(a, _), (b, _)| a.cmp(b));
    import.file_counts[0].store(files.len() as u64, Ordering::Relaxed);
    import.total_bytes.store(files.iter().filter_map(|(_, file)| file.size_bytes).sum(), Ordering::Relaxed);
    let listing = context.mappings.listing_key(files);
    if let Some(tree) = fetch.files.complete_tree(&listing).await {
        return Ok(tree);
    }
    fetch.place(files, mode).await;
    let _working_set = Hold::working_set(&context.velod).await;
    let is_large = |(_, file): &File| file.size_bytes.is_none_or(|size| size > PACKED_FILE_BYTES);
    files.sort_by(|a, b| {
        is_large(a).cmp(&is_large(b)).then_with(|| path_order(a.0.as_bytes(), b.0.as_bytes()))
    });
    let (small, large) = files.split_at(files.partition_point(|file| !is_large(file)));
    let tally = Mutex::default();
    let (packs, ()) = tokio::try_join!(fetch_small(fetch, small, &tally), fetch_large(fetch, large, &tally))?;
    context.mappings.unsaved.save().await?;
    let Tally { fetched, mut failed, differs_from_listing, .. } = tally.into_inner();
    failed.sort_by(|(a, ..), (b, ..)| a.cmp(b));
    failed.iter().for_each(|(_, url, error)| import.skip_file(url, error));
    if let Some((.., error)) = failed.into_iter().next().filter(|_| fetched.is_empty()) {
        return Err(error);
    }
    let tree = build_tree(&context.velod, &import.url, fetched, packs).await?;
    if !differs_from_listing {
        context.mappings.store_tree(&listing, tree.blob).await?;
    }
    Ok(tree)
}

async fn fetch_large(fetch: &FileFetch<'_>, files: &[File], tally: &Mutex<Tally>) -> Result<(), ImportError> {
    let max_files = velo_runtime::host::scaled(MAX_CONCURRENT_FILES);
    let permits = &Semaphore::new(max_files);
    let mut keys = HashSet::new();
    // A file with the digest of an earlier one follows it, and then needs no download.
    let (first, repeated): (Vec<usize>, Vec<usize>) =
        (0..files.len()).partition(|index| keys.insert(files[*index].1.key()));
    let fetch_one = |index: usize| async move {
        let entry @ (path, file) = &files[index];
        let weight =
            file.size_bytes.map_or(MAX_FILE_WEIGHT, |size| size.div_ceil(RANGE_BYTES).min(MAX_FILE_WEIGHT));
        let _permit = permits.acquire_many(weight as u32).await;
        let result = fetch.file(path, file, None).await;
        tally.lock().add(entry, result)
    };
    for indexes in [first, repeated] {
        stream::iter(indexes).map(Ok).try_for_each_concurrent(max_files, fetch_one).await?;
    }
    Ok(())
}

/// Writes the small files into the packs of the tree, and returns those with their content.
async fn fetch_small<'a>(
    fetch: &FileFetch<'a>,
    files: &[File],
    tally: &Mutex<Tally>,
) -> Result<(PackWriter<'a>, Vec<BlobId>), ImportError> {
    let context = &fetch.files.context;
    let fetch_batch = |start: usize| {
        let batch = files[start..].iter().take(BATCH_FILES).map(|(_, file)| Access::new(file, fetch.token));
        // A task goes on while the packs of earlier batches are written.
        let mut task = JoinSet::from_iter([batch::fetch(Arc::clone(context), batch.collect())]);
        async move {
            let joined = task.join_next().await.and_then(Result::ok);
            let outcomes = joined.unwrap_or_else(|| Err(VelodError::Unexpected("a batch of files")))?;
            Ok::<_, ImportError>(stream::iter((start..).zip(outcomes)).map(Ok::<_, ImportError>))
        }
    };
    let outcomes = stream::iter((0..files.len()).step_by(BATCH_FILES))
        .map(fetch_batch)
        .buffered(CONCURRENT_BATCHES)
        .try_flatten();
    let finish = |(index, outcome): (usize, Outcome)| async move {
        Ok((index, finish_small(fetch, &files[index], outcome).await))
    };
    let mut results = outcomes.map_ok(finish).try_buffered(CONCURRENT_LEFTOVERS).boxed();
    let mut packs = PackWriter::new(&context.velod);
    let mut packed = Vec::new();
    let done_bytes = fetch.import.add_progress_counter();
    while let Some((index, result)) = results.try_next().await? {
        if let Ok((file, Some(content), is_counted)) = &result {
            packs.add(file.content.blob, content).await?;
            packed.push(file.content.blob);
            if !is_counted {
                fetch
                    .import
                    .count_file(&done_bytes, done_bytes.load(Ordering::Relaxed) + file.content.size_bytes);
            }
        }
        tally.lock().add(&files[index], result.map(|(file, ..)| file))?;
    }
    Ok((packs, packed))
}

/// Fetches a file that its batch has not delivered. Returns its content unless it has grown too large for a pack, and
/// whether the progress includes it.
async fn finish_small(
    fetch: &FileFetch<'_>,
    (path, file): &File,
    outcome: Outcome,
) -> Result<(FetchedFile, Option<Bytes>, bool), ImportError> {
    let failure = match outcome {
        Some(Ok((blob, content))) => {
            let file = FetchedFile {
                content: SizedBlob { blob, size_bytes: content.len() as u64 },
                matches_listing: true,
            };
            return Ok((file, Some(content), false));
        }
        outcome => outcome.and_then(Result::err),
    };
    let fetched = fetch.file(path, file, failure).await?;
    let content = origin::read(&fetch.files.context.velod, fetched.content.blob, PACKED_FILE_BYTES).await;
    Ok((fetched, content.ok().map(Bytes::from), true))
}
