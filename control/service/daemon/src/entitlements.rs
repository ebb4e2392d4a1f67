//! Decides which ids an access token may use. Knowing an id gives no access.
//!
//! A token has a right on an id that is a version of a name on which it has that right, or a file of such a version. It
//! may also use what it has uploaded, or imported on this node. The kind is part of an id: uploading the bytes of a table
//! gives a right on that blob, but none on the tree, whose entries the token may not know.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use lru::LruCache;
use parking_lot::Mutex;
use velo_core::velod::VelodError;
use velo_http_server::content::as_blob;
use velo_http_server::{ApiError, Caller, ContentReader};
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_order::Order as _;
use velo_peers::access::{Right, TokenId};
use velo_peers::refs::is_internal;
use velo_runtime::bounded::BoundedCache;
use velo_runtime::now_ms;

use crate::services::Services;
use crate::upload_rights::{self, UPLOADS, upload_key};

/// The time for which an upload counts.
const UPLOAD_LIFETIME_MS: u64 = 30 * 24 * 3600 * 1000;
/// The same for a job with several entries, whose id is that of no token.
const JOB_UPLOAD_LIFETIME_MS: u64 = 24 * 3600 * 1000;
/// The time after its last use for which a decision stays.
const DECISION_LIFETIME: Duration = Duration::from_hours(1);
const MAX_DECISIONS: usize = 1 << 16;
/// The number of recently used trees that are searched first, for each of this many tokens.
const RECENT_TREES: usize = 64;
const MAX_TOKENS: usize = 1024;
/// Maximum number of ids in the cached lists of files. They take 128 MiB.
const MAX_LISTED_FILES: usize = 4 << 20;
/// The limits of a search. A file that it does not find counts as unreadable.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);
const CONCURRENT_TABLES: usize = 16;

/// An operation that its number identifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Operation {
    Job(u64),
    Import(u64),
    Warm(u64),
}

/// The sorted ids of the files and packs of trees, and their total number.
struct FileLists(LruCache<BlobId, Arc<[BlobId]>>, usize);

/// The ids and operations that tokens may use.
pub(crate) struct Entitlements {
    services: Arc<Services>,
    content: Arc<ContentReader>,
    decisions: Mutex<BoundedCache<(TokenId, ObjectId), (Right, Instant), MAX_DECISIONS>>,
    recent_trees: Mutex<BoundedCache<TokenId, Vec<ObjectId>, MAX_TOKENS>>,
    file_lists: Mutex<FileLists>,
    owners: Mutex<BoundedCache<Operation, TokenId, MAX_DECISIONS>>,
}

/// Returns the caller's token, unless the caller may use all ids.
fn limited_token(caller: &Caller) -> Option<TokenId> {
    caller.rights_id().filter(|_| !caller.may_all(Right::Administer))
}

/// Returns the owner of a caller's puts without a name. Callers with all rights count as the node's operator.
pub(crate) fn put_owner(caller: &Caller) -> velo_socket::Owner {
    velo_socket::Owner::Put(limited_token(caller).and(caller.token_id()).map(|token| token.to_string()))
}

impl Entitlements {
    pub(crate) fn new(services: Arc<Services>, content: Arc<ContentReader>) -> Self {
        let (decisions, recent_trees, owners) = Default::default();
        let file_lists = Mutex::new(FileLists(LruCache::unbounded(), 0));
        Self { services, content, decisions, recent_trees, file_lists, owners }
    }

    /// Records that the caller has started an operation.
    pub(crate) fn set_owner(&self, caller: &Caller, operation: Operation) {
        match caller.rights_id() {
            Some(token) => self.owners.lock().insert(operation, token),
            // The numbers of jobs begin again when velod restarts.
            None => self.owners.lock().remove(&operation),
        }
    }

    /// Fails unless the caller has started an operation, or may use all.
    pub(crate) fn require_owner(&self, caller: &Caller, operation: Operation) -> Result<(), ApiError> {
        match limited_token(caller) {
            Some(token) if self.owners.lock().get(&operation) != Some(&token) => {
                Err(caller.refuse("use a transfer that it has not started on this node"))
            }
            _ => Ok(()),
        }
    }

    /// Records a right that the caller has got through a name or a URL.
    pub(crate) fn remember(&self, caller: &Caller, id: ObjectId, right: Right) {
        let Some(token) = limited_token(caller) else { return };
        let right = self.decision(token, id).map_or(right, |earlier| earlier.max(right));
        self.decisions.lock().insert((token, id), (right, Instant::now()));
        if id.kind == ObjectKind::Tree && right >= Right::Read {
            let mut recent = self.recent_trees.lock();
            let others = recent.get(&token).into_iter().flatten().copied().filter(|other| *other != id);
            let trees = std::iter::once(id).chain(others).take(RECENT_TREES).collect();
            recent.insert(token, trees);
        }
    }

