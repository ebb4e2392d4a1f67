//! Who may take part: newcomers with a token, and members whose certificates are renewed. `holders.rs` has what concerns the holders of the authority.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use serde::{Deserialize, Serialize};
use velo_object::NodeId;
use velo_proto::messages::{PeerRequest, PeerResponse};
use velo_socket::join::{JOIN_VERSION, JoinRequest, Joined, MAX_JOIN_BYTES, Token};

use crate::cluster::Cluster;
use crate::cluster::authority::{self, Authority, AuthorityError, CERTIFICATE_LIFETIME, Tokens};
use crate::cluster::identity::{Identity, own_certificate, validity_ms};
use crate::peers::CALL_TIMEOUT;
use crate::{lock, now_ms};

/// The longest life of a token.
const MAX_TOKEN_LIFE: Duration = Duration::from_secs(366 * 24 * 3600);
/// How often a node looks whether its certificate is to be renewed. A machine that was suspended finds that its clock has moved by weeks.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// How soon a renewal that failed is tried again, and how soon once the certificate has ended.
const RENEW_AGAIN: Duration = Duration::from_secs(60);
const RENEW_EXPIRED: Duration = Duration::from_secs(10);
/// How long before the end of its certificate a node accepts one that has not begun: 5 days.
const LAST_RESORT_MS: u64 = 5 * 24 * 3600 * 1000;
/// How long the authority may take over the request of a node whose certificate has ended.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(30);
/// In place of [`JOIN_VERSION`] in a request whose body is a [`Renewal`]. Releases that do not know it refuse it by its number.
const RENEWAL_VERSION: u32 = 2;

/// What a node brings whose certificate has ended.
#[derive(Debug, Serialize, Deserialize)]
struct Renewal {
    /// A signing request for its key, in DER.
    request: Vec<u8>,
    /// The certificate that has ended, in DER.
    certificate: Vec<u8>,
}

/// Members that a newcomer is told of.
const MOST_SEEDS: usize = 16;

/// Lets nodes in and shuts them out, and keeps this node's own certificate.
pub(crate) struct Admission {
    pub(super) node: NodeId,
    pub(crate) cluster: Arc<Cluster>,
    /// The cluster's authority and the tokens that this node has given, where it holds a copy.
    authority: ArcSwapOption<(Authority, Tokens)>,
    /// Why the certificate was not renewed when that was last tried.
    pub(crate) renewal_failure: Mutex<Option<String>>,
}

impl Admission {
    /// With the cluster's authority, where it is on this node.
    pub(crate) fn new(cluster: Arc<Cluster>, authority: Option<(Authority, Tokens)>) -> Self {
        let authority = ArcSwapOption::from_pointee(authority);
        Self { node: cluster.node, cluster, authority, renewal_failure: Mutex::default() }
    }

    /// The cluster's authority, where this node holds a copy.
    pub(crate) fn authority(&self) -> Option<Arc<(Authority, Tokens)>> {
        self.authority.load_full()
    }

    /// This node holds a copy now, or no longer.
    pub(super) async fn set_authority(&self, authority: Option<(Authority, Tokens)>) {
        self.cluster.has_authority.store(authority.is_some(), Ordering::Relaxed);
        self.authority.store(authority.map(Arc::new));
        self.cluster.publish(false, true).await;
    }

    pub(super) fn own_authority(&self) -> Result<Arc<(Authority, Tokens)>, AuthorityError> {
        let elsewhere = || {
            let roster = self.cluster.roster();
            let names: Vec<String> = roster
                .holders()
                .map(|entry| format!("{} ({})", entry.member.record.name, entry.member.node().short()))
                .collect();
            match names.as_slice() {
                [] => AuthorityError::Absent(self.cluster.files.data_dir().to_owned()),
                names => AuthorityError::Refused(format!(
                    "the cluster's authority is not on this node: run this on {}",
                    names.join(" or ")
                )),
            }
        };
        self.authority().ok_or_else(elsewhere)
    }

    /// Makes a token.
    ///
    /// # Errors
    /// [`AuthorityError`].
    pub(crate) fn make_token(&self, uses: u32, life: Duration) -> Result<Token, AuthorityError> {
        let held = self.own_authority()?;
        let (authority, tokens) = &*held;
        if life > MAX_TOKEN_LIFE {
            return Err(AuthorityError::Refused("a token can be valid for at most a year".to_owned()));
        }
        let mut secret = [0; 16];
        getrandom::fill(&mut secret).map_err(|error| AuthorityError::Malformed {
            what: "the system's randomness".to_owned(),
            why: error.to_string(),
        })?;
        let now = now_ms();
        let expires_s = (now / 1000).saturating_add(life.as_secs());
        tokens.add(&secret, uses, expires_s.saturating_mul(1000), now)?;
        Ok(Token { cluster: authority.cluster(), secret, expires_s })
    }

