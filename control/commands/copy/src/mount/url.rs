//! The files of a URL that is mounted before it is downloaded. Each read states a plan to an import on demand.
//!
//! A file that is read at length is downloaded completely, which checks its digest, if it fits the store.
//! So is the file of a link that is about to expire.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use velo_api::client::ClientError;
use velo_api::{
    ImportQuery, ImportRequest, JobPhase, ListedFile, PartRequest, PartView, PathFilter, PlannedRead,
    ReadPlan, SkippedFile, VersionQuery, WaitQuery, routes,
};
use velo_context::control::Control;
use velo_context::exit::{self, Failure};
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_mount::{Arrived, RemoteError, RemoteFiles, RemoteRead};
use velo_object::{BlobId, ObjectId, SizedBlob};
use velo_pacing::Backoff;

use crate::get::{import, naming};

const CHANGED: &str = "the file has changed at its server: mount the URL again";
const POLL: WaitQuery = WaitQuery { wait_ms: 100 };
/// Time after which a plan is sent again. The node responds much sooner unless it hangs.
const PLAN_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between looks at the wall clock, which also runs while a host is suspended.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum and maximum delay before a failed download is repeated.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_mins(10)];

/// A running import on demand.
#[derive(Debug)]
struct Listed {
    control: Control,
    number: u64,
    files: Vec<ListedFile>,
    left_out: Vec<SkippedFile>,
    /// The index of each version.
    indexes: HashMap<BlobId, usize>,
}

impl Listed {
    /// Returns `None` if the URL needs an ordinary import. With `unless_cached`, also if the node has all its files.
    fn start(
        node: &Node,
        url: &str,
        filter: &PathFilter,
        unless_cached: bool,
        interrupt: &Interrupt,
    ) -> anyhow::Result<Option<Self>> {
        let control = node.control()?;
        let attempt = |hub, token| {
            let request = ImportRequest {
                url: url.to_owned(),
                hub,
                token,
                keys: node.source_keys.clone(),
                filter: filter.clone(),
            };
            let mode =
                ImportQuery { on_demand: true, unless_cached, incomplete: true, ..ImportQuery::default() };
            let mut view = control.send(routes::StartImport::request(&mode, &request))?;
            let number = view.import;
            while view.state == JobPhase::Running && view.files == 0 && !interrupt.is_set() {
                if let Some(files) = control.send(routes::ListImportFiles::request(number))? {
                    let index = |(index, file)| Some((version(file)?, index));
                    let Some(indexes) = files.iter().enumerate().map(index).collect() else { break };
                    let velo_api::ImportView { left_out, stale, .. } =
                        control.send(routes::GetImport::request(number, &WaitQuery::default()))?;
                    stale.iter().for_each(|warning| node.output.warn(warning));
                    return Ok(Some(Self { control: control.clone(), number, files, left_out, indexes }));
                }
                view = control.send(routes::GetImport::request(number, &POLL))?;
            }
            control.send(routes::CancelImport::request(number))?;
            interrupt.check()?;
            view.error.map_or(Ok(None), |error| Err(Failure::from_code(&error.code, error.message)))
        };
        import::with_credentials(&control, url, |_| exit::DONE, attempt)
    }

    /// Whether the node still runs this import.
    fn is_running(&self) -> bool {
        let view = self.control.send(routes::GetImport::request(self.number, &WaitQuery::default()));
        let files = || self.control.send(routes::ListImportFiles::request(self.number)).ok().flatten();
        view.is_ok_and(|view| view.state == JobPhase::Running)
            && files().is_some_and(|files| files.iter().map(version).eq(self.files.iter().map(version)))
    }

    fn index(&self, key: BlobId) -> anyhow::Result<usize> {
        let changed = || Failure::not_found(CHANGED);
        self.indexes.get(&key).copied().ok_or_else(changed)
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        if self.is_running() {
            // The import also ends when nobody uses it.
            let _ = self.control.send(routes::CancelImport::request(self.number));
        }
    }
}

fn version(file: &ListedFile) -> Option<BlobId> {
    BlobId::from_hex(file.version.as_deref()?).ok()
}

#[derive(Debug, Default)]
struct FileState {
    is_downloading: AtomicBool,
    /// The verified file, or the reason why it is damaged.
    whole: OnceLock<Result<ObjectId, String>>,
    /// The hashes of the pieces that were read from a file that is larger than the store.
    seen: Mutex<BTreeMap<u64, String>>,
    /// Whether the node has confirmed them with the server's digest.
    has_matched: AtomicBool,
}

/// The files of one listing of a URL.
#[derive(Debug)]
pub struct UrlFiles {
    this: Weak<Self>,
    node: Node,
    url: String,
    filter: PathFilter,
    interrupt: Interrupt,
    files: Vec<(Vec<u8>, SizedBlob)>,
    states: HashMap<BlobId, FileState>,
    import: Mutex<Arc<Listed>>,
}

