//! Access control for mirrors: the forge decides, with the caller's own credentials.
//!
//! Its decisions enter the record of access ([`velo_upstream::access`]), with the mirror as item and scope. The grant
//! of anonymous callers holds only for the head at which it was given, because the repository may have become private
//! before its next push. Callers of a public repository share this grant, because their admission proves nothing
//! about their credentials.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Bytes;
use parking_lot::Mutex;
use reqwest::StatusCode;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue};
use serde::{Deserialize, Serialize};
use velo_core::cluster::Cluster;
use velo_core::velod::Velod;
use velo_object::BlobId;
use velo_origin_client::health::{Health, Outage, Signal};
use velo_peers::readers::Key;
use velo_runtime::bounded::BoundedCache;
use velo_runtime::{boxed, now_ms};
use velo_upstream::access::{GIT_PREFIX, Grant, Permit, REVOCATION_PREFIX, RecordStore};

use super::coalesce::Coalescer;
use super::http::{ForgeRequest, Forges, Reply};
use super::sources::Upstream;
use crate::heads::Heads;

/// Metadata table with the grants that 0.15.0 has stored: a hash of mirror and credentials → hours since 1970, head.
const EARLIER_GRANTS: &str = "repository-grants";
const HOUR_MS: u64 = 3_600_000;
const GRANT_LIFETIME_MS: u64 = 7 * 24 * HOUR_MS;
/// Time for which a stored decision is not written again, and shows whether a repository is public.
const RECENT_MS: u64 = 5000;
/// Time for which the further requests of a Git command reuse an admission.
const SESSION: Duration = Duration::from_secs(60);
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);

/// The sender of a request.
#[derive(Clone, Default)]
pub struct Caller {
    /// Its credentials for the forge.
    pub authorization: Option<HeaderValue>,
    /// Whether it has the operator's secret for this repository.
    pub has_outage_secret: bool,
}

/// The result of an access check.
#[derive(Debug, Clone)]
pub enum Verdict {
    /// The caller may read the repository. The first request of a command gets the forge's advertisement.
    Admitted(Option<Bytes>),
    /// The forge is down, and the caller may read the copy meanwhile.
    Remembered,
    /// The forge has refused the caller with this response.
    Refused(Reply),
    /// The forge is down, and its last response to this caller had this status.
    RefusedBefore(StatusCode),
    /// The response is not one of Git, such as a redirect to another server.
    Foreign,
    /// The forge is down, and the caller has no grant. It may have sent an error.
    Unknown(Option<Reply>),
}

impl Verdict {
    /// Returns whether the caller may read the copy.
    pub fn may_read(&self) -> bool {
        matches!(self, Self::Admitted(_) | Self::Remembered)
    }

    fn signal(&self) -> Signal {
        match self {
            Self::Unknown(None) => Signal::NoResponse,
            Self::Unknown(Some(reply)) | Self::Refused(reply) => reply.signal(),
            _ => Signal::Up,
        }
    }
}

/// The stored form of the forge's last response.
#[derive(PartialEq, Serialize, Deserialize)]
enum Decision {
    /// It has the head of the mirror if the caller is anonymous.
    Admitted(Option<BlobId>),
    Refused(u16),
}

/// An admission, for the further requests of its command.
#[derive(Clone, Copy)]
struct Session {
    started: Instant,
    head: Option<BlobId>,
    is_remembered: bool,
}

fn earlier_grant(value: &[u8]) -> Option<Grant<Decision>> {
    let (hour, head): (u64, _) = postcard::from_bytes(value).ok()?;
    Some(Grant { time_ms: hour * HOUR_MS, response: Decision::Admitted(head) }).filter(is_unexpired)
}

fn is_unexpired(grant: &Grant<Decision>) -> bool {
    grant.time_ms + GRANT_LIFETIME_MS > now_ms()
}

/// Checks and remembers the access of callers.
pub struct Access {
    velod: Velod,
    heads: Arc<Heads>,
    records: Arc<RecordStore>,
    forges: Arc<Forges>,
    /// The key of the hashes in [`EARLIER_GRANTS`].
    earlier_secret: [u8; 32],
    probes: Coalescer<Key, Verdict>,
    sessions: Mutex<BoundedCache<Key, Session, 10_000>>,
}

