//! Brings the local copy of a mirror up to date, through its primary.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use velo_api::FollowSettings;
use velo_core::cluster::Cluster;
use velo_git::{Git, LfsPointer, LfsStore, Position, RepositoryName};
use velo_object::{Failure, FailureCode, NodeId};
use velo_proto::messages::MAX_IDS;
use velo_proto::payloads::{RepositoryRequest, RepositoryResponse};

use super::access::Access;
use super::coalesce::Coalescer;
use super::fetcher::Fetcher;
use super::forge::run_git;
use super::listing::list_repositories;
use super::sources::{Source, Sources, Upstream};
use crate::client::Client;
use crate::error::RepositoryError;
use crate::heads::Heads;
use crate::primary::Primary;
use crate::registry::Registry;

/// Timeout of a fetch through another node, which may be the first clone of a large repository.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3600);
/// Interval between checks of whether a wait is still worthwhile.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of concurrent fetches for other nodes. They must not use up the node's limit for requests.
const MAX_PEER_FETCHES: usize = 32;

/// The mirrors of the cluster, as this node sees them.
pub struct Mirrors {
    /// The configured forges.
    pub sources: Sources,
    /// The callers that a forge has admitted.
    pub access: Arc<Access>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) heads: Arc<Heads>,
    registry: Arc<Registry>,
    client: Arc<Client>,
    fetcher: Arc<Fetcher>,
    refreshes: Coalescer<RepositoryName, Result<(), String>>,
    peer_permits: Semaphore,
}

impl Mirrors {
    pub(crate) fn new(cluster: Arc<Cluster>, client: Arc<Client>, primary: Arc<Primary>) -> Self {
        let heads = Arc::clone(&primary.heads);
        Self {
            sources: Sources::new(Arc::clone(&cluster), Arc::clone(&heads), Arc::clone(&client)),
            access: Arc::new(Access::new(&cluster, Arc::clone(&heads))),
            cluster,
            heads,
            registry: Arc::clone(&primary.registry),
            client,
            fetcher: Arc::new(Fetcher::new(primary)),
            refreshes: Coalescer::new(),
            peer_permits: Semaphore::new(MAX_PEER_FETCHES),
        }
    }

