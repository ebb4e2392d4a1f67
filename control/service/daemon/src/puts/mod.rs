//! Puts by clients without a node.
//!
//! The client names its content by id, and each round tells it what to upload: first the table of a tree, then the files.
//! A file is left out only if the caller may read it and a member has it, so the response reveals nothing about other
//! names. This node builds the packs itself (`small_files.rs`). The last round fetches what other members have, and pins
//! the content as `velo put` does.
//!
//! **Architecture invariant:** a caller gets a right on a tree only after it has supplied, or may read, each file of it.

mod incoming;
mod small_files;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use velo_api::{MAX_PUT_TABLE_BYTES, PutView};
use velo_core::access::{Charge, Files, QuotaError};
use velo_core::retention::files_of;
use velo_core::transfers::{Jobs as _, delta_sizes};
use velo_core::velod::Hold;
use velo_http_server::content::as_blob;
use velo_http_server::{ApiError, Caller, ContentReader};
use velo_object::{BlobId, Delta, Lookup, ObjectId, ObjectKind, SizedBlob};
use velo_peers::access::Right;
use velo_peers::messages::MAX_IDS;
use velo_peers::refs::RefName;
use velo_runtime::keyed_lock::KeyedLock;
use velo_runtime::task::{joined, run_to_completion};
use velo_socket::Priority;

use self::small_files::SmallFiles;
use crate::entitlements::Entitlements;
use crate::services::Services;

/// Maximum number of puts in progress. Each has a connection to velod.
const MAX_SESSIONS: usize = 128;
/// The time after which the files of an idle put become ordinary cache.
const SESSION_LIFETIME: Duration = Duration::from_mins(10);
/// The time after which an abandoned upload is deleted.
const UPLOAD_LIFETIME: Duration = Duration::from_hours(24);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// The number of these intervals between two passes over the stored uploads.
const INTERVALS_PER_SWEEP: u64 = 60;
/// Maximum number of trees whose packs are built at once, and the memory of each.
const CONCURRENT_BUILDS: usize = 2;
const BUILD_BYTES: u64 = 96 << 20;
/// The limits of the last fetch.
const NO_SOURCE_TIMEOUT: Duration = Duration::from_secs(30);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// The progress of a put.
#[derive(Default)]
struct State {
    /// The blobs that the caller may use without an upload.
    readable: HashSet<BlobId>,
    /// The blobs that were looked for in the caller's names, and that are protected from eviction.
    examined: HashSet<BlobId>,
    small_files: SmallFiles,
}

struct Session {
    hold: Hold,
    state: tokio::sync::Mutex<State>,
    last_use: Mutex<Instant>,
    /// The quota of the content, and of each upload for it.
    charges: Mutex<HashMap<BlobId, Charge>>,
    /// The name that the content is meant for.
    name: Mutex<Option<RefName>>,
}

/// The puts in progress.
pub(crate) struct Puts {
    services: Arc<Services>,
    content: Arc<ContentReader>,
    entitlements: Arc<Entitlements>,
    sessions: Mutex<HashMap<String, Arc<Session>>>,
    /// Serialises the work on each incoming file.
    files: KeyedLock,
    builds: Semaphore,
}

/// Returns the name of a caller's upload, and of its session.
fn upload_name(caller: &Caller, id: ObjectId) -> String {
    let owner = caller.rights_id().map_or_else(|| "node".to_owned(), |token| token.to_string());
    format!("{owner}-{}-{}", id.kind.as_str(), id.blob.to_hex())
}

/// Counts files for the quotas of their future name, or else for those of the caller.
pub(crate) async fn charge(
    caller: &Caller,
    name: Option<&RefName>,
    files: Files,
) -> Result<Charge, QuotaError> {
    match (name, caller.token()) {
        (Some(name), _) => caller.access().quotas.admit(name, files).await,
        (None, Some(token)) => caller.access().quotas.admit_unnamed(token, files).await,
        (None, None) => Ok(Charge::default()),
    }
}

