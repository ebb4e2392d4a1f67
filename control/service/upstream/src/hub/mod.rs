//! The caching client for the Hugging Face hub.
//!
//! [`HubClient`] looks up revisions (`revisions.rs`), listings (`listings.rs`) and files (`files.rs`). It
//! stores the responses and the callers that received them (`access.rs`) for offline use.
//! `catalog.rs` has the responses that belong to no commit, such as the list of branches.
//!
//! **Architecture invariant:** a caller gets a file only if the hub gave that caller this very file, or
//! described its commit as not gated. A commit that is not public must have been described to that very
//! caller. Access to one file, or to one private commit, says nothing about another.

mod access;
mod budget;
pub mod catalog;
mod error;
mod files;
mod head;
mod listings;
mod namespace;
mod repo;
mod revisions;
mod tree;
mod upstream;
mod urls;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use velo_origin_client::health::{Outage, Signal};
use velo_runtime::bounded::BoundedCache;
use velo_runtime::keyed_lock::KeyedLock;

pub(crate) use budget::ClusterBudget;
pub use error::{ERROR_HEADERS, HubError, NO_ENTRY, NO_REVISION};
pub use listings::{ListRequest, PAGE_ENTRIES, Selection};
pub(crate) use repo::relative_path;
pub use repo::{
    Repo, RevisionPath, form_encoded, is_commit, is_revision, kind, percent_decode, selects_fields,
};
pub(crate) use tree::HubTree;
pub(crate) use upstream::Revision;
pub use upstream::{HubFile, PUBLIC_HUB_URL, Page, ResolvedPath, Upstream};
pub use urls::points_to;

use self::namespace::Namespace;
use crate::access::RecordStore;

/// Time for which a permission counts without a new request.
const PERMISSION_TTL: Duration = Duration::from_secs(60);

/// A commit of a repository, as one caller sees it.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    /// The hub, with the caller's token.
    pub hub: &'a Upstream,
    /// The repository.
    pub repo: &'a Repo,
    /// The hash of the commit.
    pub commit: &'a str,
}

impl View<'_> {
    /// The key of an item in a memory cache. Callers share no entries.
    fn cache_key(&self, item: &str) -> blake3::Hash {
        cache_key(self.hub, self.repo, &format!("{} {item}", self.commit))
    }
}

fn cache_key(hub: &Upstream, repo: &Repo, item: &str) -> blake3::Hash {
    access::key(hub, repo, &format!("{} {item}", hub.caller_id())).into()
}

/// A memory cache that knows the age of its entries.
struct Cache<V, const MAX: usize>(Mutex<BoundedCache<blake3::Hash, (Instant, V), MAX>>);

impl<V: Clone, const MAX: usize> Cache<V, MAX> {
    fn new() -> Self {
        Self(Mutex::default())
    }

    fn get(&self, key: blake3::Hash, max_age: Duration) -> Option<V> {
        self.0.lock().get(&key).filter(|(since, _)| since.elapsed() < max_age).map(|(_, value)| value.clone())
    }

    fn age(&self, key: blake3::Hash) -> Option<Duration> {
        self.0.lock().get(&key).map(|(since, _)| since.elapsed())
    }

    /// Returns the wall-clock time at which an entry was inserted, or 0 if there is none.
    fn inserted_ms(&self, key: blake3::Hash) -> u64 {
        self.age(key).map_or(0, |age| velo_runtime::now_ms().saturating_sub(age.as_millis() as u64))
    }

    fn insert(&self, key: blake3::Hash, value: V) {
        self.0.lock().insert(key, (Instant::now(), value));
    }
}

/// A caching client of the hub, shared by all callers.
pub struct HubClient {
    /// The stored responses.
    pub records: Arc<RecordStore>,
    /// The scope of the records' keys.
    pub namespace: Namespace,
    /// Time for which the commit of a branch counts as current.
    revalidate_after: Duration,
    /// Descriptions of revisions, by name and query.
    descriptions: Cache<Revision, 16>,
    /// The commits of branches and tags.
    commits: Cache<String, 4096>,
    /// For each commit, whether the caller may read all its files.
    open_commits: Cache<bool, 4096>,
    /// Repositories that are too large to list for the sake of one file or folder.
    large_repos: Cache<(), 4096>,
    /// Complete listings, by folder.
    trees: Cache<Arc<HubTree>, 64>,
    /// Commits whose listing was masked, refused or late.
    unlisted: Cache<(), 4096>,
    /// Files that the caller has seen, by path and by Xet hash. They imply no permission.
    files: Cache<Arc<HubFile>, 200_000>,
    /// Results of access checks, by path. `None` is a missing file.
    access_checks: Cache<Option<HubFile>, 4096>,
    /// The latest refusal of each caller, by repository.
    denials: Cache<(), 4096>,
    /// Combines equal requests.
    requests: KeyedLock,
}

impl HubClient {
    pub(crate) fn new(records: RecordStore, config: &velo_config::Hub) -> Self {
        Self {
            records: Arc::new(records),
            namespace: Namespace::new(config),
            revalidate_after: Duration::from_secs(config.revalidate_s),
            descriptions: Cache::new(),
            commits: Cache::new(),
            open_commits: Cache::new(),
            large_repos: Cache::new(),
            trees: Cache::new(),
            unlisted: Cache::new(),
            files: Cache::new(),
            access_checks: Cache::new(),
            denials: Cache::new(),
            requests: KeyedLock::default(),
        }
    }

    fn is_large(&self, hub: &Upstream, repo: &Repo) -> bool {
        self.large_repos.get(cache_key(hub, repo, ""), Duration::MAX).is_some()
    }

    fn set_large(&self, hub: &Upstream, repo: &Repo) {
        self.large_repos.insert(cache_key(hub, repo, ""), ());
    }

    /// Ends the caller's cached and stored permissions if the error is a refusal.
    async fn revoke_if_denied(&self, hub: &Upstream, repo: &Repo, error: &HubError) {
        if error.is_denial() {
            self.denials.insert(cache_key(hub, repo, ""), ());
            self.records.revoke(hub, repo, error.is_gate()).await;
        }
    }

    /// Returns the maximum age of a cached permission, which must be newer than the caller's last refusal.
    fn max_permission_age(&self, view: View<'_>) -> Duration {
        self.time_since_denial(view).min(PERMISSION_TTL)
    }

    fn time_since_denial(&self, view: View<'_>) -> Duration {
        self.denials.age(cache_key(view.hub, view.repo, "")).unwrap_or(Duration::MAX)
    }

    /// Runs a request, and falls back to the stored response if the hub fails or is late.
    ///
    /// A caller can provoke a rate limit to avoid a refusal. So after a 429, the stored response is used only
    /// if `despite_rate_limit` accepts it.
    async fn request_or_stored<T>(
        &self,
        (hub, repo): (&Upstream, &Repo),
        despite_rate_limit: impl FnOnce(&T) -> bool,
        request: BoxFuture<'_, Result<T, HubError>>,
        stored: BoxFuture<'_, Option<T>>,
    ) -> Result<T, HubError> {
        let classify =
            |result: &Result<T, HubError>| result.as_ref().map_or_else(HubError::signal, |_| Signal::Up);
        let stored = |outage| async move {
            stored.await.filter(|response| outage == Outage::Down || despite_rate_limit(response)).map(Ok)
        };
        let result = hub.health().ask_or_recall(request, classify, stored).await;
        if let Err(error) = &result {
            self.revoke_if_denied(hub, repo, error).await;
        }
        result
    }
}