impl Access {
    pub(super) fn new(
        cluster: &Cluster,
        heads: Arc<Heads>,
        records: Arc<RecordStore>,
        forges: Arc<Forges>,
    ) -> Self {
        Self {
            velod: cluster.peers().velod,
            heads,
            records,
            forges,
            earlier_secret: cluster.identity.load().signer.derive_secret("grants of Git mirrors"),
            probes: Coalescer::new(),
            sessions: Mutex::default(),
        }
    }

    fn permit(&self, upstream: &Upstream, authorization: Option<&HeaderValue>) -> Permit {
        let subject = ("git", upstream.name.as_str(), authorization.map(HeaderValue::as_bytes));
        let [grant, revocation] =
            [GIT_PREFIX, REVOCATION_PREFIX].map(|prefix| self.records.mirror_key(prefix, &subject));
        Permit { grant, revocation }
    }

    fn head(&self, upstream: &Upstream) -> Option<BlobId> {
        self.heads.get(&upstream.name).ok().map(|head| head.id)
    }

    /// Decides whether a caller may read. The first request of a Git command always goes to the forge.
    #[boxed]
    pub async fn check(self: &Arc<Self>, upstream: &Upstream, caller: &Caller, is_first: bool) -> Verdict {
        let authorization = caller.authorization.as_ref();
        let key = self.permit(upstream, authorization).grant;
        let head = self.head(upstream);
        let session = self.sessions.lock().get(&key).copied().filter(|_| !is_first);
        // A remembered caller may rely on the public grant, which ends with its head.
        if let Some(session) = session.filter(|session| session.started.elapsed() < SESSION)
            && (session.head == head || !session.is_remembered && authorization.is_some())
        {
            if !session.is_remembered {
                return Verdict::Admitted(None);
            }
            // Another caller may have the same credentials and lack the secret, so the records decide again.
            if let Some(verdict) = self.recall(upstream, caller).await {
                return verdict;
            }
        }
        let asked =
            self.probes.run(key, Arc::clone(self).ask(upstream.clone(), caller.authorization.clone()));
        // A caller can provoke the rate limit of its own credentials.
        let stored = |outage| async move {
            if outage == Outage::RateLimit && authorization.is_some() {
                None
            } else {
                self.recall(upstream, caller).await
            }
        };
        let verdict =
            Health::of(&upstream.url, authorization).ask_or_recall(asked, Verdict::signal, stored).await;
        if verdict.may_read() {
            let is_remembered = matches!(verdict, Verdict::Remembered);
            self.sessions.lock().insert(key, Session { started: Instant::now(), head, is_remembered });
        } else {
            self.sessions.lock().remove(&key);
        }
        verdict
    }

