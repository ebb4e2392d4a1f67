//! Brings the local copy of a mirror up to date, through its primary.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use velo_api::FollowSettings;
use velo_core::cluster::Cluster;
use velo_git::{Git, LfsPointer, LfsStore, Position, RepositoryName, Selection};
use velo_object::{Failure, FailureCode, NodeId};
use velo_peers::messages::MAX_IDS;
use velo_peers::payloads::{RepositoryRequest, RepositoryResponse};
use velo_runtime::bounded::BoundedCache;
use velo_runtime::boxed;
use velo_upstream::access::RecordStore;

use super::access::Access;
use super::budget::Budget;
use super::coalesce::Coalescer;
use super::downloads::missing_objects;
use super::fetcher::{Fetcher, Part};
use super::forge::run_git;
use super::http::Forges;
use super::listing::list_repositories;
use super::remote_refs::Lister;
use super::sources::{Source, Sources, Upstream};
use crate::client::Client;
use crate::error::RepositoryError;
use crate::heads::Heads;
use crate::registry::Registry;
use crate::takeover::{TakeoverMode, Takeovers};

/// Timeout of a fetch through another node, which may be the first clone of a large repository.
const FETCH_TIMEOUT: Duration = Duration::from_hours(1);
/// Interval between checks of whether a wait is still worthwhile.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of concurrent fetches for other nodes. They must not use up the node's limit for requests.
const MAX_PEER_FETCHES: usize = 32;
/// Minimum interval between two attempts of this node to replace a primary that cannot reach the forge.
const TAKEOVER_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of nodes that such a primary asks to replace it.
const MAX_SUCCESSORS: usize = 3;

/// The work that the primary of a mirror is asked for.
#[derive(Clone)]
enum Task {
    Refs(Part),
    Lfs(Vec<LfsPointer>),
}

/// The mirrors of the cluster, as this node sees them.
pub struct Mirrors {
    /// The configured forges.
    pub sources: Sources,
    /// The callers that a forge has admitted.
    pub access: Arc<Access>,
    /// The client for requests with the credentials of callers.
    pub forges: Arc<Forges>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) heads: Arc<Heads>,
    pub(super) registry: Arc<Registry>,
    pub(super) budget: Arc<Budget>,
    /// The reason why the last listing of each organisation has failed.
    pub(super) listing_problems: Mutex<BTreeMap<RepositoryName, String>>,
    client: Arc<Client>,
    fetcher: Arc<Fetcher>,
    takeovers: Arc<Takeovers>,
    takeover_attempts: Mutex<BoundedCache<RepositoryName, Instant, 4096>>,
    updates: Coalescer<(RepositoryName, Part), Result<(), Failure>>,
    peer_permits: Semaphore,
}

impl Mirrors {
    pub(crate) fn new(
        settings: &velo_config::Repositories,
        cluster: Arc<Cluster>,
        records: Arc<RecordStore>,
        takeovers: Arc<Takeovers>,
    ) -> Self {
        let Takeovers { heads, client, primary, registry, .. } = &*takeovers;
        let forges = Arc::new(Forges::new());
        let budget = Budget::new(
            settings.on_demand_cache.0,
            Arc::clone(&cluster),
            Arc::clone(client),
            Arc::clone(primary),
        );
        let budget = Arc::new(budget);
        Self {
            sources: Sources::new(Arc::clone(&cluster), Arc::clone(heads), Arc::clone(client)),
            access: Arc::new(Access::new(&cluster, Arc::clone(heads), records, Arc::clone(&forges))),
            fetcher: Arc::new(Fetcher::new(
                Arc::clone(primary),
                Lister::new(Arc::clone(&forges)),
                Arc::clone(&budget),
            )),
            forges,
            cluster,
            heads: Arc::clone(heads),
            registry: Arc::clone(registry),
            budget,
            listing_problems: Mutex::default(),
            client: Arc::clone(client),
            takeovers,
            takeover_attempts: Mutex::default(),
            updates: Coalescer::new(),
            peer_permits: Semaphore::new(MAX_PEER_FETCHES),
        }
    }

