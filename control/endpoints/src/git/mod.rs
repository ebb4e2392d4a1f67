//! The Git endpoint (`repositories.listen`): the smart HTTP protocol, the Git LFS API, and webhooks.
//!
//! Reads are served from the local copy. For a mirror, the forge gets all writes, and all reads that the copy
//! cannot serve with current data.

mod body;
mod forward;
mod lfs;
mod packs;
mod process;
mod request;
mod webhook;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use velo_core::metrics::Metrics;
use velo_git::{FetchRequest, Git, ObjectStore, Oid};
use velo_repositories::mirror::{Upstream, Verdict};
use velo_repositories::{Repositories, RepositoryError};
use velo_serving::ApiError;

use self::forward::Forwarder;
use self::packs::PackCache;
use self::process::{Invocation, Processes};
use self::request::{GitRequest, Route, Service};

/// Maximum wait for a refresh while this node cannot reach the forge. The primary may still reach it.
const OFFLINE_REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

struct Endpoint {
    repositories: Arc<Repositories>,
    metrics: Arc<Metrics>,
    processes: Processes,
    packs: Arc<PackCache>,
    forwarder: Forwarder,
}

/// Returns the routes for all repositories. Shared packs are unnamed files in `cache_dir`.
pub fn router(repositories: Arc<Repositories>, metrics: Arc<Metrics>, cache_dir: PathBuf) -> Router {
    let packs = PackCache::start(cache_dir, repositories.settings.pack_cache.0, Arc::clone(&metrics));
    let forwarder = Forwarder::new(&metrics);
    let endpoint = Endpoint { repositories, metrics, processes: Processes::new(), packs, forwarder };
    Router::new().fallback(handle).with_state(Arc::new(endpoint))
}

async fn handle(State(endpoint): State<Arc<Endpoint>>, request: Request) -> Response {
    // Git shows only plain text to its user. Other programs get the JSON errors of the API.
    let agent = request.headers().get(header::USER_AGENT).and_then(|agent| agent.to_str().ok());
    let is_git = agent.is_some_and(|agent| agent.to_ascii_lowercase().contains("git"));
    endpoint.dispatch(request).await.unwrap_or_else(|error| {
        let mut response = if is_git {
            (error.status, format!("velo: {}\n", error.message)).into_response()
        } else {
            error.into_response()
        };
        if response.status() == StatusCode::UNAUTHORIZED {
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"Velo\""));
        }
        response
    })
}

/// Refuses a request that the repository's configuration forbids, as `git http-backend` does.
async fn check_enabled(git: &Git, is_write: bool) -> Result<(), ApiError> {
    let (git, key) = (git.clone(), if is_write { "http.receivepack" } else { "http.uploadpack" });
    if tokio::task::spawn_blocking(move || git.is_disabled(key)).await.unwrap_or(true) {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "denied",
            format!("`{key}` is false in this repository"),
        ));
    }
    Ok(())
}

async fn has_objects(git: &Git, oids: &[Oid]) -> bool {
    let (git, oids) = (git.clone(), oids.to_vec());
    let check =
        move || ObjectStore::new(&git).filter_existing(&oids).is_ok_and(|found| found.len() == oids.len());
    tokio::task::spawn_blocking(check).await.unwrap_or(false)
}

impl Endpoint {
    async fn dispatch(&self, request: Request) -> Result<Response, ApiError> {
        let (parts, body) = request.into_parts();
        let (mut request, repositories) = (GitRequest::parse(parts)?, &self.repositories);
        if request.route == Route::Webhook {
            return webhook::handle(repositories, &request, body).await;
        }
        if let Some(upstream) = repositories.mirrors.sources.upstream(&request.name).await? {
            request.name = upstream.name.clone();
            return self.serve_mirror(upstream, request, body).await;
        }
        request.check_token(&repositories.settings, request.route.is_write())?;
        let git = Git::new(repositories.repository_path(&request.name));
        // Without hooks, a repository that was removed would accept pushes that no log records.
        if !git.dir().is_dir() || request.route.is_write() && repositories.head(&request.name).is_none() {
            return Err(RepositoryError::NoLocalCopy(request.name).into());
        }
        check_enabled(&git, request.route.is_write()).await?;
        match request.route {
            Route::Advertise(service) => {
                self.processes.respond(Invocation::advertise(&git, service, &request)).await
            }
            Route::Rpc(Service::Receive) => {
                // JGit compresses small pushes.
                let body = match request.header("content-encoding") {
                    "" | "identity" => body,
                    _ => Body::from(request.read_decoded(body).await?),
                };
                self.processes.respond(Invocation::rpc(&git, Service::Receive, &request, body)).await
            }
            Route::Rpc(Service::Upload) => {
                let (fetch, body) = request.read_fetch(body).await?;
                self.upload_pack(&git, &request, &fetch, body).await
            }
            Route::LfsBatch => {
                let batch = lfs::Batch::read(&mut request, body).await?;
                request.check_token(&repositories.settings, batch.is_upload)?;
                batch.respond(repositories, &git, &request).await
            }
            Route::LfsDownload(oid) => lfs::download(&git, oid, &request),
            Route::LfsUpload(oid) => {
                lfs::upload(git, oid, body).await?;
                repositories.forward_lfs_file(&request.name, oid).await?;
                Ok(StatusCode::OK.into_response())
            }
            Route::LfsOther | Route::Webhook => Err(ApiError::not_found("Git LFS locks are not supported")),
        }
    }

