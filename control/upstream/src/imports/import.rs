//! Runs an import for a caller on this node: lists a URL, fetches its files, and reports the progress and the
//! resulting id.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use parking_lot::Mutex;
use tokio::time::Instant;
use velo_api::{SkippedFile, SnapshotView};
use velo_core::velod::VelodError;
use velo_object::{BlobId, ObjectId, ObjectKind, SizedBlob};
use velo_pacing::Backoff;
use velo_proto::payloads::SourceFile;
use velo_proto::readers::Key;
use velo_remote::{RemoteError, Validator, VersionCheck, current_delay, redact_url, server};

use super::list::{Directory, Listing, Source};
use super::on_demand::ListedFiles;
use super::partial::Part;
use super::tree::build_tree;
use super::{ImportError, Imports, catch_panic, is_about_one_file, version};

/// Number of files that one import fetches concurrently. All nodes use the same order, so that finished files
/// spread while the next ones are downloaded.
const MAX_CONCURRENT_FILES: usize = 8;
/// Time without a status request after which an import is cancelled.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for an import on demand, which does no work while its caller processes a file.
const ON_DEMAND_ABANDON_TIMEOUT: Duration = Duration::from_secs(3600);
/// Number of imports above which finished ones are dropped.
const MAX_IMPORTS: usize = 256;
/// Maximum number of downloads of a file whose holders disappear before it reaches this node.
const MAX_ATTEMPTS: usize = 4;
/// Interval between checks whether an import is still wanted.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of restarts for a file that changes during its download.
const MAX_RESTARTS: u32 = 4;
/// Delay before a restart, so that the writer can finish.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));
/// Number of consecutive failures after which an unresponsive server fails the import.
const MAX_CONSECUTIVE_FAILURES: usize = 8;
/// Number of failures without any success after which the import fails.
const MAX_INITIAL_FAILURES: usize = 64;

/// Imports `oci://` URLs.
#[async_trait::async_trait]
pub trait ImageImporter: Send + Sync {
    /// Builds the tree of an image, and reports the progress to `import`.
    async fn import(&self, source: &Source, import: &Import) -> Result<ObjectId, ImportError>;
}

/// A file that has reached this node's store.
pub(crate) struct FetchedFile {
    pub(crate) content: SizedBlob,
    /// Whether it is the version that was listed.
    matches_listing: bool,
}

/// The state of one import.
#[derive(Debug)]
pub struct Import {
    /// The id in the HTTP API.
    pub number: u64,
    /// The URL to display.
    pub url: String,
    /// The total and the finished number of files.
    pub file_counts: [AtomicU64; 2],
    /// Bytes of all files.
    pub total_bytes: AtomicU64,
    /// The server whose retry status is shown.
    server: String,
    skipped_files: Mutex<Vec<SkippedFile>>,
    notes: Mutex<Vec<String>>,
    snapshot: Mutex<Option<SnapshotView>>,
    file_progress: Mutex<Vec<Arc<AtomicU64>>>,
    result: Mutex<Option<Result<ObjectId, ImportError>>>,
    last_polled: Mutex<Instant>,
    /// The files of an import on demand, once they are listed.
    pub listed: OnceLock<ListedFiles>,
}

impl Import {
    /// Creates the state of a new import.
    pub fn new(number: u64, source: &Source) -> Self {
        let is_hub_url = source.url.starts_with("hf://");
        Self {
            number,
            url: source.url.clone(),
            server: server(if is_hub_url { &source.hub.endpoint } else { &source.url }),
            skipped_files: Mutex::default(),
            notes: Mutex::default(),
            snapshot: Mutex::default(),
            file_counts: Default::default(),
            total_bytes: AtomicU64::new(0),
            file_progress: Mutex::default(),
            result: Mutex::default(),
            last_polled: Mutex::new(Instant::now()),
            listed: OnceLock::new(),
        }
    }

    /// Sets the result, unless the import already has one.
    pub fn finish(&self, result: Result<ObjectId, ImportError>) {
        self.result.lock().get_or_insert(result);
    }

    /// Returns the progress. Bytes that are downloaded and then transferred count once.
    pub fn done_bytes(&self) -> u64 {
        self.file_progress.lock().iter().map(|counter| counter.load(Ordering::Relaxed)).sum()
    }

    /// Returns the result, if any. Each call keeps a running import alive.
    pub fn result(&self) -> Option<Result<ObjectId, ImportError>> {
        *self.last_polled.lock() = Instant::now();
        self.result.lock().clone()
    }