    /// Returns the problems that belong to no single mirror, each with its remedy.
    pub(crate) fn problems(&self) -> Vec<String> {
        let listings = self.listing_problems.lock();
        let listings = listings
            .iter()
            .map(|(name, problem)| format!("the repositories of `{name}` cannot be listed: {problem}"));
        listings.chain(self.budget.problem().map(str::to_owned)).chain(self.fetcher.problem()).collect()
    }

    /// Starts to follow a URL, or replaces its settings and credentials.
    #[boxed]
    pub async fn follow(
        self: &Arc<Self>,
        name: &RepositoryName,
        settings: FollowSettings,
    ) -> Result<FollowSettings, RepositoryError> {
        if let Ok(head) = self.heads.get(name) {
            return Err(RepositoryError::AlreadyExists {
                name: name.clone(),
                primary: self.heads.describe_node(&head.primary),
            });
        }
        let mut source = Source::new(settings, self.cluster.node)?;
        let existing = self.sources.get(name.base()).await.ok().flatten();
        // Without the credentials, the private repositories of an organisation would count as deleted.
        if let Some((existing, _)) = &existing
            && source.credentials.is_none()
            && [source.settings.url.clone(), format!("{}.git", source.settings.url)]
                .contains(&existing.settings.url)
        {
            source.credentials.clone_from(&existing.credentials);
            source.token_file.clone_from(&existing.token_file);
        }
        if let Some(kind) = source.settings.organisation {
            list_repositories(kind, &source, false).await?;
        } else if !source.settings.on_demand {
            source.settings.url = find_repository(&source).await?;
        }
        if let Some((existing, _)) = existing
            && existing.settings.url != source.settings.url
        {
            let url = &existing.settings.url;
            return Err(RepositoryError::Refused(format!(
                "`{name}` follows {url}: choose another name, or remove it first"
            )));
        }
        self.sources.set(name, Some(&source)).await?;
        self.sources.distribute().await;
        if let Some(upstream) = self.sources.upstream(name).await? {
            self.refresh(&upstream).await?;
        }
        Ok(FollowSettings { token_file: source.token_file.map(|file| file.path), ..source.settings })
    }

    /// Returns whether this node has a copy of a mirror, or gets one by a refresh.
    pub fn is_served_here(&self, upstream: &Upstream) -> bool {
        upstream.source.includes_zone(&self.cluster.profile.zone)
            || self.registry.repository_path(&upstream.name).is_dir()
    }

    /// Returns whether a mirror exists, or a client may create it.
    pub fn is_allowed(&self, upstream: &Upstream) -> bool {
        let settings = &upstream.source.settings;
        settings.on_demand || settings.organisation.is_none() || self.heads.get(&upstream.name).is_ok()
    }

    /// Protects an on-demand mirror from removal.
    pub fn note_use(&self, upstream: &Upstream) {
        if upstream.source.is_cache() {
            self.budget.report_use(&upstream.name, || self.sources.creators(upstream).first().copied());
        }
    }