    fn decision(&self, token: TokenId, id: ObjectId) -> Option<Right> {
        let (right, last_use) = *self.decisions.lock().get(&(token, id))?;
        (last_use.elapsed() < DECISION_LIFETIME).then_some(right)
    }

    /// Records that the caller has supplied a blob, or may use all parts of a tree.
    pub(crate) async fn record_upload(&self, caller: &Caller, id: ObjectId) -> Result<(), VelodError> {
        let Some(token) = limited_token(caller) else { return Ok(()) };
        let time = Some(now_ms().to_be_bytes().to_vec());
        self.services.velod.metadata_put(UPLOADS, &upload_key(token, id), time).await?;
        self.remember(caller, id, Right::Write);
        Ok(())
    }

    /// Returns whether the caller has uploaded this id, or may use all ids.
    pub(crate) async fn has_uploaded(&self, caller: &Caller, id: ObjectId) -> Result<bool, VelodError> {
        let Some(token) = limited_token(caller) else { return Ok(true) };
        upload_rights::is_recorded_here(&self.services, token, id).await
    }

    /// Forgets the old uploads, and those of tokens that have ended.
    pub(crate) async fn expire_uploads(&self) {
        let is_current = |key: &[u8], time: &[u8]| {
            let token = TokenId::parse(str::from_utf8(key).ok()?.split_once('/')?.0)?;
            let age_ms = now_ms().saturating_sub(u64::from_be_bytes(time.try_into().ok()?));
            let lifetime_ms = if self.services.access.tokens.is_valid(token) {
                UPLOAD_LIFETIME_MS
            } else {
                JOB_UPLOAD_LIFETIME_MS
            };
            Some(age_ms < lifetime_ms)
        };
        // After a failure, the next pass tries again.
        let stored = self.services.velod.metadata_scan(UPLOADS).await.unwrap_or_default();
        let old = stored.into_iter().filter(|(key, time)| is_current(key, time) != Some(true));
        self.services.velod.metadata_put_all(UPLOADS, old.map(|(key, _)| (key, None)).collect()).await;
    }

    /// Returns the versions of the names on which the caller has a right, each with whether it is current. The newest is
    /// first. A removed name still counts, because it can be restored.
    pub(crate) fn versions(&self, caller: &Caller, right: Right) -> Vec<(ObjectId, bool)> {
        let is_visible = |name: &str| !is_internal(name) && caller.may(right, name);
        let names = Vec::from_iter(
            self.services
                .names
                .refs()
                .all()
                .map(|state| state.name())
                .filter(|name| is_visible(name.as_str()))
                .cloned(),
        );
        let values =
            names.iter().flat_map(|name| self.services.retention.history.local(name).into_iter().enumerate());
        let mut versions =
            Vec::from_iter(values.filter_map(|(age, value)| Some((value.id?, age == 0, value.written_ms))));
        versions.order_by_key(|(_, is_current, written_ms)| std::cmp::Reverse((*is_current, *written_ms)));
        let mut seen = HashSet::new();
        versions
            .into_iter()
            .filter(|(id, ..)| seen.insert(*id))
            .map(|(id, is_current, _)| (id, is_current))
            .collect()
    }