    /// Describes the current retry delay of the server, for the user.
    pub fn retry_status(&self) -> Option<String> {
        let (reason, remaining) = current_delay(&self.server)?;
        Some(format!("waiting for {}: {reason}; next try in {} s", self.server, remaining.as_secs() + 1))
    }

    /// Returns the skipped files, with the reasons.
    pub fn skipped_files(&self) -> Vec<SkippedFile> {
        self.skipped_files.lock().clone()
    }

    /// Returns remarks for the user about the download.
    pub fn notes(&self) -> Vec<String> {
        self.notes.lock().clone()
    }

    /// Returns the commit and ETags of a hub repository, once it has been listed.
    pub fn snapshot(&self) -> Option<SnapshotView> {
        self.snapshot.lock().clone()
    }

    fn note_unknown_version(&self) {
        self.note("its server reports no version or no size, so it was read in one piece");
    }

    /// Adds a remark about the URL.
    pub(crate) fn note(&self, reason: &str) {
        self.notes.lock().push(format!("{}: {reason}", redact_url(&self.url)));
    }

    fn skip_file(&self, url: &str, error: &ImportError) {
        let message = error.to_string();
        let name = redact_url(url);
        let reason =
            message.strip_prefix(&name).unwrap_or(&message).trim_start_matches([':', ' ']).to_owned();
        self.skipped_files.lock().push(SkippedFile {
            name,
            reason,
            code: Some(error.code().name().to_owned()),
        });
    }

    fn is_abandoned(&self) -> bool {
        let timeout = if self.listed.get().is_some() { ON_DEMAND_ABANDON_TIMEOUT } else { ABANDON_TIMEOUT };
        self.last_polled.lock().elapsed() >= timeout
    }

    /// Waits until the import has ended or is abandoned.
    async fn wait_until_unwanted(&self) {
        while !self.is_abandoned() && self.result.lock().is_none() {
            tokio::time::sleep(CANCEL_POLL_INTERVAL).await;
        }
    }

    fn add_progress_counter(&self) -> Arc<AtomicU64> {
        let counter = Arc::new(AtomicU64::new(0));
        self.file_progress.lock().push(Arc::clone(&counter));
        counter
    }
}

impl Imports {
    /// Returns the import with this number.
    pub fn find(&self, number: u64) -> Option<Arc<Import>> {
        self.imports.lock().get(&number).cloned()
    }

    /// Cancels an import. Finished files stay in the store.
    pub fn cancel(&self, import: &Import) {
        import.finish(Err(ImportError::Cancelled(import.url.clone())));
    }

    /// Starts importing a URL into this node's store.
    pub fn import(self: &Arc<Self>, source: Source) -> Arc<Import> {
        self.start(source, false)
    }

    /// Starts an import. With `on_demand`, it waits for [`Self::poll_part`] if the listing allows that.
    pub fn start(self: &Arc<Self>, mut source: Source, on_demand: bool) -> Arc<Import> {
        source.hub.token.take_if(|token| self.hub_client.namespace.is_key(Some(token)));
        let mut imports = self.imports.lock();
        let number = imports.last_key_value().map_or(1, |(last, _)| last + 1);
        let import = Arc::new(Import::new(number, &source));
        if imports.len() >= MAX_IMPORTS {
            let finished =
                imports.iter().find(|(_, import)| import.result.lock().is_some()).map(|(number, _)| *number);
            finished.map(|number| imports.remove(&number));
        }
        imports.insert(number, Arc::clone(&import));
        drop(imports);
        let (this, running) = (Arc::clone(self), Arc::clone(&import));
        tokio::spawn(async move {
            tokio::select! {
                finished = catch_panic(&source.url, this.run_import(&source, &running, on_demand)) => running.finish(finished),
                () = running.wait_until_unwanted() => this.cancel(&running),
            }
        });
        import
    }

    /// Fetches the part of a listed file that has the byte `offset`. Returns `None` if it has not arrived yet.
    pub async fn poll_part(
        self: &Arc<Self>,
        import: &Arc<Import>,
        index: usize,
        offset: u64,
    ) -> Result<Option<Part>, ImportError> {
        import.result().transpose()?;
        let invalid =
            || RemoteError::Url(format!("the import has listed no file {index} with a byte {offset}"));
        let listed = import.listed.get().ok_or_else(invalid)?;
        let file = listed.files.get(index).filter(|(_, file)| offset == 0 || Some(offset) < file.size_bytes);
        let (file, token) = (file.ok_or_else(invalid)?.1.clone(), listed.token.clone());
        let (this, running) = (Arc::clone(self), Arc::clone(import));
        let fetch = async move {
            let done_bytes = running.add_progress_counter();
            tokio::select! {
                part = catch_panic(&file.url, this.fetch_part(&file, token.as_deref(), offset, &done_bytes)) => part,
                () = running.wait_until_unwanted() => Err(ImportError::Cancelled(running.url.clone())),
            }
        };
        listed.poll_part((index, offset), fetch).await.transpose()
    }

