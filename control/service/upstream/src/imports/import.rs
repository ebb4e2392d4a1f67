//! Runs an import for a caller on this node: lists a URL, and fetches its files or waits for requests.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use tracing::Instrument as _;
use velo_http_server::{ContentReader, ImportFailure};
use velo_object::{ObjectId, ObjectKind, SizedBlob};
use velo_origin_client::{RemoteError, VersionCheck};
use velo_peers::payloads::SourceFile;
use velo_runtime::{boxed, now_ms};

use super::download::Access;
use super::file::FileFetch;
use super::list::{Listing, Source};
use super::on_demand::ListedFiles;
use super::reader::{self, Body, ReadRequest};
use super::state::{Import, Mode};
use super::{ImportError, Imports, catch_panic, snapshot, version};

/// Number of imports above which finished ones are dropped.
const MAX_IMPORTS: usize = 256;

/// Imports `oci://` URLs.
#[async_trait::async_trait]
pub trait ImageImporter: Send + Sync {
    /// Builds the tree of an image, and reports the progress to `import`.
    async fn import(&self, source: &Source, import: &Import) -> Result<ObjectId, ImportError>;
}

impl Imports {
    /// Returns the import with this number.
    pub fn find(&self, number: u64) -> Option<Arc<Import>> {
        self.imports.lock().get(&number).cloned()
    }

    /// Returns the running and the recent imports.
    pub fn all(&self) -> Vec<Arc<Import>> {
        self.imports.lock().values().cloned().collect()
    }

    /// Cancels an import. Finished files stay in the store.
    pub fn cancel(&self, import: &Import) {
        import.finish(Err(ImportError::Cancelled(import.url.clone())));
    }

    /// Starts importing a URL into this node's store.
    pub fn import(self: &Arc<Self>, source: Source) -> Arc<Import> {
        self.start(source, Mode::Store)
    }

    /// Starts an import.
    pub fn start(self: &Arc<Self>, mut source: Source, mode: Mode) -> Arc<Import> {
        source.hub.token.take_if(|token| self.hub_client.namespace.is_key(Some(token)));
        let mut imports = self.imports.lock();
        let number = imports.last_key_value().map_or(1, |(last, _)| last + 1);
        let started_ms = imports.last_key_value().map_or(0, |(_, last)| last.started_ms + 1).max(now_ms());
        let import = Arc::new(Import::new(number, started_ms, &source));
        if imports.len() >= MAX_IMPORTS {
            let finished = imports.iter().find(|(_, import)| import.has_ended()).map(|(number, _)| *number);
            finished.map(|number| imports.remove(&number));
        }
        imports.insert(number, Arc::clone(&import));
        drop(imports);
        let this = Arc::clone(self);
        let running = Arc::clone(&import);
        tracing::debug!(job = started_ms, "starting a transfer");
        velo_runtime::spawn_in(import.span.clone(), async move {
            tokio::select! {
                finished = catch_panic(&source.url, this.run_import(&source, &running, mode)) => running.finish(finished),
                () = running.wait_until_unwanted() => this.cancel(&running),
            }
        });
        import
    }

    /// Returns a file of an import on demand that has the byte `offset`.
    fn listed_file(
        import: &Import,
        index: usize,
        offset: u64,
    ) -> Result<(&ListedFiles, &SourceFile), ImportError> {
        import.result().transpose()?;
        let invalid =
            || RemoteError::Url(format!("the import has listed no file {index} with a byte {offset}"));
        let listed = import.listed.get().ok_or_else(invalid)?;
        let file = listed.files.get(index).filter(|(_, file)| offset == 0 || Some(offset) < file.size_bytes);
        Ok((listed, &file.ok_or_else(invalid)?.1))
    }