    /// Returns a test for the ids that a listing may show.
    pub(crate) fn listing_filter(&self, caller: &Caller) -> impl Fn(ObjectId) -> bool + use<'_> {
        let token = limited_token(caller).filter(|_| !caller.may_all(Right::Observe));
        let versions = token.map(|_| self.versions(caller, Right::Observe)).unwrap_or_default();
        let versions: HashSet<ObjectId> = versions.into_iter().map(|(id, _)| id).collect();
        move |id| token.is_none_or(|token| versions.contains(&id) || self.decision(token, id).is_some())
    }

    /// Returns whether the caller has a right on an id. A right on a tree includes its table.
    pub(crate) async fn allows(
        &self,
        caller: &Caller,
        id: ObjectId,
        right: Right,
    ) -> Result<bool, VelodError> {
        let Some(token) = limited_token(caller) else { return Ok(true) };
        let roots = [id, ObjectId { kind: ObjectKind::Tree, blob: id.blob }];
        let is_allowed = roots.iter().any(|root| self.decision(token, *root) >= Some(right))
            || self.has_uploaded(caller, id).await?
            || match id.kind {
                ObjectKind::Tree => self.versions(caller, right).iter().any(|(version, _)| *version == id),
                ObjectKind::Blob => !self.find_files(caller, right, [id.blob].into()).await.is_empty(),
            };
        if is_allowed {
            self.remember(caller, id, right);
        }
        Ok(is_allowed)
    }

    /// Fails unless the caller has a right on an id. The error does not depend on whether that exists.
    pub(crate) async fn require(&self, caller: &Caller, id: ObjectId, right: Right) -> Result<(), ApiError> {
        let Some(token) = limited_token(caller) else { return Ok(()) };
        if self.allows(caller, id, right).await? {
            return Ok(());
        }
        // Behind a load balancer, the previous command has used another node.
        if !upload_rights::is_recorded_elsewhere(&self.services, token, id).await {
            return Err(caller.refuse(format_args!("{right} {id}, which none of its names contains")));
        }
        self.remember(caller, id, Right::Write);
        Ok(())
    }

    /// Returns the wanted blobs on which the caller has a right, each with the version that is or contains it. An earlier
    /// version counts only if its table is on this node or was used recently, because most of the others are gone.
    pub(crate) async fn find_files(
        &self,
        caller: &Caller,
        right: Right,
        mut wanted: HashSet<BlobId>,
    ) -> HashMap<BlobId, ObjectId> {
        let deadline = tokio::time::Instant::now() + SEARCH_TIMEOUT;
        let mut found = HashMap::new();
        for is_recent in [true, false] {
            let mut versions = match is_recent {
                _ if wanted.is_empty() => break,
                true => self.recent_trees(caller, right),
                false => self.versions(caller, right),
            };
            found.extend(
                versions
                    .iter()
                    .filter(|(id, _)| wanted.remove(&id.blob))
                    .map(|(id, _)| (id.blob, as_blob(id.blob))),
            );
            versions.retain(|(id, _)| id.kind == ObjectKind::Tree);
            let list = |(tree, may_fetch)| async move { (tree, self.file_list(tree, may_fetch).await) };
            let mut lists = stream::iter(versions).map(list).buffer_unordered(CONCURRENT_TABLES);
            while !wanted.is_empty()
                && let Ok(Some((tree, files))) = tokio::time::timeout_at(deadline, lists.next()).await
            {
                let files = files.unwrap_or_default();
                let common: Vec<BlobId> = match files.len() < wanted.len() {
                    true => files.iter().filter(|blob| wanted.contains(blob)).copied().collect(),
                    false => {
                        wanted.iter().filter(|blob| files.binary_search(blob).is_ok()).copied().collect()
                    }
                };
                found.extend(common.into_iter().filter(|blob| wanted.remove(blob)).map(|blob| (blob, tree)));
            }
        }
        found
    }

    fn recent_trees(&self, caller: &Caller, right: Right) -> Vec<(ObjectId, bool)> {
        let Some(token) = limited_token(caller) else { return Vec::new() };
        let trees = self.recent_trees.lock().get(&token).cloned().unwrap_or_default();
        trees
            .into_iter()
            .filter(|tree| self.decision(token, *tree) >= Some(right))
            .map(|tree| (tree, true))
            .collect()
    }

    async fn file_list(&self, tree: ObjectId, may_fetch: bool) -> Option<Arc<[BlobId]>> {
        if let Some(files) = self.file_lists.lock().0.get(&tree.blob) {
            return Some(Arc::clone(files));
        }
        if !may_fetch && !self.services.velod.has(tree.blob).await.ok()? {
            return None;
        }
        let table = self.content.load_table(tree).await.ok()?;
        let list = velo_runtime::spawn_blocking(move || {
            let files = table.tree().iter().filter(|entry| entry.has_content()).map(|entry| entry.blob);
            let mut files = Vec::from_iter(files.chain(table.tree().packs().map(|pack| pack.blob)));
            files.sort_unstable();
            Arc::<[BlobId]>::from(files)
        });
        let files = list.await.ok()?;
        let FileLists(lists, count) = &mut *self.file_lists.lock();
        *count += files.len() + 1;
        *count -= lists.put(tree.blob, Arc::clone(&files)).map_or(0, |replaced| replaced.len() + 1);
        while *count > MAX_LISTED_FILES && lists.len() > 1 {
            *count -= lists.pop_lru()?.1.len() + 1;
        }
        Some(files)
    }
}