    /// Updates one revision of a mirror, or all its refs, unless the mirror is recent enough for its settings.
    #[boxed]
    pub async fn ensure_fresh(
        self: &Arc<Self>,
        upstream: &Upstream,
        revision: Option<&str>,
    ) -> Result<(), RepositoryError> {
        if !self.is_allowed(upstream) {
            return Err(RepositoryError::NotFound(upstream.name.clone()));
        }
        self.note_use(upstream);
        let repository =
            self.registry.find(&upstream.name).filter(|_| self.heads.get(&upstream.name).is_ok());
        let Some(repository) = repository else { return self.refresh(upstream).await };
        let max_age = Duration::from_secs(upstream.source.settings.max_age_s);
        let is_recent = |at: Instant| at.elapsed() < max_age;
        let is_fresh = {
            let state = repository.state.lock();
            state.refreshed_at.is_some_and(is_recent) && state.refreshed_at > state.pushed_at
        };
        let part = match (revision.map(str::parse), revision.and_then(select_revision)) {
            (Some(Ok(oid)), _) => match missing_objects(&repository.git, vec![oid]).await {
                Ok(missing) if missing.is_empty() => return Ok(()),
                _ => Part::Selected(Selection { refs: Vec::new(), objects: vec![oid] }),
            },
            _ if is_fresh => return Ok(()),
            // Only an update of all refs renews the age of a mirror.
            (_, Some(selection)) if max_age.is_zero() => Part::Selected(selection),
            _ => Part::All,
        };
        self.update(upstream, part).await.map_err(|failure| RepositoryError::Forge(failure.message))
    }

    /// Returns when the local copy has everything that the forge had at the time of the call.
    #[boxed]
    pub async fn refresh(self: &Arc<Self>, upstream: &Upstream) -> Result<(), RepositoryError> {
        self.update(upstream, Part::All).await.map_err(|failure| RepositoryError::Forge(failure.message))
    }

    /// Like [`Self::refresh`], for a part.
    pub(super) async fn update(self: &Arc<Self>, upstream: &Upstream, part: Part) -> Result<(), Failure> {
        let this = Arc::clone(self);
        let key = (upstream.name.clone(), part.clone());
        let upstream = upstream.clone();
        let update = async move {
            let started = Instant::now();
            let is_whole = !matches!(part, Part::Selected(_));
            this.run(&upstream, Task::Refs(part)).await?;
            if is_whole {
                this.registry.get_or_insert(&upstream.name).state.lock().refreshed_at = Some(started);
            }
            Ok(())
        };
        self.updates.run(key, update).await
    }

    /// Updates a mirror of which this node is the primary. Without a route to the forge, it asks one node in each of
    /// some other zones to replace it. The fetcher reports failures.
    pub(super) async fn poll(self: &Arc<Self>, upstream: &Upstream) {
        if !self.update(upstream, Part::Poll).await.is_err_and(|failure| failure.code == FailureCode::NoRoute)
        {
            return;
        }
        let mut nodes = self.sources.creators(upstream);
        let mut zones = HashSet::from([self.cluster.profile.zone.clone()]);
        {
            let roster = self.cluster.roster();
            nodes.retain(|node| {
                roster.get(node).is_some_and(|entry| zones.insert(entry.member.record.zone.clone()))
            });
        }
        for node in nodes.into_iter().take(MAX_SUCCESSORS) {
            if self.request(node, &RepositoryRequest::Refresh(upstream.name.clone())).await.is_ok() {
                break;
            }
        }
    }

    /// Returns when the local copy has those of the files that the forge has.
    #[boxed]
    pub async fn fetch_lfs_files(
        &self,
        upstream: &Upstream,
        mut files: Vec<LfsPointer>,
    ) -> Result<(), RepositoryError> {
        let git = Git::new(self.registry.repository_path(&upstream.name));
        files.retain(|file| !LfsStore::new(&git).path(file.oid).exists());
        for batch in files.chunks(MAX_IDS) {
            let fetched = self.run(upstream, Task::Lfs(batch.to_vec())).await;
            fetched.map_err(|failure| RepositoryError::Forge(failure.message))?;
        }
        Ok(())
    }

    async fn run_here(&self, upstream: &Upstream, task: Task) -> Result<Position, Failure> {
        match task {
            Task::Refs(part) => self.fetcher.fetch(upstream, part).await,
            Task::Lfs(files) => self.fetcher.fetch_lfs(upstream, files).await,
        }
    }