    /// Answers somebody without a certificate: a token gets one, everything else gets a refusal.
    pub(crate) async fn answer_stranger(
        self: &Arc<Self>,
        address: SocketAddr,
        payload: &[u8],
    ) -> Result<Vec<u8>, String> {
        let request: JoinRequest = match postcard::take_from_bytes(payload) {
            Ok((request, [])) if payload.len() <= MAX_JOIN_BYTES => request,
            _ => return Err("the join request is malformed".to_owned()),
        };
        match request.version {
            JOIN_VERSION => {}
            RENEWAL_VERSION => {
                let (node, certificate) =
                    self.renew_expired(&request.request).map_err(|error| error.to_string())?;
                tracing::info!(node = %node.short(), %address, "renewed the expired certificate of a returning node");
                return Ok(certificate);
            }
            other => {
                return Err(format!(
                    "this node uses version {JOIN_VERSION} of the join protocol, not {other}"
                ));
            }
        }
        let this = Arc::clone(self);
        let joined = tokio::task::spawn_blocking(move || this.admit(&request)).await;
        let (node, joined) = match joined {
            Ok(joined) => joined.map_err(|error| error.to_string())?,
            Err(error) => return Err(error.to_string()),
        };
        self.cluster.peers.metrics.joins.inc();
        tracing::info!(node = %node.short(), %address, "a node has joined");
        postcard::to_stdvec(&joined).map_err(|error| error.to_string())
    }

    fn admit(&self, request: &JoinRequest) -> Result<(NodeId, Joined), AuthorityError> {
        let held = self.authority();
        let Some((authority, tokens)) = held.as_deref() else {
            return Err(AuthorityError::Refused(
                "the cluster's authority is not on this node: join at the node where the token was made"
                    .to_owned(),
            ));
        };
        // The certificate is made first, so that no use is lost to a request that cannot be read; it leaves only after the use is on the disk.
        let (node, certificate) = authority.issue(&request.request, CERTIFICATE_LIFETIME)?;
        if self.cluster.revoked(&node) {
            return Err(AuthorityError::Refused("this key is revoked: join with a new one".to_owned()));
        }
        tokens.take(&request.secret, node, now_ms())?;
        let mut members = self.cluster.members();
        members.retain(|member| member.node != node);
        // This node first: it is the one that the newcomer can surely reach.
        members.sort_by_key(|member| member.node != self.node);
        members.truncate(MOST_SEEDS);
        let authority = authority.certificate().to_vec();
        Ok((node, Joined { certificate: certificate.to_vec(), authority, members }))
    }

    /// Certifies the key of a member whose certificate has ended, so that no session lets it in. The signing request proves that it has the key, the old
    /// certificate that it was a member.
    fn renew_expired(&self, request: &[u8]) -> Result<(NodeId, Vec<u8>), AuthorityError> {
        let refused = |reason: &str| AuthorityError::Refused(reason.to_owned());
        let held = self.authority();
        let Some((authority, _)) = held.as_deref() else {
            return Err(refused("the cluster's authority is not on this node"));
        };
        let renewal: Renewal = postcard::from_bytes(request)
            .map_err(|_| refused("the certificate renewal request is malformed"))?;
        let (node, certificate) = authority.issue(&renewal.request, CERTIFICATE_LIFETIME)?;
        if authority::public_key(&renewal.certificate)? != node
            || !authority::signed_by(&renewal.certificate, authority.certificate())
        {
            return Err(refused("this key was never certified in this cluster: join with a token"));
        }
        if self.cluster.revoked(&node) {
            return Err(refused("this node is revoked: remove its data directory and join with a new token"));
        }
        Ok((node, certificate.to_vec()))
    }

    /// Renews this node's certificate when two thirds of its life are over, or if it has not begun. Runs as long as the node.
    pub(crate) async fn renewal_loop(self: Arc<Self>) {
        loop {
            let identity = self.cluster.identity.load_full();
            self.cluster
                .peers
                .metrics
                .certificate_expiry
                .set(i64::try_from(identity.expires_ms / 1000).unwrap_or(i64::MAX));
            let wait = identity.renew_at_ms().saturating_sub(now_ms());
            if wait > 0 && identity.is_valid(now_ms()) {
                *lock(&self.renewal_failure) = None;
                tokio::time::sleep(LOOK_EVERY.min(Duration::from_millis(wait))).await;
                continue;
            }
            let renewed = self.renew().await;
            *lock(&self.renewal_failure) = renewed.as_ref().err().cloned();
            match renewed {
                Ok(()) => {
                    tracing::info!("renewed the certificate of this node");
                    self.cluster.sync_wanted.notify_one();
                    let new = self.cluster.identity.load_full();
                    if new.renew_at_ms() <= now_ms() || !new.is_valid(now_ms()) {
                        tracing::warn!(
                            "the new certificate must already be renewed: the clock of a node is wrong"
                        );
                        tokio::time::sleep(LOOK_EVERY).await;
                    }
                }
                Err(error) => {
                    let left_s = identity.expires_ms.saturating_sub(now_ms()) / 1000;
                    tracing::warn!(error, left_s, "the certificate was not renewed; retrying soon");
                    // Without a certificate the node is of no use.
                    let pause = if identity.is_valid(now_ms()) { RENEW_AGAIN } else { RENEW_EXPIRED };
                    tokio::time::sleep(pause).await;
                }
            }
        }
    }