    async fn fetch_part(
        self: &Arc<Self>,
        file: &SourceFile,
        token: Option<&str>,
        offset: u64,
        done_bytes: &AtomicU64,
    ) -> Result<Part, ImportError> {
        for _ in 0..MAX_ATTEMPTS {
            let (part, mapping) = self.mapped_part_at(file, token, offset, done_bytes).await?;
            if self.puller.pull(&mapping, done_bytes).await? {
                done_bytes.store(part.bytes.end.saturating_sub(offset), Ordering::Relaxed);
                return Ok(part);
            }
        }
        Err(ImportError::Lost(file.url.clone()))
    }

    async fn run_import(
        self: &Arc<Self>,
        source: &Source,
        import: &Import,
        on_demand: bool,
    ) -> Result<ObjectId, ImportError> {
        if source.url.starts_with("oci://")
            && let Some(images) = self.images.get().and_then(Weak::upgrade)
        {
            return images.import(source, import).await;
        }
        let token = source.hub.token.as_deref();
        let (listing, snapshot) = self.egress.list(source).await?;
        *import.snapshot.lock() = snapshot;
        if on_demand && let Some(listed) = ListedFiles::new(&listing, token) {
            let _ = import.listed.set(listed);
            return std::future::pending().await;
        }
        let content = match listing {
            Listing::Directory(directory) => return self.fetch_directory(directory, token, import).await,
            Listing::File(file) => {
                import.file_counts[0].store(1, Ordering::Relaxed);
                import.total_bytes.store(file.size_bytes.unwrap_or(0), Ordering::Relaxed);
                if version::consistency_check(&file.version) == VersionCheck::Unavailable {
                    import.note_unknown_version();
                }
                self.fetch_file(&file, token, import).await?.content
            }
            Listing::Content(content) => {
                import.file_counts[0].store(1, Ordering::Relaxed);
                import.note_unknown_version();
                let content = self.store_bytes(content).await?;
                import.add_progress_counter().store(content.size_bytes, Ordering::Relaxed);
                import.file_counts[1].store(1, Ordering::Relaxed);
                content
            }
        };
        import.total_bytes.store(content.size_bytes, Ordering::Relaxed);
        Ok(ObjectId { kind: ObjectKind::Blob, blob: content.blob })
    }

    /// Returns the tree of an earlier import, if all its files are still here.
    pub(crate) async fn complete_tree(&self, listing: &Key) -> Option<ObjectId> {
        let tree = self.mappings.stored_tree(listing).await?;
        self.puller.has_complete_tree(tree).await.then_some(tree)
    }

    /// Fetches all readable files of a directory, and builds their tree.
    async fn fetch_directory(
        self: &Arc<Self>,
        directory: Directory,
        token: Option<&str>,
        import: &Import,
    ) -> Result<ObjectId, ImportError> {
        let Directory { mut files, skipped_files } = directory;
        import.skipped_files.lock().extend(skipped_files);
        files.sort_by(|(a, _), (b, _)| a.cmp(b));
        import.file_counts[0].store(files.len() as u64, Ordering::Relaxed);
        let total = files.iter().filter_map(|(_, file)| file.size_bytes).sum();
        import.total_bytes.store(total, Ordering::Relaxed);
        let listing = self.mappings.listing_key(&files);
        if let Some(tree) = self.complete_tree(&listing).await {
            return Ok(tree);
        }
        let _working_set = velo_core::velod::Hold::working_set(&self.velod).await;
        let mut fetches = futures_util::stream::iter(files)
            .map(|(path, file)| async move {
                let fetched = self.fetch_file(&file, token, import).await;
                (path, file.url, fetched)
            })
            .buffered(MAX_CONCURRENT_FILES);
        let (mut fetched_files, mut matches_listing, mut first_error, mut failures) =
            (Vec::new(), true, None, 0);
        while let Some((path, url, fetched)) = fetches.next().await {
            match fetched {
                Ok(fetched) => {
                    matches_listing &= fetched.matches_listing;
                    failures = 0;
                    fetched_files.push((path, fetched.content));
                }
                Err(error) => {
                    failures += usize::from(!is_about_one_file(error.failure_code()));
                    let is_fatal = match &error {
                        ImportError::Velod(_) | ImportError::Cancelled(_) => true,
                        error if error.is_transient() => failures >= MAX_CONSECUTIVE_FAILURES,
                        _ => fetched_files.is_empty() && failures >= MAX_INITIAL_FAILURES,
                    };
                    if is_fatal {
                        return Err(error);
                    }
                    matches_listing = false;
                    import.skip_file(&url, &error);
                    first_error.get_or_insert(error);
                }
            }
        }
        if let Some(error) = first_error.filter(|_| fetched_files.is_empty()) {
            return Err(error);
        }
        let tree = build_tree(&self.velod, &import.url, fetched_files).await?;
        if matches_listing {
            self.mappings.store_tree(&listing, tree.blob).await?;
        }
        Ok(tree)
    }