    async fn run_on(&self, node: NodeId, upstream: &Upstream, task: &Task) -> Result<Position, RequestError> {
        let name = upstream.name.clone();
        let request = match task.clone() {
            Task::Refs(Part::Selected(selection)) => RepositoryRequest::FetchSelection(name, selection),
            Task::Refs(_) => RepositoryRequest::Refresh(name),
            Task::Lfs(files) => RepositoryRequest::FetchLfs(name, files),
        };
        self.request(node, &request).await
    }

    async fn run(&self, upstream: &Upstream, task: Task) -> Result<(), Failure> {
        let nodes = match self.heads.get(&upstream.name) {
            Ok(head) => vec![head.primary],
            Err(_) => self.sources.creators(upstream),
        };
        let mut last_failure = Failure::unavailable("no node of the mirror's zones is reachable");
        for &node in &nodes {
            if node == self.cluster.node {
                return self.run_here(upstream, task).await.map(drop);
            }
            match self.run_on(node, upstream, &task).await {
                Ok(update) => return self.wait_for(upstream, node, update).await,
                Err(RequestError::Node(failure)) => last_failure = failure,
                Err(RequestError::Forge(failure)) => {
                    let is_replaced = match self.heads.get(&upstream.name) {
                        Ok(_) => {
                            matches!(failure.code, FailureCode::NoRoute | FailureCode::Unavailable)
                                && self.take_over(upstream).await
                        }
                        Err(_) => failure.code == FailureCode::NoRoute && nodes.contains(&self.cluster.node),
                    };
                    return if is_replaced {
                        self.run_here(upstream, task).await.map(drop)
                    } else {
                        Err(failure)
                    };
                }
            }
        }
        Err(last_failure)
    }

    /// Replaces a primary that cannot reach the forge, if this node can. Returns whether this node is the primary.
    async fn take_over(&self, upstream: &Upstream) -> bool {
        let name = &upstream.name;
        let is_due = {
            let mut attempts = self.takeover_attempts.lock();
            let is_due = attempts.get(name).is_none_or(|at| at.elapsed() >= TAKEOVER_INTERVAL);
            is_due.then(|| attempts.insert(name.clone(), Instant::now())).is_some()
        };
        if is_due
            && self.fetcher.reaches_forge(upstream).await
            && let Err(error) = self.takeovers.promote_repository(name, TakeoverMode::Handover).await
        {
            tracing::warn!(repository = name.base(), %error, "cannot replace a primary that does not reach its forge");
        }
        self.heads.head_as_primary(name).is_ok()
    }

    fn check_active(&self, node: NodeId) -> Result<(), Failure> {
        if self.heads.is_up(node) {
            Ok(())
        } else {
            Err(Failure::unavailable(format!(
                "{}, which fetches the mirror, is down",
                self.heads.describe_node(&node)
            )))
        }
    }

    async fn request(&self, node: NodeId, request: &RepositoryRequest) -> Result<Position, RequestError> {
        let send = || Box::pin(self.client.request(node, request.clone(), FETCH_TIMEOUT));
        let mut pending = send();
        loop {
            self.check_active(node).map_err(RequestError::Node)?;
            let Ok(response) = timeout(CHECK_INTERVAL, &mut pending).await else { continue };
            match response.map_err(RequestError::Node)? {
                RepositoryResponse::Fetched(result) => return result.map_err(RequestError::Forge),
                RepositoryResponse::Busy => sleep(CHECK_INTERVAL).await,
                _ => return Err(RequestError::Node(Failure::unavailable("unexpected response"))),
            }
            pending = send();
        }
    }

