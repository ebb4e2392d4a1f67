//! Access control for mirrors: the forge decides, with the caller's own credentials.
//!
//! Each admission is stored as a *grant* under a keyed hash of the credentials, and counts while the forge is
//! down. A refusal deletes it. The grant of anonymous callers holds only for the head at which it was given,
//! because the repository may have become private before its next push. Callers of a public repository share
//! this grant, because their admission proves nothing about their credentials.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lru::LruCache;
use parking_lot::Mutex;
use reqwest::StatusCode;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use serde::{Deserialize, Serialize};
use velo_core::cluster::Cluster;
use velo_core::velod::Velod;
use velo_object::BlobId;
use velo_remote::client;
use velo_runtime::now_ms;

use super::coalesce::Coalescer;
use super::sources::Upstream;
use crate::heads::Heads;

/// Metadata table: [`Key`] → [`Grant`].
const GRANTS: &str = "repository-grants";
const HOUR_MS: u64 = 3_600_000;
/// Lifetime of a grant.
const GRANT_HOURS: u64 = 7 * 24;
/// Time for which the further requests of a Git command reuse an admission.
const SESSION: Duration = Duration::from_secs(60);
const MAX_SESSIONS: NonZeroUsize = NonZeroUsize::new(10_000).expect("not zero");
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

type Key = [u8; 32];
/// The time of a check, the head of the log at that time, and the result.
type CachedVerdict = (Instant, Option<BlobId>, Verdict);

/// The result of an access check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The caller may read the repository.
    Admitted,
    /// The forge is down, and has admitted the caller before.
    Remembered,
    /// The forge has refused the caller with this status.
    Refused(StatusCode),
    /// The forge is down, and the caller has no grant.
    Unknown,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Grant {
    /// Hours since 1970. The coarse unit saves a write for most clones.
    hour: u64,
    /// The head of the mirror, if the caller is anonymous.
    head: Option<BlobId>,
}

impl Grant {
    fn decode_unexpired(value: &[u8]) -> Option<Self> {
        postcard::from_bytes::<Self>(value).ok().filter(|grant| grant.hour + GRANT_HOURS > now_ms() / HOUR_MS)
    }
}

