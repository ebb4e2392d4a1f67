//! Lists refs at a forge with the credentials of a mirror. A forge that has asked for a pause, or has refused those
//! credentials, is left alone.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use reqwest::StatusCode;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue};
use velo_git::{Git, ObjectFormat, RemoteRefs, Selection, ls_refs_request, parse_listing};
use velo_object::{Failure, FailureCode};
use velo_origin_client::health::{Health, Signal};
use velo_runtime::bounded::BoundedCache;

use super::forge::run_git;
use super::http::{ForgeRequest, Forges, Reply};
use super::sources::Upstream;

/// Time within which the listing of a selection must start. Another node may reach the forge.
const SELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for all refs.
const FULL_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which a refused login is not repeated. Forges ban addresses with many failed logins.
const LOGIN_DELAY: Duration = Duration::from_mins(5);
/// A prefix that no ref of a mirror has. A request without prefixes would list all refs.
const NO_REFS: &str = "refs/velo/none";

fn headers(upstream: &Upstream) -> HeaderMap {
    let mut headers =
        HeaderMap::from_iter(upstream.source.authorization().map(|value| (AUTHORIZATION, value)));
    headers.insert("git-protocol", HeaderValue::from_static("version=2"));
    headers
}

/// The client that lists refs.
pub(super) struct Lister {
    forges: Arc<Forges>,
    /// The last refused login of each source, by its salt.
    refusals: Mutex<BoundedCache<[u8; 16], (Instant, Failure), 1024>>,
}

impl Lister {
    pub(super) fn new(forges: Arc<Forges>) -> Self {
        Self { forges, refusals: Mutex::default() }
    }

    /// Fails if the forge must be left alone. A user's own request may repeat a refused login.
    pub(super) fn check_welcome(&self, upstream: &Upstream, is_explicit: bool) -> Result<(), Failure> {
        if let Some((_, rest)) = Health::of(&upstream.url, upstream.source.authorization()).pause() {
            let reason = format!("the forge has asked for a pause, which ends in {} s", rest.as_secs() + 1);
            return Err(Failure::new(FailureCode::Upstream, reason));
        }
        match self.refusals.lock().get(&upstream.source.salt) {
            Some((at, failure)) if !is_explicit && at.elapsed() < LOGIN_DELAY => Err(failure.clone()),
            _ => Ok(()),
        }
    }

    /// Fails if the forge does not respond to this node. Git would wait for minutes.
    pub(super) async fn check_route(&self, upstream: &Upstream) -> Result<(), Failure> {
        let headers = headers(upstream);
        self.forges
            .fetch(ForgeRequest::upload_pack(&upstream.url, headers, None), SELECTION_TIMEOUT)
            .await
            .map(drop)
    }

    async fn request(
        &self,
        upstream: &Upstream,
        body: Vec<u8>,
        patience: Duration,
    ) -> Result<Reply, Failure> {
        let mut headers = headers(upstream);
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-git-upload-pack-request"));
        let send = |body: Option<&[u8]>| {
            let body = body.map(|body| body.to_vec().into());
            self.forges.fetch(ForgeRequest::upload_pack(&upstream.url, headers.clone(), body), patience)
        };
        let reply = send(Some(&body)).await?;
        if !reply.status.is_redirection() {
            return Ok(reply);
        }
        // This finds the new address of a renamed repository.
        send(None).await?;
        send(Some(&body)).await
    }

    /// Returns the selected refs, or all. The failure has the code `NoRoute` if the forge does not respond,
    /// `Unavailable` if it reports an outage, and `NotFound` if it lacks the repository.
    pub(super) async fn list(
        &self,
        upstream: &Upstream,
        (git, format): (&Git, ObjectFormat),
        selection: Option<&Selection>,
    ) -> Result<RemoteRefs, Failure> {
        let url = &upstream.url;
        let (prefixes, patience) = match selection {
            None => (Vec::new(), FULL_TIMEOUT),
            Some(_) if Health::of(url, None::<&str>).is_silent() => {
                return Err(Failure::new(FailureCode::NoRoute, format!("{url} does not respond")));
            }
            Some(selection) => ([&selection.refs[..], &[NO_REFS.to_owned()]].concat(), SELECTION_TIMEOUT),
        };
        let reply = self.request(upstream, ls_refs_request(format, &prefixes), patience).await?;
        let failed = |code| Failure::new(code, format!("{url} responded with {}", reply.status));
        let parsed = match reply.signal() {
            Signal::Up if reply.status.is_success() => parse_listing(&reply.body),
            Signal::Up => None,
            Signal::Limited(_) => return Err(failed(FailureCode::Upstream)),
            _ => return Err(failed(FailureCode::Unavailable)),
        };
        // Git itself also knows older protocols and other servers, and explains a refusal.
        let mut remote = match parsed {
            Some(remote) => remote,
            None => match run_git(git, &upstream.source, &["ls-remote", "--symref", url], "").await {
                Ok(output) => RemoteRefs::parse(&output),
                Err(error) if reply.status == StatusCode::UNAUTHORIZED => {
                    let failure = Failure::new(FailureCode::Denied, error);
                    self.refusals.lock().insert(upstream.source.salt, (Instant::now(), failure.clone()));
                    return Err(failure);
                }
                Err(error) if reply.status == StatusCode::NOT_FOUND => {
                    return Err(Failure::new(FailureCode::NotFound, error));
                }
                Err(error) => return Err(error.into()),
            },
        };
        self.refusals.lock().remove(&upstream.source.salt);
        if let Some(selection) = selection {
            remote.head.take_if(|_| !selection.refs.iter().any(|name| name == "HEAD"));
            remote.refs.retain(|name, _| selection.covers(name) || remote.head.as_ref() == Some(name));
        }
        Ok(remote)
    }
}