    /// Starts to follow a URL, or replaces its settings and credentials.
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
        let mut source = Source::new(settings)?;
        let existing = self.sources.get(name.base()).await.ok().flatten();
        // Without the credentials, the private repositories of an organisation would count as deleted.
        if let Some((existing, _)) = &existing
            && source.credentials.is_none()
            && [source.settings.url.clone(), format!("{}.git", source.settings.url)]
                .contains(&existing.settings.url)
        {
            source.credentials.clone_from(&existing.credentials);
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
        if let Some(upstream) = self.sources.upstream(name).await? {
            self.refresh(&upstream).await?;
        }
        Ok(source.settings)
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

    /// Like [`Self::refresh`], unless the last one is recent enough for the mirror's settings.
    pub async fn ensure_fresh(self: &Arc<Self>, upstream: &Upstream) -> Result<(), RepositoryError> {
        if !self.is_allowed(upstream) {
            return Err(RepositoryError::NotFound(upstream.name.clone()));
        }
        let max_age = Duration::from_secs(upstream.source.settings.max_age_s);
        let refreshed_at = self.registry.find(&upstream.name).and_then(|copy| copy.state.lock().refreshed_at);
        if refreshed_at.is_some_and(|at| at.elapsed() < max_age) {
            Ok(())
        } else {
            self.refresh(upstream).await
        }
    }

    /// Returns when the local copy has everything that the forge had at the time of the call.
    pub async fn refresh(self: &Arc<Self>, upstream: &Upstream) -> Result<(), RepositoryError> {
        let (this, name, upstream) = (Arc::clone(self), upstream.name.clone(), upstream.clone());
        let refresh = async move {
            let started = Instant::now();
            this.fetch(&upstream, None).await?;
            this.registry.get_or_insert(&upstream.name).state.lock().refreshed_at = Some(started);
            Ok(())
        };
        self.refreshes.run(name, refresh).await.map_err(RepositoryError::Forge)
    }

    /// Returns when the local copy has those of the files that the forge has.
    pub async fn fetch_lfs_files(
        &self,
        upstream: &Upstream,
        mut files: Vec<LfsPointer>,
    ) -> Result<(), RepositoryError> {
        let git = Git::new(self.registry.repository_path(&upstream.name));
        files.retain(|file| !LfsStore::new(&git).path(file.oid).exists());
        for batch in files.chunks(MAX_IDS) {
            self.fetch(upstream, Some(batch.to_vec())).await.map_err(RepositoryError::Forge)?;
        }
        Ok(())
    }

    async fn fetch(&self, upstream: &Upstream, lfs_files: Option<Vec<LfsPointer>>) -> Result<(), String> {
        let nodes = match self.heads.get(&upstream.name) {
            Ok(head) => vec![head.primary],
            Err(_) => self.sources.candidates(upstream.added_by, |zone| upstream.source.includes_zone(zone)),
        };
        let request = match &lfs_files {
            Some(files) => RepositoryRequest::FetchLfs(upstream.name.clone(), files.clone()),
            None => RepositoryRequest::Refresh(upstream.name.clone()),
        };
        let mut failure = "no node of the mirror's zones is reachable".to_owned();
        for node in nodes {
            if node == self.cluster.node {
                return self.fetcher.run(upstream, lfs_files).await.map(drop);
            }
            match self.request(node, &request).await {
                Ok(update) => return self.wait_for(upstream, node, update).await,
                Err(RequestError::Forge(reason)) => return Err(reason),
                Err(RequestError::Node(reason)) => failure = reason,
            }
        }
        Err(failure)
    }

    fn check_active(&self, node: NodeId) -> Result<(), String> {
        let is_active = self.cluster.roster().get(&node).is_some_and(|entry| self.cluster.is_active(entry));
        if is_active {
            Ok(())
        } else {
            Err(format!("{}, which fetches the mirror, is down", self.heads.describe_node(&node)))
        }
    }

    async fn request(&self, node: NodeId, request: &RepositoryRequest) -> Result<Position, RequestError> {
        let send = || Box::pin(self.client.request(node, request.clone(), FETCH_TIMEOUT));
        let mut pending = send();
        loop {
            self.check_active(node).map_err(RequestError::Node)?;
            let Ok(response) = timeout(CHECK_INTERVAL, &mut pending).await else { continue };
            match response.map_err(|failure| RequestError::Node(failure.message))? {
                RepositoryResponse::Fetched(result) => {
                    return result.map_err(|failure| RequestError::Forge(failure.message));
                }
                RepositoryResponse::Busy => sleep(CHECK_INTERVAL).await,
                _ => return Err(RequestError::Node("unexpected response".to_owned())),
            }
            pending = send();
        }
    }

    /// Waits until the local copy has an update, or its replication fails.
    async fn wait_for(&self, upstream: &Upstream, primary: NodeId, update: Position) -> Result<(), String> {
        let (started, mut has_caught_up) = (Instant::now(), false);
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
            let head = self.heads.get(&upstream.name).map_err(|error| error.to_string())?;
            let state = repository.state.lock();
            if state.problem.is_some()
                || state.other_zones_only
                || head.primary != primary
                || started.elapsed() > FETCH_TIMEOUT
            {
                return Err(state
                    .problem
                    .clone()
                    .unwrap_or_else(|| "the update did not reach this node".to_owned()));
            }
        }
        Ok(())
    }

    /// Fetches Git LFS files, or else the refs, for another node.
    pub(crate) async fn serve_peer(
        &self,
        from: NodeId,
        name: &RepositoryName,
        lfs_files: Option<Vec<LfsPointer>>,
    ) -> Result<RepositoryResponse, RepositoryError> {
        let Ok(_permit) = self.peer_permits.try_acquire() else { return Ok(RepositoryResponse::Busy) };
        if self.sources.upstream(name).await?.is_none() {
            self.heads.catch_up(from).await;
        }
        let upstream =
            self.sources.upstream(name).await?.ok_or_else(|| RepositoryError::NotFound(name.clone()))?;
        let fetched = self.fetcher.run(&upstream, lfs_files).await;
        Ok(RepositoryResponse::Fetched(fetched.map_err(|reason| Failure::new(FailureCode::Upstream, reason))))
    }
}

/// The reason why another node has not fetched a mirror.
enum RequestError {
    /// The node has failed, so the next one may succeed.
    Node(String),
    /// Its fetch from the forge has failed.
    Forge(String),
}

/// Checks the credentials, and returns the URL of the repository. The form with `.git` comes first, because
/// GitLab redirects the other one.
async fn find_repository(source: &Source) -> Result<String, RepositoryError> {
    let (scratch, given) = (tempfile::tempdir()?, &source.settings.url);
    let (git, with_suffix) = (Git::new(scratch.path()), format!("{}.git", given.trim_end_matches(".git")));
    match run_git(&git, source, &["ls-remote", &with_suffix, "HEAD"]).await {
        Err(_) if *given != with_suffix => {
            run_git(&git, source, &["ls-remote", given, "HEAD"]).await.map(|_| given.clone())
        }
        result => result.map(|_| with_suffix),
    }
}