    /// Gets a new certificate for the same key, from the authority here or on another node.
    pub(crate) async fn renew(&self) -> Result<(), String> {
        let key = authority::read(&self.cluster.files.node_key()).map_err(|error| error.to_string())?;
        let request =
            authority::request(&String::from_utf8_lossy(&key)).map_err(|error| error.to_string())?;
        let certificate = match self.authority().as_deref() {
            Some((authority, _)) => {
                let issued = authority.issue(&request, CERTIFICATE_LIFETIME);
                issued.map_err(|error| error.to_string())?.1.to_vec()
            }
            None => self.ask_for_certificate(request).await?,
        };
        let path = self.cluster.files.node_certificate();
        authority::replace(&path, authority::pem(&certificate).as_bytes(), 0o644)
            .map_err(|error| error.to_string())?;
        let identity = Identity::load(self.cluster.files.data_dir()).map_err(|error| error.to_string())?;
        self.cluster.take_identity(identity);
        self.cluster.velod.reload_identity().await.map_err(|error| error.to_string())
    }

    /// Asks one holder of the authority after the other, until one issues a certificate that is valid now.
    async fn ask_for_certificate(&self, request: Vec<u8>) -> Result<Vec<u8>, String> {
        let nodes: Vec<NodeId> = {
            let roster = self.cluster.roster();
            roster.holders().map(|entry| entry.member.node()).collect()
        };
        let mut last = "no known member holds the cluster's authority".to_owned();
        let mut not_begun = None;
        for node in nodes {
            let checked = self.ask_holder(node, &request).await.and_then(|certificate| {
                let begins_ms = self.check_certificate(&certificate).map_err(|error| error.to_string())?;
                Ok((certificate, begins_ms))
            });
            match checked {
                Ok((certificate, begins_ms)) if begins_ms <= now_ms() => return Ok(certificate),
                Ok((certificate, _)) => {
                    not_begun = Some(certificate);
                    last =
                        "the new certificate begins in the future: run `velo doctor` to find the wrong clock"
                            .to_owned();
                }
                Err(error) => last = error,
            }
        }
        // If it is this node's clock that is wrong, such a certificate is good. So it is accepted before the present one ends.
        let ends_soon = self.cluster.identity.load().expires_ms <= now_ms() + LAST_RESORT_MS;
        not_begun.filter(|_| ends_soon).ok_or(last)
    }

    async fn ask_holder(&self, node: NodeId, request: &[u8]) -> Result<Vec<u8>, String> {
        let ask = PeerRequest::Renew { request: request.to_vec() };
        match self.cluster.peers.ask(node, &ask, CALL_TIMEOUT).await {
            Ok(PeerResponse::Certificate(certificate)) => Ok(certificate),
            Ok(_) => Err(format!("node {} sent an unexpected answer", node.short())),
            Err(_) if !self.cluster.identity.load().is_valid(now_ms()) => {
                self.ask_as_stranger(node, request.to_vec()).await
            }
            Err(error) => Err(error.to_string()),
        }
    }

    /// Asks the authority's node for a new certificate after the old one has ended: velod carries that to where newcomers ask to join.
    async fn ask_as_stranger(&self, node: NodeId, request: Vec<u8>) -> Result<Vec<u8>, String> {
        let text = |error: AuthorityError| error.to_string();
        let renewal = Renewal { request, certificate: own_certificate(&self.cluster.files).map_err(text)? };
        let request = postcard::to_stdvec(&renewal).map_err(|error| error.to_string())?;
        let request = JoinRequest { version: RENEWAL_VERSION, secret: [0; 16], request };
        let payload = postcard::to_stdvec(&request).map_err(|error| error.to_string())?;
        // At the start velod may not have been told yet where the members are.
        self.cluster.velod.members(self.cluster.members()).await.map_err(|error| error.to_string())?;
        let answered = self.cluster.velod.call(node, payload, RENEWAL_TIMEOUT).await;
        answered.map_err(|error| format!("node {} did not renew the certificate: {error}", node.short()))
    }

    /// A certificate from elsewhere must be of this node, by this cluster's authority, and not expired. Returns when it begins.
    fn check_certificate(&self, der: &[u8]) -> Result<u64, AuthorityError> {
        let identity = self.cluster.identity.load();
        let refused = |reason: &str| {
            AuthorityError::Refused(format!("the received certificate was rejected: {reason}"))
        };
        if authority::public_key(der)? != self.node {
            return Err(refused("it belongs to another key"));
        }
        if !authority::signed_by(der, &identity.authority_certificate) {
            return Err(refused("the cluster's authority has not signed it"));
        }
        let (begins_ms, expires_ms) = validity_ms(&self.cluster.files.node_certificate(), der)?;
        if expires_ms <= now_ms() {
            return Err(refused("it has expired"));
        }
        Ok(begins_ms)
    }
}
