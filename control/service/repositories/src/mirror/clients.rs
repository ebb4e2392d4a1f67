//! Supplies the clients of the Git endpoint with current refs, and makes the mirror catch up with them.
//!
//! The refs come from the forge, in response to the client's own request, so they cost what they cost without the
//! mirror and never wait for the primary. Refs that the local copy has otherwise are *lagging*, and are fetched in the
//! background. A client waits only for the objects that it requests, and only briefly.
//!
//! All callers must have passed the access check.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Bytes;
use lru::LruCache;
use parking_lot::Mutex;
use reqwest::header::HeaderMap;
use velo_git::{Git, Oid, RefChange, RemoteRefs, RepositoryName, Selection, parse_listing};
use velo_object::FailureCode;
use velo_origin_client::health::Signal;
use velo_runtime::bounded::BoundedCache;
use velo_runtime::boxed;

use super::coalesce::Coalescer;
use super::downloads::missing_objects;
use super::fetcher::Part;
use super::http::{ForgeRequest, Reply};
use super::service::Mirrors;
use super::sources::Upstream;
use crate::error::blocking;

/// Time within which a listing must start, at a forge that has just admitted its caller.
const LISTING_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum size of all listings that are kept for `--max-age`.
const MAX_KEPT_BYTES: usize = 64 << 20;
const TAGS: &str = "refs/tags/";

/// A client's request for refs.
pub struct ListingRequest {
    /// The headers for the forge, with the client's credentials.
    pub headers: HeaderMap,
    /// The command `ls-refs`, or `None` for the advertisement of protocol version 0.
    pub body: Option<Bytes>,
    /// Equal for requests that have the same response.
    pub digest: [u8; 32],
    /// The prefixes in the command.
    pub prefixes: Vec<String>,
}

/// The forge's response to a request for refs.
#[derive(Clone)]
pub enum Listing {
    /// The refs.
    Current(Reply),
    /// The forge is down or overloaded.
    Unavailable,
    /// The response is a refusal or too large, so the client must get its own.
    Unshared,
}

type ListingKey = (RepositoryName, [u8; 32]);

/// The state of this node's clients.
pub struct Clients {
    mirrors: Arc<Mirrors>,
    /// `repositories.mirror_wait_s`.
    max_wait: Duration,
    listings: Coalescer<ListingKey, Listing>,
    /// The listings of mirrors with a maximum age, each with the start of its request.
    kept: Mutex<LruCache<ListingKey, (Instant, Reply)>>,
    /// The lagging refs, each with the time at which it was found.
    lagging: Mutex<HashMap<RepositoryName, BTreeMap<String, Instant>>>,
    catch_ups: Coalescer<RepositoryName, ()>,
    /// The start of the first wait for each selection. The rounds of a fetch, and later clients, do not wait again.
    waits: Mutex<BoundedCache<(RepositoryName, Selection), Instant, 256>>,
}

impl Clients {
    /// Creates the state. A node needs only one.
    pub fn new(mirrors: Arc<Mirrors>, settings: &velo_config::Repositories) -> Arc<Self> {
        Arc::new(Self {
            mirrors,
            max_wait: Duration::from_secs(settings.mirror_wait_s),
            listings: Coalescer::new(),
            kept: Mutex::new(LruCache::unbounded()),
            lagging: Mutex::default(),
            catch_ups: Coalescer::new(),
            waits: Mutex::default(),
        })
    }

    fn git(&self, upstream: &Upstream) -> Git {
        Git::new(self.mirrors.registry.repository_path(&upstream.name))
    }

    /// Ends the use of earlier refs, because a push through this node may have changed them.
    pub fn note_push(&self, name: &RepositoryName) {
        if let Some(repository) = self.mirrors.registry.find(name) {
            repository.state.lock().pushed_at = Some(Instant::now());
        }
    }

