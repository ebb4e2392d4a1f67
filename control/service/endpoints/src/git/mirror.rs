//! The requests for repositories on a forge. The mirror serves a read if it has the data in time, or if the forge is
//! down. The forge gets all other requests.

use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::StreamExt as _;
use velo_git::{FetchRequest, Git, common_capabilities};
use velo_http_server::ApiError;
use velo_origin_client::health::Health;
use velo_repositories::mirror::{Caller, Listing, ListingRequest, Upstream, Verdict};

use super::endpoint::Endpoint;
use super::forward::{SECRET_HEADER, SOURCE_HEADER, relay, select};
use super::lfs;
use super::packs::Key;
use super::process::Invocation;
use super::request::{GitRequest, Route, Service, Target, matches_secret};

/// One request for a mirror.
struct Exchange<'a> {
    endpoint: &'a Endpoint,
    upstream: Upstream,
    request: GitRequest,
    caller: Caller,
}

/// Serves a request for a repository that a source covers.
pub(super) async fn serve(
    endpoint: &Endpoint,
    upstream: Upstream,
    request: GitRequest,
    body: Body,
) -> Result<Response, ApiError> {
    let settings = &endpoint.repositories.settings;
    let name = upstream.name.base().to_ascii_lowercase();
    let is_listed = |entry: &String| {
        let entry = entry.to_ascii_lowercase();
        entry == name || entry.ends_with('/') && name.starts_with(&entry)
    };
    let has_outage_secret = matches_secret(request.header(SECRET_HEADER).as_bytes(), &settings.outage_secret)
        && settings.outage_repositories.iter().any(is_listed);
    let caller = Caller {
        authorization: request.parts.headers.get(header::AUTHORIZATION).cloned(),
        has_outage_secret,
    };
    let mut response = Box::pin(Exchange { endpoint, upstream, request, caller }.serve(body)).await?;
    response.headers_mut().entry(SOURCE_HEADER).or_insert(HeaderValue::from_static("mirror"));
    Ok(response)
}

/// Serves a request for a repository that is neither in Velo nor below a source, if its forge is known.
pub(super) async fn serve_unknown(
    endpoint: &Endpoint,
    target: &Target,
    body: &mut Body,
) -> Option<Result<Response, ApiError>> {
    if !target.may_pass_on(&endpoint.repositories.settings) {
        return None;
    }
    let url = endpoint.repositories.mirrors.sources.locate(&target.path).await?;
    Some(endpoint.forwarder.send(&url, &target.resource, &target.parts, std::mem::take(body)).await)
}