async fn expiry_loop(puts: Arc<Puts>) {
    for round in 0..u64::MAX {
        tokio::time::sleep(EXPIRY_INTERVAL).await;
        puts.sessions.lock().retain(|_, session| {
            if Arc::strong_count(session) > 1 {
                *session.last_use.lock() = Instant::now();
            }
            session.last_use.lock().elapsed() < SESSION_LIFETIME
        });
        if round.is_multiple_of(INTERVALS_PER_SWEEP)
            && velo_core::sync::confirm::is_clock_confirmed(&puts.services.cluster, &puts.services.names)
                .await
        {
            puts.entitlements.expire_uploads().await;
            let incoming = Arc::clone(&puts.services.incoming);
            joined(velo_runtime::spawn_blocking(move || incoming.remove_idle(UPLOAD_LIFETIME))).await;
        }
    }
}

impl Puts {
    /// Creates the service, and starts the task that removes abandoned puts.
    pub(crate) fn start(
        services: Arc<Services>,
        content: Arc<ContentReader>,
        entitlements: Arc<Entitlements>,
    ) -> Arc<Self> {
        let sessions = Mutex::default();
        let files = KeyedLock::default();
        let builds =
            Semaphore::new(velo_runtime::host::Budget::Service.count(CONCURRENT_BUILDS, BUILD_BYTES));
        let puts = Arc::new(Self { services, content, entitlements, sessions, files, builds });
        velo_runtime::spawn_loop("put_expiry", &puts, expiry_loop);
        puts
    }

    /// Returns the files of existing content.
    pub(crate) async fn files_of(&self, id: ObjectId) -> Result<Files, ApiError> {
        if id.kind == ObjectKind::Tree {
            return Ok(files_of(id.blob, self.content.load_table(id).await?.tree()));
        }
        if let Some(size_bytes) = self.image_bytes(id.blob).await {
            return Ok(vec![SizedBlob { blob: id.blob, size_bytes }]);
        }
        let holders = self.services.retention.locator.holders(&[(id, 1)].into()).await.remove(&id);
        let size_bytes = match holders.and_then(|holders| holders.size_bytes) {
            Some(size_bytes) => size_bytes,
            None => self.content.open_range(id, None, 0..1).await?.size,
        };
        Ok(vec![SizedBlob { blob: id.blob, size_bytes }])
    }

    /// Returns the size of a version that is published as a delta. Its holders report that of their whole chain.
    async fn image_bytes(&self, image: BlobId) -> Option<u64> {
        let links = self.services.replication.links_to(image);
        let delta = links.into_iter().find(|link| link.target == image)?.delta;
        let size_bytes = self.content.open_range(as_blob(delta), None, 0..1).await.ok()?.size;
        let footer = size_bytes.checked_sub(Delta::FOOTER_BYTES as u64)?..size_bytes;
        let blob = self.content.open_range(as_blob(delta), Some(size_bytes), footer.clone()).await.ok()?;
        blob.wait_with_read_ahead(footer, size_bytes).await.ok()?;
        delta_sizes(&self.services.velod, delta).await.ok()?.map(|(_, image_bytes)| image_bytes)
    }

    /// Counts existing content for the quotas of a name that is about to point to it.
    pub(crate) async fn charge_version(&self, name: &RefName, id: ObjectId) -> Result<Charge, ApiError> {
        let quotas = &self.services.access.quotas;
        if !quotas.applies_to(name) {
            return Ok(Charge::default());
        }
        let files = self.files_of(id).await?;
        if !self.services.retention.history.was_written(name, id) {
            let roots = self.services.velod.owners_of(&[id]).await?;
            if roots.iter().flat_map(|root| root.owners()).any(|owner| owner.name() == Some(name.as_str())) {
                return Ok(quotas.admit_pinned(name, id, files).await?);
            }
        }
        Ok(quotas.admit(name, files).await?)
    }