impl UrlFiles {
    /// Lists a URL. Returns `None` if it should be imported instead.
    pub fn list(
        node: &Node,
        url: &str,
        filter: PathFilter,
        unless_cached: bool,
        interrupt: &Interrupt,
    ) -> anyhow::Result<Option<Arc<Self>>> {
        let Some(listed) = Listed::start(node, url, &filter, unless_cached, interrupt)? else {
            return Ok(None);
        };
        let describe = |file: &ListedFile| {
            let path = if file.path.is_empty() { naming::source_file_name(url)? } else { &file.path };
            let blob = if file.size_bytes == 0 { BlobId::of(b"") } else { version(file)? };
            Some((path.as_bytes().to_vec(), SizedBlob { blob, size_bytes: file.size_bytes }))
        };
        let Some(files) = listed.files.iter().map(describe).collect() else { return Ok(None) };
        Ok(Some(Arc::new_cyclic(|this| Self {
            this: this.clone(),
            node: node.clone(),
            url: url.to_owned(),
            filter,
            interrupt: interrupt.clone(),
            files,
            states: listed.indexes.keys().map(|key| (*key, FileState::default())).collect(),
            import: Mutex::new(Arc::new(listed)),
        })))
    }

    /// Returns the files of the URL that cannot be mounted.
    pub fn left_out(&self) -> Vec<SkippedFile> {
        self.import.lock().left_out.clone()
    }

    /// Sends a request to the import. If that has ended, for example with a restart of the node, starts another one.
    fn request<T>(&self, request: impl Fn(&Listed) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let used = Arc::clone(&self.import.lock());
        let error = match request(&used) {
            Err(error) if !used.is_running() => error,
            result => return result,
        };
        let mut current = self.import.lock();
        if Arc::ptr_eq(&current, &used) {
            *current = Arc::new(
                Listed::start(&self.node, &self.url, &self.filter, false, &self.interrupt)?.ok_or(error)?,
            );
        }
        let renewed = Arc::clone(&current);
        drop(current);
        request(&renewed)
    }

    /// Waits briefly for the whole file.
    fn poll_whole(&self, key: BlobId) -> anyhow::Result<Option<ObjectId>> {
        let part: Option<PartView> = self.request(|listed| {
            let query = VersionQuery { version: Some(key.to_hex()) };
            let part = PartRequest { file: listed.index(key)?, offset: 0 };
            listed.control.send(routes::FetchImportFile::request(listed.number, &query, &part))
        })?;
        Ok(part.map(|part| part.id.parse()).transpose()?)
    }

    /// Downloads a file. After an error other than damage, it is read in ranges as before.
    fn download(this: &Weak<Self>, key: BlobId) -> anyhow::Result<()> {
        while let Some(this) = this.upgrade()
            && let Some(state) = this.states.get(&key).filter(|state| state.whole.get().is_none())
        {
            let whole = match this.poll_whole(key) {
                Ok(None) => continue,
                Ok(Some(downloaded)) => Ok(downloaded),
                Err(error) if exit::status(&error) == exit::INTEGRITY => Err(format!("{error:#}")),
                Err(error) => return Err(error),
            };
            state.whole.get_or_init(|| whole);
        }
        Ok(())
    }

    /// Downloads all files in the background from `start` on, and retries for as long as they are mounted.
    pub fn download_at(&self, start: SystemTime, report: fn(&anyhow::Error)) -> std::io::Result<()> {
        let this = self.this.clone();
        let keys: Vec<BlobId> = self.files.iter().map(|(_, file)| file.blob).collect();
        let download = move || {
            while SystemTime::now() < start && this.strong_count() > 0 {
                std::thread::sleep(CLOCK_INTERVAL);
            }
            let mut backoff = Backoff::new(RETRY_DELAYS[0], RETRY_DELAYS[1]);
            while let Err(error) = keys.iter().try_for_each(|key| Self::download(&this, *key)) {
                report(&error);
                std::thread::sleep(backoff.next_delay());
            }
        };
        std::thread::Builder::new().spawn(download).map(drop)
    }

    /// Returns the id of the only file, once that is downloaded.
    pub fn downloaded_id(&self) -> Option<ObjectId> {
        let [(_, file)] = self.files.as_slice() else { return None };
        self.states.get(&file.blob)?.whole.get()?.clone().ok()
    }
}

impl RemoteFiles for UrlFiles {
    fn key(&self) -> BlobId {
        let mut hasher = blake3::Hasher::new();
        for (path, file) in &self.files {
            hasher.update(BlobId::of(path).as_bytes()).update(file.blob.as_bytes());
        }
        BlobId::from_bytes(*hasher.finalize().as_bytes())
    }

    fn list(&self) -> Vec<(Vec<u8>, SizedBlob)> {
        self.files.clone()
    }

    fn verified(&self, key: BlobId) -> Result<Option<BlobId>, RemoteError> {
        let whole = self.states.get(&key).and_then(|state| state.whole.get().cloned());
        Ok(whole.transpose().map_err(RemoteError::Permanent)?.map(|id| id.blob))
    }