/// Sends the first request of a clone. In protocol version 2 its response is short.
async fn probe(upstream: &Upstream, authorization: Option<HeaderValue>) -> Verdict {
    let mut request = client().get(upstream.resource_url("info/refs?service=git-upload-pack"));
    // A caller can provoke its own rate limit, so that must not count as an outage.
    let mut rate_limited = Verdict::Unknown;
    if let Some(authorization) = authorization {
        rate_limited = Verdict::Refused(StatusCode::TOO_MANY_REQUESTS);
        request = request.header(AUTHORIZATION, authorization);
    }
    let Ok(mut response) = request.header("git-protocol", "version=2").timeout(PROBE_TIMEOUT).send().await
    else {
        return Verdict::Unknown;
    };
    let (status, headers) = (response.status(), response.headers());
    let is_git = headers
        .get(CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/x-git-upload-pack-advertisement"));
    let verdict = match status.as_u16() {
        200 if is_git => Verdict::Admitted,
        403 if headers.contains_key(RETRY_AFTER) => rate_limited,
        429 => rate_limited,
        408 | 500.. => Verdict::Unknown,
        403 | 404 => Verdict::Refused(status),
        // This includes a redirect to a login page.
        _ => Verdict::Refused(StatusCode::UNAUTHORIZED),
    };
    // Only a connection whose response was read is reused.
    while let Ok(Some(_)) = response.chunk().await {}
    verdict
}

/// Checks and remembers the access of callers.
pub struct Access {
    velod: Velod,
    heads: Arc<Heads>,
    secret: [u8; 32],
    probes: Coalescer<Key, Verdict>,
    sessions: Mutex<LruCache<Key, CachedVerdict>>,
}

impl Access {
    pub(super) fn new(cluster: &Cluster, heads: Arc<Heads>) -> Self {
        Self {
            velod: cluster.peers().velod,
            heads,
            secret: cluster.identity.load().signer.derive_secret("grants of Git mirrors"),
            probes: Coalescer::new(),
            sessions: Mutex::new(LruCache::new(MAX_SESSIONS)),
        }
    }

    fn key(&self, upstream: &Upstream, authorization: Option<&HeaderValue>) -> Key {
        let mut hasher = blake3::Hasher::new_keyed(&self.secret);
        hasher.update(upstream.name.as_str().as_bytes());
        if let Some(authorization) = authorization {
            hasher.update(&[0]).update(authorization.as_bytes());
        }
        hasher.finalize().into()
    }

    fn head(&self, upstream: &Upstream) -> Option<BlobId> {
        self.heads.get(&upstream.name).ok().map(|head| head.id)
    }

    async fn grant(&self, key: &Key) -> Option<Grant> {
        Grant::decode_unexpired(&self.velod.metadata_get(GRANTS, key).await.ok()??)
    }

    /// Decides whether a caller may read. The first request of a Git command always reaches the forge.
    pub async fn check(
        self: &Arc<Self>,
        upstream: &Upstream,
        authorization: Option<HeaderValue>,
        is_first: bool,
    ) -> Verdict {
        let key = self.key(upstream, authorization.as_ref());
        let current_head = self.head(upstream);
        let head = current_head.filter(|_| authorization.is_none());
        let session = self.sessions.lock().get(&key).copied();
        // A remembered caller may rely on the public grant, which ends with its head.
        if let Some((at, checked_head, verdict)) = session
            && !is_first
            && (checked_head == current_head || verdict == Verdict::Admitted && authorization.is_some())
            && at.elapsed() < SESSION
        {
            return verdict;
        }
        let (this, upstream) = (Arc::clone(self), upstream.clone());
        let check = async move {
            let verdict = this.decide(&upstream, authorization, head).await;
            match verdict {
                Verdict::Admitted | Verdict::Remembered => {
                    this.sessions.lock().put(key, (Instant::now(), current_head, verdict))
                }
                Verdict::Refused(_) | Verdict::Unknown => this.sessions.lock().pop(&key),
            };
            verdict
        };
        self.probes.run(key, check).await
    }

    /// Queries the forge, and applies the caller's own grant or the public one.
    async fn decide(
        &self,
        upstream: &Upstream,
        authorization: Option<HeaderValue>,
        head: Option<BlobId>,
    ) -> Verdict {
        let (key, public_key) = (self.key(upstream, authorization.as_ref()), self.key(upstream, None));
        let public_head = self.head(upstream);
        let verdict = probe(upstream, authorization).await;
        if key != public_key && self.grant(&key).await.is_none() {
            match verdict {
                Verdict::Unknown => return self.record(public_key, public_head, verdict).await,
                Verdict::Admitted => {
                    let public = self.record(public_key, public_head, probe(upstream, None).await).await;
                    if !matches!(public, Verdict::Refused(_)) {
                        return verdict;
                    }
                }
                Verdict::Remembered | Verdict::Refused(_) => {}
            }
        }
        self.record(key, head, verdict).await
    }

    /// Updates the grant from the forge's verdict, or the verdict from the grant.
    async fn record(&self, key: Key, head: Option<BlobId>, mut verdict: Verdict) -> Verdict {
        let stored = self.grant(&key).await;
        let new = (verdict == Verdict::Admitted).then(|| Grant { hour: now_ms() / HOUR_MS, head });
        if verdict == Verdict::Unknown {
            if stored.is_some_and(|grant| grant.head == head) {
                verdict = Verdict::Remembered;
            }
        } else if stored != new {
            let value = new.map(|grant| postcard::to_stdvec(&grant).expect("plain data"));
            if let Err(error) = self.velod.metadata_put(GRANTS, &key, value).await {
                tracing::warn!(%error, "cannot store the forge's decision about a caller");
            }
        }
        verdict
    }

    /// Extends the grant of anonymous callers to a new head, if the repository is still public.
    pub(super) async fn renew_public(self: Arc<Self>, upstream: Upstream) {
        if self
            .grant(&self.key(&upstream, None))
            .await
            .is_some_and(|grant| grant.head != self.head(&upstream))
        {
            self.check(&upstream, None, true).await;
        }
    }

    /// Deletes expired grants. CI systems use a new token for each job.
    pub(super) async fn expire(&self) {
        let grants = self.velod.metadata_scan(GRANTS).await.unwrap_or_default().into_iter();
        let expired = grants
            .filter(|(_, value)| Grant::decode_unexpired(value).is_none())
            .map(|(key, _)| (key, None))
            .collect();
        self.velod.metadata_put_all(GRANTS, expired).await;
    }
}