    /// Finds or starts a session. At the limit, the one that was idle for the longest time ends; its client can resume.
    async fn session(&self, caller: &Caller, root: ObjectId) -> Arc<Session> {
        let key = upload_name(caller, root);
        if let Some(session) = self.sessions.lock().get(&key) {
            *session.last_use.lock() = Instant::now();
            return Arc::clone(session);
        }
        let hold = Hold::working_set(&self.services.velod).await;
        let session = Arc::new(Session {
            hold,
            charges: Mutex::default(),
            name: Mutex::default(),
            state: Default::default(),
            last_use: Instant::now().into(),
        });
        let mut sessions = self.sessions.lock();
        let oldest =
            sessions.iter().min_by_key(|(_, session)| *session.last_use.lock()).map(|(key, _)| key.clone());
        if let Some(oldest) = oldest.filter(|_| sessions.len() >= MAX_SESSIONS) {
            sessions.remove(&oldest);
        }
        Arc::clone(sessions.entry(key).or_insert(session))
    }

    /// Continues the upload of a blob with a range of zeros, and then with the body.
    pub(crate) async fn receive(
        self: Arc<Self>,
        caller: Caller,
        root: ObjectId,
        (content, zeros): (SizedBlob, Range<u64>),
        body: Body,
    ) -> Result<(), ApiError> {
        // A write must end before the next upload of this file reads its length.
        run_to_completion(async move {
            let session = self.session(&caller, root).await;
            let name = upload_name(&caller, as_blob(content.blob));
            let future_name = session.name.lock().clone();
            let admitted = charge(&caller, future_name.as_ref(), vec![content]).await?;
            let guard = self.files.lock(&name).await;
            self.services
                .incoming
                .reserve(&caller, 0, caller.body_bytes().unwrap_or(content.size_bytes - zeros.end))
                .await?;
            session.charges.lock().entry(content.blob).or_insert(admitted);
            let path = self.services.incoming.path(&name);
            incoming::append(&path, zeros, content.size_bytes, body).await?;
            // The client uploads its next file meanwhile. The next round waits for this, and repeats it after an error.
            velo_runtime::spawn(async move {
                let _ = self.store_if_complete(&caller, content).await;
                drop((guard, session));
            });
            Ok(())
        })
        .await
    }

    /// Receives a pack with small files of a tree.
    pub(crate) async fn receive_pack(
        &self,
        caller: &Caller,
        root: ObjectId,
        pack: Bytes,
    ) -> Result<(), ApiError> {
        let _session = self.session(caller, root).await;
        self.services.incoming.check(caller, pack.len() as u64).await?;
        let dir = self.services.incoming.path(&upload_name(caller, root));
        joined(velo_runtime::spawn_blocking(move || incoming::save_pack(&dir, &pack))).await
    }

    /// Moves the upload of a blob into the store if all of it has arrived. Otherwise returns the offset for the rest.
    async fn store_if_complete(&self, caller: &Caller, content: SizedBlob) -> Result<u64, ApiError> {
        let Some(path) = self.services.incoming.find(&upload_name(caller, as_blob(content.blob))).pop()
        else {
            return Ok(0);
        };
        let received = incoming::received_bytes(&path).filter(|bytes| *bytes <= content.size_bytes);
        if received != Some(content.size_bytes) {
            return Ok(received.unwrap_or(0));
        }
        if incoming::store(&self.services.velod, &path, content).await? {
            self.entitlements.record_upload(caller, as_blob(content.blob)).await?;
        }
        Ok(0)
    }