    fn read(self: Arc<Self>, file: SizedBlob, read_bytes: u64) -> Box<dyn RemoteRead> {
        // Process ids repeat among containers.
        let name = format!("mount-{:x}", RandomState::new().hash_one(file.blob));
        Box::new(UrlRead { files: self, file, read_bytes, name, next_unconfirmed: 0 })
    }
}

/// One read with a plan.
struct UrlRead {
    files: Arc<UrlFiles>,
    file: SizedBlob,
    read_bytes: u64,
    name: String,
    /// The first seen piece that this read has not had confirmed.
    next_unconfirmed: u64,
}

impl UrlRead {
    fn send(&self, listed: &Listed, plan: &ReadPlan) -> anyhow::Result<velo_api::ReadView> {
        Ok(listed
            .control
            .client()
            .with_timeout(Some(PLAN_TIMEOUT))
            .send(routes::PlanRead::request(&self.name, plan))?)
    }

    /// Returns the next pieces that the read which completes a file must have confirmed.
    fn unconfirmed(&self, state: &FileState) -> Vec<(u64, String)> {
        let seen = state.seen.lock();
        let next = seen.range(self.next_unconfirmed..).take(velo_api::MAX_PLANNED_RANGES);
        next.map(|(index, value)| (*index, value.clone())).collect()
    }

    fn start_download(&self) {
        let key = self.file.blob;
        if self
            .files
            .states
            .get(&key)
            .is_some_and(|state| !state.is_downloading.swap(true, Ordering::Relaxed))
        {
            let files = Arc::downgrade(&self.files);
            // Without the thread, the file is read in ranges.
            let _ = std::thread::Builder::new().spawn(move || UrlFiles::download(&files, key));
        }
    }
}

impl RemoteRead for UrlRead {
    fn advance(&mut self, ranges: &[Range<u64>], is_whole: bool) -> Result<Arrived, RemoteError> {
        let state = self
            .files
            .states
            .get(&self.file.blob)
            .ok_or_else(|| RemoteError::Permanent(CHANGED.to_owned()))?;
        let has_matched = state.has_matched.load(Ordering::Relaxed);
        let unconfirmed = if is_whole && !has_matched { self.unconfirmed(state) } else { Vec::new() };
        let view = self.files.request(|listed| {
            let files = vec![PlannedRead {
                id: self.file.blob.to_hex(),
                listed: Some(listed.index(self.file.blob)?),
                size_bytes: Some(self.file.size_bytes),
                ranges: ranges.iter().map(|range| (range.start, range.end)).collect(),
                whole: is_whole,
                seen: unconfirmed.clone(),
                copied: false,
            }];
            self.send(
                listed,
                &ReadPlan {
                    import: Some(listed.number),
                    position_bytes: self.read_bytes,
                    files,
                    ..ReadPlan::default()
                },
            )
        });
        let view = view.map_err(|error| match exit::status(&error) {
            exit::INTEGRITY | exit::NOT_FOUND => RemoteError::Permanent(format!("{error:#}")),
            _ if error.downcast_ref().and_then(ClientError::code) == Some("conflict") => {
                RemoteError::Permanent(CHANGED.to_owned())
            }
            _ => RemoteError::Transient(format!("{error:#}")),
        })?;
        if let Some(cause) = view.waiting.filter(|_| view.stalled || view.ready.is_empty()) {
            return Err(RemoteError::Transient(if view.stalled {
                format!("waiting for {cause}")
            } else {
                cause
            }));
        }
        if let Some((last, _)) = unconfirmed.last() {
            if view.verified {
                self.next_unconfirmed = last + 1;
                state.has_matched.fetch_or(self.unconfirmed(state).is_empty(), Ordering::Relaxed);
            }
            return Ok(Arrived {
                file: None,
                ready: Vec::new(),
                downloaded_bytes: view.downloaded_bytes,
                awaits_digest: true,
            });
        }
        if view.oversized {
            let mut seen = state.seen.lock();
            if view
                .values
                .iter()
                .any(|(index, value)| seen.entry(*index).or_insert_with(|| value.clone()) != value)
            {
                return Err(RemoteError::Permanent(CHANGED.to_owned()));
            }
        }
        if self.read_bytes >= velo_socket::window::WHOLE_FILE_BYTES && !view.oversized {
            self.start_download();
        }
        Ok(Arrived {
            file: view.key.and_then(|key| key.parse::<ObjectId>().ok()).map(|id| id.blob).zip(view.inode),
            ready: view.ready.into_iter().map(|(start, end)| start..end).collect(),
            downloaded_bytes: view.downloaded_bytes,
            awaits_digest: !view.verified && !has_matched,
        })
    }
}

impl Drop for UrlRead {
    fn drop(&mut self) {
        let listed = Arc::clone(&self.files.import.lock());
        // The plan also expires.
        let _ = self.send(&listed, &ReadPlan { linger: true, ..ReadPlan::default() });
    }
}