    /// Fetches one file to this node. Restarts if the file changes meanwhile.
    pub(crate) async fn fetch_file(
        self: &Arc<Self>,
        file: &SourceFile,
        token: Option<&str>,
        import: &Import,
    ) -> Result<FetchedFile, ImportError> {
        let (done_bytes, mut file, mut restarts) = (import.add_progress_counter(), file.clone(), 0);
        let mut seen_versions = vec![file.version.clone()];
        let fetched = loop {
            let error = match self.fetch_version(&file, token, &done_bytes).await {
                Ok(content) => break FetchedFile { content, matches_listing: restarts == 0 },
                Err(error @ (ImportError::Velod(_) | ImportError::Cancelled(_))) => return Err(error),
                Err(error) => error,
            };
            // A file that is identified by its digest cannot have changed, so a restart would not help.
            if file.version.is_digest() {
                return Err(error);
            }
            if restarts == MAX_RESTARTS {
                // Load-balanced servers can report different ETags for one file. A single response is still
                // consistent.
                let remote = self.sources.open_remote(&file, token.map(str::to_owned))?;
                let content = match remote.download_small().await {
                    // Another node has read the server for this one.
                    Ok(None) | Err(RemoteError::NoRoute { .. }) => return Err(error),
                    Ok(Some(content)) => content,
                    Err(error) => return Err(error.into()),
                };
                break FetchedFile { content: self.store_bytes(content).await?, matches_listing: false };
            }
            // A change can also cause other errors, so probe the server for a new version.
            match self.egress.probe(&file.url, token.map(str::to_owned)).await? {
                Listing::File(current) if !seen_versions.contains(&current.version) => {
                    seen_versions.push(current.version.clone());
                    file = current;
                }
                // A version that reappears indicates load-balanced servers. Use a single response from one of
                // them.
                Listing::File(current) if error.is_changed() => {
                    file = SourceFile {
                        version: version::from_validator(&Validator::default()),
                        ranges: false,
                        ..current
                    };
                }
                Listing::Content(content) => {
                    break FetchedFile { content: self.store_bytes(content).await?, matches_listing: false };
                }
                Listing::File(_) | Listing::Directory(_) => return Err(error),
            }
            tracing::info!(
                url = redact_url(&file.url),
                "a file changed during its download; restarting the download"
            );
            tokio::time::sleep(RESTART_BACKOFF.delay(restarts)).await;
            restarts += 1;
        };
        done_bytes.store(fetched.content.size_bytes, Ordering::Relaxed);
        import.file_counts[1].fetch_add(1, Ordering::Relaxed);
        Ok(fetched)
    }

    async fn fetch_version(
        self: &Arc<Self>,
        file: &SourceFile,
        token: Option<&str>,
        done_bytes: &AtomicU64,
    ) -> Result<SizedBlob, ImportError> {
        for _ in 0..MAX_ATTEMPTS {
            let mapping = self.in_flight.fetch(file, token, done_bytes).await?;
            if self.puller.pull(&mapping, done_bytes).await? {
                return Ok(SizedBlob { blob: mapping.blob, size_bytes: mapping.size_bytes });
            }
        }
        Err(ImportError::Lost(file.url.clone()))
    }

    /// Stores a small file that is already in memory.
    pub(crate) async fn store_bytes(&self, content: Bytes) -> Result<SizedBlob, VelodError> {
        let ingested = self.velod.ingest_bytes(BlobId::of(&content), content.to_vec()).await?;
        Ok(SizedBlob { blob: ingested.blob, size_bytes: ingested.size_bytes })
    }
}