    /// Returns the blobs that the caller must upload, each with its offset. Only files are looked for in other trees.
    async fn lacking(
        &self,
        caller: &Caller,
        (session, state): (&Session, &mut State),
        blobs: &[SizedBlob],
        are_files: bool,
    ) -> Result<HashMap<BlobId, u64>, ApiError> {
        let mut new = Vec::from_iter(
            blobs.iter().map(|content| content.blob).filter(|blob| !state.examined.contains(blob)),
        );
        for batch in new.chunks(MAX_IDS) {
            session.hold.add(batch.to_vec()).await?;
        }
        let mut lacking = HashMap::new();
        for content in blobs {
            let id = as_blob(content.blob);
            let _guard = self.files.lock(&upload_name(caller, id)).await;
            lacking.insert(id.blob, self.store_if_complete(caller, *content).await?);
            if !state.readable.contains(&id.blob) && self.entitlements.has_uploaded(caller, id).await? {
                state.readable.insert(id.blob);
            }
        }
        state.examined.extend(&new);
        new.retain(|blob| are_files && !state.readable.contains(blob));
        state.readable.extend(
            self.entitlements.find_files(caller, Right::Read, new.into_iter().collect()).await.into_keys(),
        );
        let readable = Vec::from_iter(lacking.keys().copied().filter(|blob| state.readable.contains(blob)));
        let mut elsewhere = BTreeMap::new();
        for batch in readable.chunks(MAX_IDS) {
            for (blob, stat) in batch.iter().zip(self.services.velod.stat(batch.to_vec()).await?) {
                match stat.is_some_and(|stat| stat.complete) {
                    true => _ = lacking.remove(blob),
                    false => _ = elsewhere.insert(as_blob(*blob), 1),
                }
            }
        }
        for (id, holders) in self.services.retention.locator.holders(&elsewhere).await {
            if !holders.nodes.is_empty() {
                lacking.remove(&id.blob);
            }
        }
        let needed = blobs.iter().filter(|content| lacking.contains_key(&content.blob));
        self.services
            .incoming
            .check(
                caller,
                needed
                    .map(|content| content.size_bytes - lacking[&content.blob])
                    .fold(0, u64::saturating_add),
            )
            .await?;
        Ok(lacking)
    }

    /// Runs one round: completes the put, or lists what it lacks. `size_bytes` is that of the file or the table.
    pub(crate) async fn advance(
        &self,
        caller: &Caller,
        name: Option<&RefName>,
        id: ObjectId,
        size_bytes: u64,
    ) -> Result<PutView, ApiError> {
        let result = self.run_round(caller, name, id, size_bytes).await;
        // A put that does not fit must not keep its quota and its files.
        if result.as_ref().is_err_and(|error| error.status == StatusCode::INSUFFICIENT_STORAGE) {
            self.sessions.lock().remove(&upload_name(caller, id));
        }
        result
    }

    /// Counts the content of a put for its quotas, before its files are uploaded or fetched.
    async fn admit(
        &self,
        caller: &Caller,
        name: Option<&RefName>,
        session: &Session,
        id: ObjectId,
        size_bytes: u64,
    ) -> Result<(), ApiError> {
        let files = match id.kind {
            ObjectKind::Tree => files_of(id.blob, self.content.load_table(id).await?.tree()),
            ObjectKind::Blob => vec![SizedBlob { blob: id.blob, size_bytes }],
        };
        let admitted = charge(caller, name, files).await?;
        session.charges.lock().insert(id.blob, admitted);
        Ok(())
    }