impl Exchange<'_> {
    fn git(&self) -> Git {
        Git::new(self.endpoint.repositories.repository_path(&self.upstream.name))
    }

    async fn pass(&self, body: Body) -> Result<Response, ApiError> {
        self.endpoint
            .forwarder
            .send(&self.upstream.url, &self.request.resource, &self.request.parts, body)
            .await
    }

    /// Passes on a request for which the forge checks the caller itself.
    async fn pass_unchecked(mut self, body: Body) -> Result<Response, ApiError> {
        let clients = Arc::clone(&self.endpoint.clients);
        let name = self.upstream.name.clone();
        if let Some(exact) = self.upstream.exact.take() {
            self.upstream = *exact;
        }
        let response = self.pass(body).await?;
        if self.request.route != Route::Rpc(Service::Receive) {
            return Ok(response);
        }
        // The forge changes its refs at some time before the last part of its response.
        Ok(response.map(|body| {
            Body::from_stream(body.into_data_stream().inspect(move |_| clients.note_push(&name)))
        }))
    }

    async fn check_access(&mut self) -> Verdict {
        let access = &self.endpoint.repositories.mirrors.access;
        let is_first = matches!(self.request.route, Route::Advertise(_));
        let verdict = access.check(&self.upstream, &self.caller, is_first).await;
        let is_missing = matches!(&verdict, Verdict::Refused(reply) if reply.status == StatusCode::NOT_FOUND);
        let Some(exact) = self.upstream.exact.take().filter(|_| is_missing) else { return verdict };
        self.upstream = *exact;
        access.check(&self.upstream, &self.caller, is_first).await
    }

    /// Repeats the access check after an update, which may have fetched commits that a grant does not cover.
    async fn is_still_admitted(&self) -> bool {
        let access = &self.endpoint.repositories.mirrors.access;
        !self.request.is_offline || access.check(&self.upstream, &self.caller, false).await.may_read()
    }

    fn go_offline(&mut self) {
        if !std::mem::replace(&mut self.request.is_offline, true) {
            self.endpoint.metrics.git_stale_responses.inc();
        }
    }

    async fn serve(mut self, body: Body) -> Result<Response, ApiError> {
        let mirrors = &self.endpoint.repositories.mirrors;
        let route = self.request.route;
        if route.is_write()
            || route == Route::LfsOther
            || !mirrors.is_served_here(&self.upstream)
            || !mirrors.is_allowed(&self.upstream)
        {
            return self.pass_unchecked(body).await;
        }
        let denied = |status, reason| {
            Err(ApiError::new(status, "denied", format!("the forge is unreachable, and {reason}")))
        };
        match self.check_access().await {
            Verdict::Admitted(Some(advertisement))
                if matches!(route, Route::Advertise(_)) && self.request.is_version_2() =>
            {
                let headers = [
                    (header::CONTENT_TYPE, "application/x-git-upload-pack-advertisement"),
                    (header::CACHE_CONTROL, "no-store"),
                ];
                // A forge without version 2 has listed its refs instead.
                return Ok((headers, common_capabilities(&advertisement).map_or(advertisement, Bytes::from))
                    .into_response());
            }
            Verdict::Admitted(_) => {}
            Verdict::Remembered => self.go_offline(),
            Verdict::Refused(reply) => return Ok(relay(reply)),
            Verdict::RefusedBefore(status) => return denied(status, "has refused this caller before"),
            Verdict::Foreign => return self.pass(body).await,
            // Git sends credentials only after a 401, and erases them after a second one.
            Verdict::Unknown(_) if self.caller.authorization.is_none() => {
                return denied(StatusCode::UNAUTHORIZED, "the repository is not known to be public");
            }
            Verdict::Unknown(Some(reply)) => return Ok(relay(reply)),
            // The forge may only be very slow.
            Verdict::Unknown(None) => {
                let unknown =
                    |_| denied(StatusCode::SERVICE_UNAVAILABLE, "has not admitted this caller before");
                return self.pass(body).await.or_else(unknown);
            }
        }
        mirrors.note_use(&self.upstream);
        let body = match route {
            // Version 2 lists the refs in a separate request.
            Route::Advertise(service) if self.request.is_version_2() && self.git().dir().is_dir() => {
                return self
                    .endpoint
                    .processes
                    .respond(Invocation::advertise(&self.git(), service, &self.request))
                    .await;
            }
            Route::Advertise(_) => {
                let digest = blake3::hash(self.request.header("git-protocol").as_bytes()).into();
                return self.list(FetchRequest { digest, ..FetchRequest::default() }, None).await;
            }
            Route::Rpc(_) => {
                let (fetch, body) = self.request.read_fetch(body).await?;
                return if fetch.lists_refs {
                    self.list(fetch, Some(body)).await
                } else {
                    self.fetch(fetch, body).await
                };
            }
            Route::LfsBatch => {
                let batch = lfs::Batch::read(&mut self.request, body).await?;
                let git = self.git();
                if !batch.is_upload && git.dir().is_dir() {
                    let forwarder = self.endpoint.forwarder.clone();
                    return Ok(batch.fetch_and_respond(
                        git,
                        self.request,
                        self.upstream,
                        Arc::clone(mirrors),
                        forwarder,
                    ));
                }
                batch.body.into()
            }
            Route::LfsDownload(oid) => match lfs::download(&self.git(), oid, &self.request) {
                Err(_) => body,
                response => return response,
            },
            Route::LfsUpload(_) | Route::LfsOther | Route::Webhook => body,
        };
        self.pass(body).await
    }

    /// Lists refs: those of the forge, or while it is down those of the copy.
    async fn list(mut self, fetch: FetchRequest, body: Option<Bytes>) -> Result<Response, ApiError> {
        let clients = &self.endpoint.clients;
        let FetchRequest { digest, prefixes, .. } = fetch;
        if !self.request.is_offline {
            let headers = select(&self.request.parts.headers);
            let request = ListingRequest { headers, body: body.clone(), digest, prefixes: prefixes.clone() };
            match clients.list(&self.upstream, request).await {
                Listing::Current(reply) => return Ok(relay(reply)),
                Listing::Unavailable => self.go_offline(),
                Listing::Unshared => return self.pass(body.unwrap_or_default().into()).await,
            }
        }
        clients.ask_primary(&self.upstream, prefixes).await;
        let git = self.git();
        if !git.dir().is_dir() || !self.is_still_admitted().await {
            return self.pass(body.unwrap_or_default().into()).await;
        }
        let invocation = match body {
            Some(body) => Invocation::rpc(&git, Service::Upload, &self.request, body.into()),
            None => Invocation::advertise(&git, Service::Upload, &self.request),
        };
        self.endpoint.processes.respond(invocation).await
    }

    /// Returns the key of a fetch, unless it depends on tags that the copy lacks. Other refs change the pack only if
    /// the request names them.
    fn pack_key(&self, fetch: &FetchRequest) -> Option<Key> {
        let tags = self.endpoint.clients.current_tags(&self.upstream);
        let refs = match fetch {
            FetchRequest { excludes_refs: true, .. } => {
                *self.endpoint.repositories.head(&self.upstream.name)?.as_bytes()
            }
            FetchRequest { includes_tags: true, .. } => tags?,
            _ => [0; 32],
        };
        Some(Key::new(&self.upstream.name, refs, &self.request, fetch))
    }

    async fn fetch(mut self, fetch: FetchRequest, body: Bytes) -> Result<Response, ApiError> {
        let Endpoint { clients, packs, processes, .. } = self.endpoint;
        // The forge may have admitted the caller, and then failed to list the refs.
        if Health::of(&self.upstream.url, self.caller.authorization.as_ref()).is_down() {
            self.go_offline();
        }
        let is_offline = self.request.is_offline;
        let is_local = (is_offline || !fetch.excludes_refs)
            && (self.pack_key(&fetch).is_some_and(|key| packs.contains(&key))
                || clients.obtain(&self.upstream, &fetch.wants, fetch.includes_tags && !is_offline).await)
            && self.is_still_admitted().await;
        if !is_local {
            return self.pass(body.into()).await;
        }
        let git = self.git();
        let invocation = Invocation::rpc(&git, Service::Upload, &self.request, body.into());
        match self.pack_key(&fetch).filter(|_| !fetch.wants.is_empty()) {
            Some(key) => packs.respond(key, &git, processes, invocation).await,
            None => processes.respond(invocation).await,
        }
    }
}