    /// Fetches the listed file with this index, which has the byte `offset`. Returns `None` if it has not arrived yet.
    /// It fails if the file differs from the ranges that were read earlier.
    #[boxed]
    pub async fn poll_file(
        self: &Arc<Self>,
        import: &Arc<Import>,
        index: usize,
        offset: u64,
    ) -> Result<Option<SizedBlob>, ImportError> {
        let (listed, file) = Self::listed_file(import, index, offset)?;
        let this = Arc::clone(self);
        let running = Arc::clone(import);
        let file = file.clone();
        let token = listed.token.clone();
        let served = listed.served(index);
        let fetch = async move {
            let done_bytes = running.add_progress_counter();
            let fetch = async {
                let content = FileFetch::new(&this.files, token.as_deref(), &running)
                    .version(&file, &done_bytes)
                    .await?;
                done_bytes.store(content.size_bytes, Ordering::Relaxed);
                served.confirm(&this.context.velod, content.blob, &file.url).await.map(|()| content)
            };
            tokio::select! {
                content = catch_panic(&file.url, fetch) => content,
                () = running.wait_until_unwanted() => Err(ImportError::Cancelled(running.url.clone())),
            }
        };
        listed.poll_file(index, fetch).instrument(import.span.clone()).await.transpose()
    }

    /// Reads a range of the listed file with this index. The range must not be empty.
    #[boxed]
    pub async fn read_listed(
        &self,
        import: &Import,
        content: &Arc<ContentReader>,
        index: usize,
        range: Range<u64>,
    ) -> Result<Body, ImportFailure> {
        let (listed, file) = Self::listed_file(import, index, range.end - 1)?;
        let access = Access::new(file, listed.token.as_deref());
        let request = ReadRequest { access, range, is_early: self.reads_early, served: listed.served(index) };
        Ok(reader::read(&self.downloads, content, request).instrument(import.span.clone()).await?.1)
    }

    /// Whether an earlier import of this listing has left all its files on this node.
    async fn is_cached(&self, listing: &Listing) -> bool {
        match listing {
            Listing::Directory(directory) => {
                let mut files = directory.files.clone();
                files.sort_by(|(a, _), (b, _)| a.cmp(b));
                self.files.complete_tree(&self.context.mappings.listing_key(&files)).await.is_some()
            }
            Listing::File(file) => match self.context.mappings.get(&file.key()).await {
                Some((mapping, _)) => self.context.velod.has(mapping.blob).await.unwrap_or(false),
                None => false,
            },
            Listing::Content(_) => true,
        }
    }

    async fn run_import(
        self: &Arc<Self>,
        source: &Source,
        import: &Import,
        mode: Mode,
    ) -> Result<ObjectId, ImportError> {
        if source.url.starts_with("oci://")
            && let Some(images) = self.images.get().and_then(Weak::upgrade)
        {
            return images.import(source, import).await;
        }
        let token = source.hub.token.as_deref();
        let (listing, snapshot) = self.egress.list_or_recall(source, &import.stale).await?;
        import.set_snapshot(snapshot);
        self.context.delegator.note_listing(&source.url);
        let skipped_files =
            if let Listing::Directory(directory) = &listing { &directory.skipped_files[..] } else { &[] };
        if let Mode::OnDemand { unless_cached, incomplete } = mode
            && (incomplete || skipped_files.is_empty())
            && !(unless_cached && self.is_cached(&listing).await)
            && let Some(listed) = ListedFiles::new(&listing, token)
        {
            import.add_skipped_files(skipped_files.to_vec());
            import.set_listed(listed);
            return std::future::pending().await;
        }
        let mut fetch = FileFetch::new(&self.files, token, import);
        let content = match listing {
            Listing::Directory(directory) => return snapshot::fetch(fetch, source, directory, mode).await,
            Listing::File(file) => {
                import.file_counts[0].store(1, Ordering::Relaxed);
                import.total_bytes.store(file.size_bytes.unwrap_or(0), Ordering::Relaxed);
                if version::consistency_check(&file.version) == VersionCheck::Unavailable {
                    import.note_unknown_version();
                }
                let files = [(String::new(), file)];
                fetch.place(&files, mode).await;
                fetch.file(&files[0].0, &files[0].1, None).await?.content
            }
            Listing::Content(content) => {
                import.file_counts[0].store(1, Ordering::Relaxed);
                import.note_unknown_version();
                let content = self.files.store_bytes(content).await?;
                import.count_file(&import.add_progress_counter(), content.size_bytes);
                content
            }
        };
        import.total_bytes.store(content.size_bytes, Ordering::Relaxed);
        Ok(ObjectId { kind: ObjectKind::Blob, blob: content.blob })
    }
}