    /// Returns refs that are at most as old as the mirror's settings allow. Equal requests share a listing.
    #[boxed]
    pub async fn list(self: &Arc<Self>, upstream: &Upstream, request: ListingRequest) -> Listing {
        let key = (upstream.name.clone(), request.digest);
        let max_age = Duration::from_secs(upstream.source.settings.max_age_s);
        let pushed_at = self.mirrors.registry.get_or_insert(&upstream.name).state.lock().pushed_at;
        if let Some((_, reply)) =
            self.kept.lock().get(&key).filter(|(at, _)| at.elapsed() < max_age && Some(*at) > pushed_at)
        {
            return Listing::Current(reply.clone());
        }
        self.listings.run(key, Arc::clone(self).ask_forge(upstream.clone(), request)).await
    }

    async fn ask_forge(self: Arc<Self>, upstream: Upstream, request: ListingRequest) -> Listing {
        let ListingRequest { headers, body, digest, prefixes } = request;
        let started = Instant::now();
        let request = ForgeRequest::upload_pack(&upstream.url, headers, body);
        let reply = match self.mirrors.forges.fetch(request, LISTING_TIMEOUT).await {
            Ok(reply) if reply.signal() != Signal::Up => return Listing::Unavailable,
            Ok(reply) if reply.status.is_success() => reply,
            Err(failure) if failure.code != FailureCode::Busy => return Listing::Unavailable,
            _ => return Listing::Unshared,
        };
        let body = reply.body.clone();
        // GitLab reports an overload as an error of Git.
        let Ok(Some(remote)) = velo_runtime::spawn_blocking(move || parse_listing(&body)).await else {
            return Listing::Unavailable;
        };
        self.find_lagging(&upstream, Selection::of_refs(prefixes), remote).await;
        if upstream.source.settings.max_age_s > 0 {
            let mut kept = self.kept.lock();
            kept.put((upstream.name.clone(), digest), (started, reply.clone()));
            while kept.iter().map(|(_, (_, reply))| reply.body.len().max(16 << 10)).sum::<usize>()
                > MAX_KEPT_BYTES
            {
                kept.pop_lru();
            }
        }
        Listing::Current(reply)
    }

    /// Compares a listing with the local copy, and starts to fetch the difference.
    async fn find_lagging(
        self: &Arc<Self>,
        upstream: &Upstream,
        selection: Option<Selection>,
        mut remote: RemoteRefs,
    ) {
        let git = self.git(upstream);
        let selected = selection.clone();
        let compare = move || {
            let mut local =
                selected.as_ref().map_or_else(|| git.refs(None), |selection| git.selected_refs(selection))?;
            local.retain(|name, _| !name.starts_with("refs/velo/"));
            remote.refs.retain(|name, _| {
                selected.as_ref().is_none_or(|selection| selection.covers(name))
                    && !name.starts_with("refs/velo/")
            });
            let head = remote.head.filter(|head| *head != git.head()).map(|_| "HEAD".to_owned());
            Ok(RefChange::between(&local, &remote.refs)
                .into_iter()
                .map(|change| change.name)
                .chain(head)
                .collect())
        };
        // Without a copy, any request creates the mirror.
        let names: Vec<String> = blocking(compare).await.unwrap_or_else(|_| vec!["HEAD".to_owned()]);
        let mut all = self.lagging.lock();
        let now = Instant::now();
        let mut lagging = all.remove(&upstream.name).unwrap_or_default();
        lagging.retain(|name, _| selection.as_ref().is_some_and(|selection| !selection.covers(name)));
        lagging.extend(names.into_iter().map(|name| (name, now)));
        if !lagging.is_empty() {
            all.insert(upstream.name.clone(), lagging);
            let this = Arc::clone(self);
            let upstream = upstream.clone();
            velo_runtime::spawn(async move {
                this.catch_ups.run(upstream.name.clone(), Arc::clone(&this).catch_up(upstream)).await
            });
        }
    }