    async fn run_round(
        &self,
        caller: &Caller,
        name: Option<&RefName>,
        id: ObjectId,
        size_bytes: u64,
    ) -> Result<PutView, ApiError> {
        let is_tree = id.kind == ObjectKind::Tree;
        if is_tree && size_bytes > MAX_PUT_TABLE_BYTES {
            return Err(ApiError::invalid(
                "the directory has too many files for a remote put: divide it, or put it on a node",
            ));
        }
        let session = self.session(caller, id).await;
        let state = &mut *session.state.lock().await;
        *session.name.lock() = name.cloned();
        let is_known = is_tree
            && self.entitlements.allows(caller, id, Right::Read).await?
            && self.services.retention.copies.is_available(id).await?;
        if is_known || !is_tree {
            self.admit(caller, name, &session, id, size_bytes).await?;
        }
        if !is_known {
            let root = [SizedBlob { blob: id.blob, size_bytes }];
            if let Some(offset) =
                self.lacking(caller, (&session, state), &root, !is_tree).await?.get(&id.blob)
            {
                let received = [(id.blob.to_string(), *offset)].into();
                return Ok(PutView { lacks_root: true, received, ..PutView::default() });
            }
            if is_tree {
                self.admit(caller, name, &session, id, size_bytes).await?;
                let view = self.advance_tree(caller, (&session, state), id).await?;
                if !view.is_complete() {
                    return Ok(view);
                }
            }
        }
        self.fetch(id).await?;
        let payer = session.charges.lock().get(&id.blob).and_then(|charge| charge.payer.clone());
        self.services.velod.add_owner(id, crate::entitlements::put_owner(caller).paid_by(payer)).await?;
        self.entitlements.record_upload(caller, id).await?;
        self.sessions.lock().remove(&upload_name(caller, id));
        session.charges.lock().clear();
        state.small_files = SmallFiles::default();
        for dir in self.services.incoming.find(&upload_name(caller, id)) {
            let _ = joined(velo_runtime::spawn_blocking(move || std::fs::remove_dir_all(dir))).await;
        }
        Ok(PutView::default())
    }

    async fn advance_tree(
        &self,
        caller: &Caller,
        (session, state): (&Session, &mut State),
        id: ObjectId,
    ) -> Result<PutView, ApiError> {
        let table = self.content.load_table(id).await?;
        let mut lacking =
            self.lacking(caller, (session, state), &Vec::from_iter(table.tree().blobs()), true).await?;
        let small_files = &mut state.small_files;
        for dir in self.services.incoming.find(&upload_name(caller, id)) {
            small_files.add_uploaded(dir).await;
        }
        small_files.add_readable(&self.entitlements, &self.content, caller, &table).await;
        if lacking.is_empty() && small_files.lacking(&table).next().is_none() {
            let _permit = self.builds.acquire().await;
            session.hold.add(table.tree().packs().map(|pack| pack.blob).collect()).await?;
            small_files.build_packs(&self.services.velod, &self.content, &table).await?;
        }
        let begun = lacking.iter().filter(|(_, offset)| **offset > 0);
        let received = begun.map(|(blob, offset)| (blob.to_string(), *offset)).collect();
        lacking.extend(small_files.lacking(&table).map(|blob| (blob, 0)));
        Ok(PutView { lacks_entries: first_entries(&table, lacking), received, ..PutView::default() })
    }

    /// Waits until this node has all of the content.
    async fn fetch(&self, id: ObjectId) -> Result<(), ApiError> {
        let failed = |reason: String| {
            ApiError::new(
                StatusCode::BAD_GATEWAY,
                "unreachable",
                format!("cannot complete {id}: {reason}; repeat the put"),
            )
        };
        let job = self.services.transfers.pull(vec![id], false, Priority::Normal).await?;
        let mut progress = self.services.transfers.follow(job, PROGRESS_INTERVAL).await?;
        while progress.poll().await.map_err(|error| failed(error.to_string()))? {
            if progress.time_without_source() > NO_SOURCE_TIMEOUT {
                progress.cancel().await;
                return Err(failed("the members that had some of its files are gone".to_owned()));
            }
        }
        Ok(())
    }
}

/// Returns the index of the first entry with each of these blobs.
fn first_entries(table: &Lookup, mut blobs: HashMap<BlobId, u64>) -> Vec<u32> {
    let entries = table.tree().iter().zip(0..).filter(|(entry, _)| entry.has_content());
    entries.filter(|(entry, _)| blobs.remove(&entry.blob).is_some()).map(|(_, index)| index).collect()
}