    /// Sends the first request of a clone, whose response is short in protocol version 2.
    async fn probe(&self, upstream: &Upstream, authorization: Option<&HeaderValue>) -> Verdict {
        let mut headers = HeaderMap::from_iter(authorization.map(|value| (AUTHORIZATION, value.clone())));
        headers.insert("git-protocol", HeaderValue::from_static("version=2"));
        let request = ForgeRequest::upload_pack(&upstream.url, headers, None);
        let Ok(reply) = self.forges.fetch(request, PROBE_TIMEOUT).await else {
            return Verdict::Unknown(None);
        };
        let kind = reply.headers.get(CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
        match (reply.signal(), reply.status.as_u16()) {
            (Signal::Up, 200) if kind.starts_with(b"application/x-git-upload-pack-advertisement") => {
                Verdict::Admitted(Some(reply.body))
            }
            (Signal::Up, ..400) => Verdict::Foreign,
            (Signal::Up, _) => Verdict::Refused(reply),
            (Signal::Limited(_), _) if authorization.is_some() => Verdict::Refused(reply),
            _ => Verdict::Unknown(Some(reply)),
        }
    }

    /// Queries the forge, and stores its decision.
    async fn ask(self: Arc<Self>, upstream: Upstream, authorization: Option<HeaderValue>) -> Verdict {
        let (Some(authorization), time_ms) = (authorization, now_ms()) else {
            return self.ask_anonymously(&upstream).await;
        };
        let permit = self.permit(&upstream, Some(&authorization));
        let verdict = self.probe(&upstream, Some(&authorization)).await;
        let has_grant = async || {
            self.records
                .local_grant(permit)
                .await
                .is_some_and(|grant: Grant<Decision>| grant.response == Decision::Admitted(None))
        };
        if !verdict.may_read() || has_grant().await || self.is_private(&upstream).await {
            self.store(permit, time_ms, &verdict, None).await;
        }
        verdict
    }

    async fn ask_anonymously(&self, upstream: &Upstream) -> Verdict {
        let time_ms = now_ms();
        let head = self.head(upstream);
        let verdict = self.probe(upstream, None).await;
        self.store(self.permit(upstream, None), time_ms, &verdict, head).await;
        verdict
    }

    async fn recent_decision(&self, permit: Permit) -> Option<Decision> {
        let grant = self.records.last_response(permit).await?;
        (now_ms().abs_diff(grant.time_ms) < RECENT_MS).then_some(grant.response)
    }

    /// Returns whether the forge refuses anonymous callers. Git has usually just tried that.
    async fn is_private(&self, upstream: &Upstream) -> bool {
        match self.recent_decision(self.permit(upstream, None)).await {
            Some(Decision::Refused(_)) => true,
            Some(Decision::Admitted(head)) if head == self.head(upstream) => false,
            _ => matches!(self.ask_anonymously(upstream).await, Verdict::Refused(_) | Verdict::Foreign),
        }
    }

    async fn store(&self, permit: Permit, time_ms: u64, verdict: &Verdict, head: Option<BlobId>) {
        let decision = match verdict {
            Verdict::Admitted(_) => Decision::Admitted(head),
            Verdict::Refused(reply) => Decision::Refused(reply.status.as_u16()),
            Verdict::Foreign => Decision::Refused(StatusCode::UNAUTHORIZED.as_u16()),
            _ => return,
        };
        if self.recent_decision(permit).await.as_ref() == Some(&decision) {
            return;
        }
        if !verdict.may_read() {
            self.records.set_revoked(permit.revocation, time_ms).await;
        }
        self.records.set_response(permit, time_ms, decision).await;
    }

    /// Returns the cluster's last decision about a caller, unless it is an admission that has ended.
    async fn decision(&self, upstream: &Upstream, authorization: Option<&HeaderValue>) -> Option<Decision> {
        let permit = self.permit(upstream, authorization);
        if let Some(grant) = self.records.newest_grant(permit).await {
            return is_unexpired(&grant).then_some(grant.response);
        }
        if let Some(grant) = self.records.last_response(permit).await {
            return Some(grant.response).filter(|decision| matches!(decision, Decision::Refused(_)));
        }
        let mut hasher = blake3::Hasher::new_keyed(&self.earlier_secret);
        hasher.update(upstream.name.as_str().as_bytes());
        authorization.iter().for_each(|value| _ = hasher.update(&[0]).update(value.as_bytes()));
        let value = self.velod.metadata_get(EARLIER_GRANTS, hasher.finalize().as_bytes()).await.ok()??;
        Some(earlier_grant(&value)?.response)
    }

    /// Applies the caller's own grant, the public one, the caller's last refusal, or else the operator's secret.
    async fn recall(&self, upstream: &Upstream, caller: &Caller) -> Option<Verdict> {
        let authorization = caller.authorization.as_ref();
        let public = Some(Decision::Admitted(self.head(upstream)));
        let own = self.decision(upstream, authorization).await;
        let is_granted = match authorization {
            Some(_) => own == Some(Decision::Admitted(None)) || self.decision(upstream, None).await == public,
            None => own == public,
        };
        match own {
            _ if is_granted => Some(Verdict::Remembered),
            Some(Decision::Refused(status)) => StatusCode::from_u16(status).ok().map(Verdict::RefusedBefore),
            _ => caller.has_outage_secret.then_some(Verdict::Remembered),
        }
    }

    /// Extends the grant of anonymous callers to a new head, if the repository is still public.
    pub(super) async fn renew_public(self: Arc<Self>, upstream: Upstream) {
        let grant = self.records.last_response(self.permit(&upstream, None)).await;
        let is_outdated = |grant: Grant<Decision>| matches!(grant.response, Decision::Admitted(head) if head != self.head(&upstream));
        if grant.is_some_and(is_outdated) && Health::of(&upstream.url, None::<&str>).pause().is_none() {
            self.ask_anonymously(&upstream).await;
        }
    }

    /// Deletes the expired grants of 0.15.0.
    pub(super) async fn expire(&self) {
        let grants = self.velod.metadata_scan(EARLIER_GRANTS).await.unwrap_or_default().into_iter();
        let expired = grants.filter(|(_, value)| earlier_grant(value).is_none()).map(|(key, _)| (key, None));
        self.velod.metadata_put_all(EARLIER_GRANTS, expired.collect()).await;
    }
}