    /// Waits until the local copy has an update, or its replication fails.
    async fn wait_for(&self, upstream: &Upstream, primary: NodeId, update: Position) -> Result<(), Failure> {
        let started = Instant::now();
        let mut has_caught_up = false;
        while self.is_served_here(upstream) {
            let repository = self.registry.get_or_insert(&upstream.name);
            let mut recent = repository.recent.subscribe();
            if timeout(CHECK_INTERVAL, recent.wait_for(|recent| recent.contains(update))).await.is_ok() {
                break;
            }
            self.check_active(primary)?;
            if !std::mem::replace(&mut has_caught_up, true) {
                if !self.heads.get(&upstream.name).is_ok_and(|head| head.id == update.id) {
                    self.heads.catch_up(primary).await;
                }
                continue;
            }
            let head = self.heads.get(&upstream.name)?;
            let state = repository.state.lock();
            if state.problem.is_some()
                || state.other_zones_only
                || head.primary != primary
                || started.elapsed() > FETCH_TIMEOUT
            {
                return Err(Failure::unavailable(
                    state.problem.as_deref().unwrap_or("the update did not reach this node"),
                ));
            }
        }
        Ok(())
    }

    /// Handles another node's request about mirrors.
    pub(crate) async fn serve_peer(
        &self,
        from: NodeId,
        request: RepositoryRequest,
    ) -> Result<RepositoryResponse, RepositoryError> {
        let (name, task) = match request {
            RepositoryRequest::Refresh(name) => (name, Task::Refs(Part::All)),
            RepositoryRequest::FetchSelection(name, selection) => {
                (name, Task::Refs(Part::Selected(selection)))
            }
            RepositoryRequest::FetchLfs(name, files) => (name, Task::Lfs(files)),
            RepositoryRequest::Source(id) => return self.sources.read(id).map(RepositoryResponse::Source),
            RepositoryRequest::Used(name) => {
                self.budget.record_use(&name);
                return Ok(RepositoryResponse::Done);
            }
            RepositoryRequest::LoadSources => {
                self.heads.catch_up(from).await;
                self.sources.list().await;
                return Ok(RepositoryResponse::Done);
            }
            _ => return Err(RepositoryError::Refused("the request is not about a mirror".to_owned())),
        };
        let Ok(_permit) = self.peer_permits.try_acquire() else { return Ok(RepositoryResponse::Busy) };
        if self.sources.upstream(&name).await?.is_none() {
            self.heads.catch_up(from).await;
        }
        let upstream =
            self.sources.upstream(&name).await?.ok_or_else(|| RepositoryError::NotFound(name.clone()))?;
        // A primary sends this request only if it cannot reach the forge.
        if self.heads.get(&name).is_ok_and(|head| head.primary == from) && !self.take_over(&upstream).await {
            return Err(self.heads.not_primary(&name, from));
        }
        Ok(RepositoryResponse::Fetched(self.run_here(&upstream, task).await))
    }
}

/// Selects the refs that a revision can mean. Returns `None` if it may be an abbreviated id or an expression.
fn select_revision(revision: &str) -> Option<Selection> {
    let names = ["", "refs/", "refs/tags/", "refs/heads/"].map(|prefix| format!("{prefix}{revision}"));
    let may_be_id = revision.bytes().all(|byte| byte.is_ascii_hexdigit());
    Selection::of_refs(names).filter(|selection| !may_be_id && !selection.refs.is_empty())
}

/// The reason why another node has not fetched a mirror.
enum RequestError {
    /// The node has failed, so the next one may succeed.
    Node(Failure),
    /// Its fetch from the forge has failed.
    Forge(Failure),
}

/// Checks the credentials, and returns the URL of the repository. The form with `.git` comes first, because
/// GitLab redirects the other one.
async fn find_repository(source: &Source) -> Result<String, RepositoryError> {
    let scratch = tempfile::tempdir()?;
    let given = &source.settings.url;
    let git = Git::new(scratch.path());
    let with_suffix = format!("{}.git", given.trim_end_matches(".git"));
    match run_git(&git, source, &["ls-remote", &with_suffix, "HEAD"], "").await {
        Err(_) if *given != with_suffix => {
            run_git(&git, source, &["ls-remote", given, "HEAD"], "").await.map(|_| given.clone())
        }
        result => result.map(|_| with_suffix),
    }
}