    fn lagging_refs(&self, name: &RepositoryName, prefix: &str) -> Vec<String> {
        let lagging = self.lagging.lock();
        lagging
            .get(name)
            .into_iter()
            .flat_map(BTreeMap::keys)
            .filter(|name| name.starts_with(prefix))
            .cloned()
            .collect()
    }

    async fn catch_up(self: Arc<Self>, upstream: Upstream) {
        let names = self.lagging_refs(&upstream.name, "");
        if !names.is_empty() {
            self.update(upstream, Selection::of_refs(names).map_or(Part::Poll, Part::Selected)).await;
        }
    }

    /// Returns whether the local copy has the part. The primary reports failures.
    async fn update(self: Arc<Self>, upstream: Upstream, part: Part) -> bool {
        let started = Instant::now();
        if self.mirrors.update(&upstream, part.clone()).await.is_err() {
            return false;
        }
        let is_updated = |name: &String| match &part {
            Part::Selected(selection) => selection.refs.contains(name) || selection.covers(name),
            _ => true,
        };
        self.lagging.lock().retain(|mirror, lagging| {
            if *mirror == upstream.name {
                lagging.retain(|name, found| *found > started || !is_updated(name));
            }
            !lagging.is_empty()
        });
        true
    }

    /// Starts an update, and waits for it briefly. Returns whether it has succeeded.
    async fn wait_for(self: &Arc<Self>, upstream: &Upstream, selection: Selection) -> bool {
        let key = (upstream.name.clone(), selection.clone());
        let since = {
            let mut waits = self.waits.lock();
            let since = waits.get(&key).copied().unwrap_or_else(Instant::now);
            waits.insert(key.clone(), since);
            since
        };
        let this = Arc::clone(self);
        let upstream = upstream.clone();
        let update = velo_runtime::spawn(async move {
            let is_updated = Arc::clone(&this).update(upstream, Part::Selected(selection)).await;
            this.waits.lock().remove(&key);
            is_updated
        });
        matches!(tokio::time::timeout_at((since + self.max_wait).into(), update).await, Ok(Ok(true)))
    }

    /// Tries to update refs that this node cannot list at the forge, because the primary may reach it.
    #[boxed]
    pub async fn ask_primary(self: &Arc<Self>, upstream: &Upstream, prefixes: Vec<String>) {
        let usual = || Selection {
            refs: ["HEAD", "refs/heads/", TAGS].map(str::to_owned).into(),
            objects: Vec::new(),
        };
        self.wait_for(upstream, Selection::of_refs(prefixes).unwrap_or_else(usual)).await;
    }

    /// Returns a hash of the local tags, unless the forge is known to have other ones.
    pub fn current_tags(&self, upstream: &Upstream) -> Option<[u8; 32]> {
        let tags = self.mirrors.registry.find(&upstream.name)?.state.lock().tags_digest;
        self.lagging_refs(&upstream.name, TAGS).is_empty().then_some(tags)
    }

    /// Returns whether the local copy has these objects, and the forge's tags if they are needed. It waits briefly for
    /// them, and the mirror continues to fetch them afterwards.
    #[boxed]
    pub async fn obtain(self: &Arc<Self>, upstream: &Upstream, wants: &[Oid], needs_tags: bool) -> bool {
        let git = self.git(upstream);
        let missing = async || missing_objects(&git, wants.to_vec()).await.unwrap_or_else(|_| wants.to_vec());
        let mut selection = Selection { refs: Vec::new(), objects: missing().await };
        if needs_tags {
            selection.refs = self.lagging_refs(&upstream.name, TAGS);
        }
        if selection == Selection::default() {
            return git.dir().is_dir();
        }
        if selection.refs.len() > Selection::MAX_ITEMS {
            selection.refs = vec![TAGS.to_owned()];
        }
        selection.objects.truncate(Selection::MAX_ITEMS);
        let has_tags = selection.refs.is_empty();
        (self.wait_for(upstream, selection).await || has_tags) && missing().await.is_empty()
    }
}