    async fn serve_mirror(
        &self,
        upstream: Upstream,
        mut request: GitRequest,
        body: Body,
    ) -> Result<Response, ApiError> {
        let mirrors = &self.repositories.mirrors;
        if request.route.is_write()
            || request.route == Route::LfsOther
            || !mirrors.is_served_here(&upstream)
            || !mirrors.is_allowed(&upstream)
        {
            return self.forwarder.send(&upstream, &request, body).await;
        }
        let authorization = request.parts.headers.get(header::AUTHORIZATION).cloned();
        let (is_anonymous, is_first) =
            (authorization.is_none(), matches!(request.route, Route::Advertise(_)));
        match mirrors.access.check(&upstream, authorization, is_first).await {
            Verdict::Admitted => {}
            Verdict::Remembered => {
                request.is_offline = true;
                self.metrics.git_stale_responses.inc();
            }
            Verdict::Refused(status) => {
                return Err(ApiError::new(status, "denied", "the forge refuses access"));
            }
            Verdict::Unknown => {
                // Git sends credentials only after a 401, and erases them after a second one.
                let status =
                    if is_anonymous { StatusCode::UNAUTHORIZED } else { StatusCode::SERVICE_UNAVAILABLE };
                let reason = "the forge is unreachable, and has not admitted this caller on this node before";
                return Err(ApiError::new(status, "denied", reason));
            }
        }
        let git = Git::new(self.repositories.repository_path(&upstream.name));
        let body = match request.route {
            Route::Advertise(service) => {
                // Version 2 lists the refs in a separate request.
                if request.is_version_2() && git.dir().is_dir() || self.refresh(&upstream, &request).await {
                    return self.processes.respond(Invocation::advertise(&git, service, &request)).await;
                }
                body
            }
            Route::Rpc(_) => {
                let (fetch, body) = request.read_fetch(body).await?;
                let is_local = if fetch.lists_refs {
                    self.refresh(&upstream, &request).await
                } else {
                    // CI fetches commits by id, without listing the refs first.
                    self.packs.contains(&self.pack_key(&request, &fetch))
                        || has_objects(&git, &fetch.wants).await
                        || mirrors.refresh(&upstream).await.is_ok()
                            && (!request.is_offline || self.is_still_admitted(&upstream, &request).await)
                            && has_objects(&git, &fetch.wants).await
                };
                if is_local {
                    return self.upload_pack(&git, &request, &fetch, body).await;
                }
                body
            }
            Route::LfsBatch => {
                let batch = lfs::Batch::read(&mut request, body).await?;
                if !batch.is_upload && git.dir().is_dir() {
                    return Ok(batch.fetch_and_respond(
                        git,
                        request,
                        upstream,
                        Arc::clone(mirrors),
                        self.forwarder.clone(),
                    ));
                }
                batch.body.into()
            }
            Route::LfsDownload(oid) => match lfs::download(&git, oid, &request) {
                Err(_) => body,
                response => return response,
            },
            Route::LfsUpload(_) | Route::LfsOther | Route::Webhook => body,
        };
        self.forwarder.send(&upstream, &request, body).await
    }

    /// Returns whether the local refs may be served: they are current, or the forge is down.
    async fn refresh(&self, upstream: &Upstream, request: &GitRequest) -> bool {
        let refresh = self.repositories.mirrors.ensure_fresh(upstream);
        if !request.is_offline {
            return refresh.await.is_ok();
        }
        let _ = tokio::time::timeout(OFFLINE_REFRESH_TIMEOUT, refresh).await;
        self.repositories.repository_path(&upstream.name).is_dir()
            && self.is_still_admitted(upstream, request).await
    }

    /// Repeats the access check after a refresh, which may have fetched commits that a grant does not cover.
    async fn is_still_admitted(&self, upstream: &Upstream, request: &GitRequest) -> bool {
        let authorization = request.parts.headers.get(header::AUTHORIZATION).cloned();
        let verdict = self.repositories.mirrors.access.check(upstream, authorization, false).await;
        matches!(verdict, Verdict::Admitted | Verdict::Remembered)
    }

    /// The key includes the head, because tags and `deepen-not` make a pack depend on the refs.
    fn pack_key(&self, request: &GitRequest, fetch: &FetchRequest) -> packs::Key {
        packs::Key {
            repository: request.name.clone(),
            head: self.repositories.head(&request.name),
            is_version_2: request.is_version_2(),
            is_offline: request.is_offline,
            request: fetch.digest,
        }
    }

    async fn upload_pack(
        &self,
        git: &Git,
        request: &GitRequest,
        fetch: &FetchRequest,
        body: Body,
    ) -> Result<Response, ApiError> {
        let invocation = Invocation::rpc(git, Service::Upload, request, body);
        if fetch.wants.is_empty() {
            return self.processes.respond(invocation).await;
        }
        self.packs.respond(self.pack_key(request, fetch), git, &self.processes, invocation).await
    }
}
