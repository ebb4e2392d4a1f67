//! Admits new nodes with a token, and renews certificates.
//!
//! A node with an expired certificate gets no session. It sends a signing request and its old certificate
//! through the join protocol instead. Any member forwards both kinds of request to the authority, which may be
//! behind gateways.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use velo_authority::identity::{Identity, own_certificate, validity_ms};
use velo_authority::{Authority, AuthorityError, CERTIFICATE_LIFETIME, Tokens};
use velo_object::{Failure, FailureCode, NodeId};
use velo_order::Order as _;
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_runtime::{boxed, now_ms};
use velo_socket::Member;
use velo_socket::join::{JOIN_VERSION, JoinRequest, Joined, MAX_JOIN_BYTES, Token};

use crate::audit::{Audit, Event, Kind};
use crate::cluster::Cluster;
use crate::peers::CALL_TIMEOUT;

const MAX_TOKEN_LIFETIME: Duration = Duration::from_hours(366 * 24);
/// Interval of the renewal check. One long sleep would miss the weeks for which a machine was suspended.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Delay after a failed renewal, and the shorter delay without a valid certificate.
const RETRY_DELAY: Duration = Duration::from_secs(60);
const EXPIRED_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Remaining validity below which a node accepts a certificate that is not valid yet: 5 days.
const EXPIRY_MARGIN_MS: u64 = 5 * 24 * 3600 * 1000;
/// Timeout for renewing an expired certificate.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(30);
/// Protocol version that marks a join request as a [`Renewal`]. Older releases reject it.
const RENEWAL_VERSION: u32 = 2;

/// The request to renew an expired certificate.
#[derive(Debug, Serialize, Deserialize)]
struct Renewal {
    /// A certificate signing request for the node's key, in DER.
    csr: Vec<u8>,
    /// The expired certificate, in DER.
    certificate: Vec<u8>,
}

/// Maximum number of members in a join response.
const MAX_SEEDS: usize = 16;
/// Timeout of a forwarded request. It allows for a dial through gateways.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(12);
/// Number of members inside its zone, and outside, through which a node tries to renew an expired certificate.
const MAX_FORWARDERS: usize = 3;

fn parse_request(payload: &[u8]) -> Result<JoinRequest, Failure> {
    match postcard::take_from_bytes(payload) {
        Ok((request, [])) if payload.len() <= MAX_JOIN_BYTES => Ok(request),
        _ => Err(Failure::invalid("the join request is malformed")),
    }
}

/// Admits and revokes nodes, and renews this node's certificate.
pub struct Admission {
    audit: Arc<Audit>,
    pub(super) node: NodeId,
    /// The members.
    pub cluster: Arc<Cluster>,
    /// The authority and this node's join tokens, if this node holds a copy.
    authority: ArcSwapOption<(Authority, Tokens)>,
    /// The error of the last renewal.
    pub renewal_failure: Mutex<Option<String>>,
}

impl Admission {
    /// Creates the service. Only holders of the authority pass one.
    pub fn new(cluster: Arc<Cluster>, authority: Option<(Authority, Tokens)>, audit: Arc<Audit>) -> Self {
        let authority = ArcSwapOption::from_pointee(authority);
        Self { node: cluster.node, cluster, authority, audit, renewal_failure: Mutex::default() }
    }

    /// Returns the authority if this node holds a copy.
    pub fn authority(&self) -> Option<Arc<(Authority, Tokens)>> {
        self.authority.load_full()
    }

    /// Sets or clears the local authority, and publishes the change.
    pub(super) async fn set_authority(&self, authority: Option<(Authority, Tokens)>) {
        self.cluster.has_authority.store(authority.is_some(), Ordering::Relaxed);
        self.authority.store(authority.map(Arc::new));
        self.cluster.publish_own_record(false, true).await;
    }

    pub(super) fn require_authority(&self) -> Result<Arc<(Authority, Tokens)>, AuthorityError> {
        let not_local = || {
            let roster = self.cluster.roster();
            let names: Vec<String> =
                roster.authority_holders().map(|entry| roster.describe(&entry.member.node())).collect();
            match names.as_slice() {
                [] => AuthorityError::Absent(self.cluster.paths.data_dir().to_owned()),
                names => AuthorityError::Refused(format!(
                    "the cluster's authority is not on this node: run this on {}",
                    names.join(" or ")
                )),
            }
        };
        self.authority().ok_or_else(not_local)
    }

    /// Creates a join token.
    ///
    /// # Errors
    /// [`AuthorityError`].
    pub fn create_token(&self, uses: u32, lifetime: Duration) -> Result<Token, AuthorityError> {
        let local_authority = self.require_authority()?;
        let (authority, tokens) = &*local_authority;
        if lifetime > MAX_TOKEN_LIFETIME {
            return Err(AuthorityError::Refused("a token can be valid for at most a year".to_owned()));
        }
        let mut secret = [0; 16];
        getrandom::fill(&mut secret).map_err(|error| AuthorityError::Malformed {
            what: "the system's randomness".to_owned(),
            reason: error.to_string(),
        })?;
        let now = now_ms();
        let expires_s = (now / 1000).saturating_add(lifetime.as_secs());
        tokens.add(&secret, uses, expires_s.saturating_mul(1000), now)?;
        Ok(Token { cluster: authority.cluster(), secret, expires_s })
    }

    /// Handles a request of an unauthenticated peer: a join, or the renewal of an expired certificate.
    #[boxed]
    pub async fn handle_unauthenticated(
        self: &Arc<Self>,
        address: SocketAddr,
        payload: &[u8],
    ) -> Result<Vec<u8>, Failure> {
        let request = parse_request(payload)?;
        let is_join = request.version == JOIN_VERSION;
        let forwarded = PeerRequest::Admit(address, payload.to_vec());
        let response = match self.authority() {
            None => self.forward(&forwarded, self.authority_holders()).await.map_err(|refusal| {
                refusal.unwrap_or_else(|| {
                    Failure::unavailable(
                        "the cluster's authority is not on this node, and does not answer it: \
                         start a node that holds it, or join at the node where the token was made",
                    )
                })
            })?,
            Some(local_authority) => {
                let result = self.handle_as_authority(address, payload).await;
                let uses_left = local_authority.1.uses_left(&request.secret);
                let (Err(own), true, None | Some(0)) = (&result, is_join, uses_left) else { return result };
                let running = self.cluster.reachable_members();
                let holders =
                    self.authority_holders().into_iter().filter(|node| running.contains(node)).collect();
                let refuse = |other: Option<Failure>| {
                    other.filter(|_| uses_left.is_none()).unwrap_or_else(|| own.clone())
                };
                self.forward(&forwarded, holders).await.map_err(refuse)?
            }
        };
        if !is_join {
            return Ok(response);
        }
        let mut joined: Joined = postcard::from_bytes(&response)
            .map_err(|_| Failure::other("the response to the join is malformed"))?;
        joined.members =
            self.seeds_for(velo_authority::public_key(&joined.certificate).map_err(Failure::other)?);
        postcard::to_vec(&joined).map_err(Failure::other)
    }

    /// Asks holders of the authority one after the other, because each may have a share of the token and would spend
    /// a use. Fails with the last refusal, if any holder has answered.
    async fn forward(
        &self,
        request: &PeerRequest,
        mut holders: Vec<NodeId>,
    ) -> Result<Vec<u8>, Option<Failure>> {
        holders.sort_by_cached_key(|node| !self.cluster.roster().is_alive(node));
        let mut refusal = None;
        for holder in holders {
            match self.cluster.peers.request(holder, request, FORWARD_TIMEOUT).await {
                Ok(PeerResponse::Admitted(Ok(response))) => return Ok(response),
                Ok(PeerResponse::Admitted(Err(reason))) => refusal = Some(reason),
                // The error names no member, since the caller is not authenticated.
                Err(error) if error.is_busy() => return Err(Some(Failure::busy("the authority is busy"))),
                Ok(_) | Err(_) => {}
            }
        }
        Err(refusal)
    }

    fn authority_holders(&self) -> Vec<NodeId> {
        self.cluster.roster().authority_holders().map(|entry| entry.member.node()).collect()
    }

    /// Returns the first members for a new node. It is known to reach this one, and probably its zone.
    fn seeds_for(&self, node: NodeId) -> Vec<Member> {
        let mut members = self.cluster.members();
        members.retain(|member| member.node != node);
        members.order_by_key(|member| (member.node != self.node, member.zone != self.cluster.profile.zone));
        members.truncate(MAX_SEEDS);
        members
    }

    /// Handles the request of an unauthenticated peer without forwarding it.
    pub(crate) async fn handle_as_authority(
        self: &Arc<Self>,
        address: SocketAddr,
        payload: &[u8],
    ) -> Result<Vec<u8>, Failure> {
        let request = parse_request(payload)?;
        match request.version {
            JOIN_VERSION => {}
            RENEWAL_VERSION => {
                let (node, certificate) = self.renew_expired(&request.request)?;
                tracing::info!(node = %node.short(), %address, "renewed the expired certificate of a returning node");
                return Ok(certificate);
            }
            other => {
                let message =
                    format!("this node uses version {JOIN_VERSION} of the join protocol, not {other}");
                return Err(Failure::new(FailureCode::Unsupported, message));
            }
        }
        let this = Arc::clone(self);
        let joined = velo_runtime::spawn_blocking(move || this.admit(&request)).await;
        let joined = joined.map_err(Failure::other)?;
        let (kind, result, detail) = match &joined {
            Ok((node, _)) => (Kind::Change, "ok", format!("node {node}")),
            Err(error) => (Kind::Refusal, "denied", error.to_string()),
        };
        let request = "join".to_owned();
        let detail = Some(detail);
        let event = Event {
            address: Some(address.ip()),
            port: "cluster",
            request,
            detail,
            result,
            ..Event::default()
        };
        self.audit.record(kind, event);
        let (node, joined) = joined?;
        self.cluster.peers.metrics.joins.inc();
        tracing::info!(node = %node.short(), %address, "a node has joined");
        postcard::to_vec(&joined).map_err(Failure::other)
    }

    fn admit(&self, request: &JoinRequest) -> Result<(NodeId, Joined), AuthorityError> {
        let local_authority = self.authority();
        let Some((authority, tokens)) = local_authority.as_deref() else {
            return Err(AuthorityError::Refused(
                "the cluster's authority is not on this node: join at the node where the token was made"
                    .to_owned(),
            ));
        };
        // Issue the certificate first, so that a malformed request does not consume the token. It is sent
        // only after the token's use has been written to disk.
        let (node, certificate) = authority.issue(&request.request, CERTIFICATE_LIFETIME)?;
        if self.cluster.is_revoked(&node) {
            return Err(AuthorityError::Refused("this key is revoked: join with a new one".to_owned()));
        }
        tokens.redeem(&request.secret, node, now_ms())?;
        let members = self.seeds_for(node);
        let authority = authority.certificate().to_vec();
        Ok((node, Joined { certificate: certificate.to_vec(), authority, members }))
    }

    /// Renews an expired certificate. The signing request proves possession of the key, and the old
    /// certificate proves membership.
    fn renew_expired(&self, request: &[u8]) -> Result<(NodeId, Vec<u8>), AuthorityError> {
        let refused = |reason: &str| AuthorityError::Refused(reason.to_owned());
        let local_authority = self.authority();
        let Some((authority, _)) = local_authority.as_deref() else {
            return Err(refused("the cluster's authority is not on this node"));
        };
        let renewal: Renewal = postcard::from_bytes(request)
            .map_err(|_| refused("the certificate renewal request is malformed"))?;
        let (node, certificate) = authority.issue(&renewal.csr, CERTIFICATE_LIFETIME)?;
        if velo_authority::public_key(&renewal.certificate)? != node
            || !velo_authority::signed_by(&renewal.certificate, authority.certificate())
        {
            return Err(refused("this key was never certified in this cluster: join with a token"));
        }
        if self.cluster.is_revoked(&node) {
            return Err(refused("this node is revoked: remove its data directory and join with a new token"));
        }
        Ok((node, certificate.to_vec()))
    }

    /// Renews this node's certificate after two thirds of its lifetime, or if it is not valid yet. Never
    /// returns.
    pub(crate) async fn renewal_loop(self: Arc<Self>) {
        loop {
            let identity = self.cluster.identity.load_full();
            self.cluster
                .peers
                .metrics
                .certificate_expiry
                .set(i64::try_from(identity.expires_ms / 1000).unwrap_or(i64::MAX));
            let wait_ms = identity.renew_at_ms().saturating_sub(now_ms());
            if wait_ms > 0 && identity.is_valid(now_ms()) {
                *self.renewal_failure.lock() = None;
                tokio::time::sleep(CHECK_INTERVAL.min(Duration::from_millis(wait_ms))).await;
                continue;
            }
            let renewed = self.renew().await;
            *self.renewal_failure.lock() = renewed.as_ref().err().cloned();
            match renewed {
                Ok(()) => {
                    tracing::info!("renewed the certificate of this node");
                    self.cluster.sync_wanted.notify_one();
                    let new_identity = self.cluster.identity.load_full();
                    if new_identity.renew_at_ms() <= now_ms() || !new_identity.is_valid(now_ms()) {
                        tracing::warn!(
                            "the new certificate is already due for renewal: the clock of a node is wrong"
                        );
                        tokio::time::sleep(CHECK_INTERVAL).await;
                    }
                }
                Err(error) => {
                    let left_s = identity.expires_ms.saturating_sub(now_ms()) / 1000;
                    tracing::warn!(error, left_s, "the certificate was not renewed; retrying soon");
                    // Retry sooner without a valid certificate, because the node cannot open sessions.
                    let delay = if identity.is_valid(now_ms()) { RETRY_DELAY } else { EXPIRED_RETRY_DELAY };
                    tokio::time::sleep(delay).await;
                }
            }
        }
    }

    /// Gets a new certificate for the same key, from the authority here or on another node.
    #[boxed]
    pub async fn renew(&self) -> Result<(), String> {
        let key = velo_authority::read(&self.cluster.paths.node_key()).map_err(|error| error.to_string())?;
        let csr =
            velo_authority::create_csr(&String::from_utf8_lossy(&key)).map_err(|error| error.to_string())?;
        let certificate = match self.authority().as_deref() {
            Some((authority, _)) => {
                let issued = authority.issue(&csr, CERTIFICATE_LIFETIME);
                issued.map_err(|error| error.to_string())?.1.to_vec()
            }
            None => self.request_certificate(csr).await?,
        };
        let path = self.cluster.paths.node_certificate();
        velo_authority::replace(&path, velo_authority::pem(&certificate).as_bytes(), 0o644)
            .map_err(|error| error.to_string())?;
        let identity = Identity::load(self.cluster.paths.data_dir()).map_err(|error| error.to_string())?;
        self.cluster.set_identity(identity);
        self.cluster.velod.reload_identity().await.map_err(|error| error.to_string())
    }

    /// Asks one holder of the authority after the other, until one issues a certificate that is valid now.
    async fn request_certificate(&self, csr: Vec<u8>) -> Result<Vec<u8>, String> {
        let holders = self.authority_holders();
        let mut nodes = holders.clone();
        if !nodes.is_empty() && self.cluster.identity.load().expires_ms <= now_ms() {
            // Gateways relay only for nodes with a session. This node's whole zone may have expired with it.
            let mut others = self.cluster.members();
            others.retain(|member| member.node != self.node && !holders.contains(&member.node));
            others.sort_by_cached_key(|_| getrandom::u32().unwrap_or_default());
            let (near, far): (Vec<_>, Vec<_>) =
                others.into_iter().partition(|member| member.zone == self.cluster.profile.zone);
            for members in [near, far] {
                nodes.extend(members.iter().take(MAX_FORWARDERS).map(|member| member.node));
            }
        }
        let mut last_error = "no known member holds the cluster's authority".to_owned();
        let mut not_yet_valid = None;
        for node in nodes {
            let checked = self.request_from_holder(node, &csr).await.and_then(|certificate| {
                let not_before_ms =
                    self.check_certificate(&certificate).map_err(|error| error.to_string())?;
                Ok((certificate, not_before_ms))
            });
            match checked {
                Ok((certificate, not_before_ms)) if not_before_ms <= now_ms() => return Ok(certificate),
                Ok((certificate, _)) => {
                    not_yet_valid = Some(certificate);
                    last_error =
                        "the new certificate is not yet valid: run `velo doctor` to find the wrong clock"
                            .to_owned();
                }
                Err(error) if holders.contains(&node) => last_error = error,
                Err(error) => tracing::debug!(error, "a forwarded renewal has failed"),
            }
        }
        // A certificate that seems not yet valid is usable if the wrong clock is this node's. Accept it as a
        // last resort, when the current one is about to expire.
        let expires_soon = self.cluster.identity.load().expires_ms <= now_ms() + EXPIRY_MARGIN_MS;
        not_yet_valid.filter(|_| expires_soon).ok_or(last_error)
    }

    async fn request_from_holder(&self, node: NodeId, csr: &[u8]) -> Result<Vec<u8>, String> {
        let peer_request = PeerRequest::Renew { request: csr.to_vec() };
        match self.cluster.peers.request(node, &peer_request, CALL_TIMEOUT).await {
            Ok(PeerResponse::Certificate(certificate)) => Ok(certificate),
            Ok(_) => Err(self.cluster.peers.unexpected(node).to_string()),
            Err(_) if !self.cluster.identity.load().is_valid(now_ms()) => {
                self.request_unauthenticated(node, csr.to_vec()).await
            }
            Err(error) => Err(error.to_string()),
        }
    }

    /// Renews an expired certificate. velod sends the request through the join protocol.
    async fn request_unauthenticated(&self, node: NodeId, request: Vec<u8>) -> Result<Vec<u8>, String> {
        let to_message = |error: AuthorityError| error.to_string();
        let renewal =
            Renewal { csr: request, certificate: own_certificate(&self.cluster.paths).map_err(to_message)? };
        let request = postcard::to_vec(&renewal).map_err(|error| error.to_string())?;
        let request = JoinRequest { version: RENEWAL_VERSION, secret: [0; 16], request };
        let payload = postcard::to_vec(&request).map_err(|error| error.to_string())?;
        // Right after the start, velod may not have the member list yet.
        self.cluster.velod.set_members(self.cluster.members()).await.map_err(|error| error.to_string())?;
        let response = self.cluster.velod.call(node, payload, RENEWAL_TIMEOUT).await;
        response.map_err(|error| {
            let error = error.refusal().unwrap_or_else(|| error.into());
            format!("node {} did not renew the certificate: {error}", self.cluster.describe(&node))
        })
    }

    /// Checks that a received certificate is for this node, signed by the authority, and not expired. Returns
    /// the start of its validity.
    fn check_certificate(&self, der: &[u8]) -> Result<u64, AuthorityError> {
        let identity = self.cluster.identity.load();
        let refused = |reason: &str| {
            AuthorityError::Refused(format!("the received certificate was rejected: {reason}"))
        };
        if velo_authority::public_key(der)? != self.node {
            return Err(refused("it belongs to another key"));
        }
        if !velo_authority::signed_by(der, &identity.authority_certificate) {
            return Err(refused("the cluster's authority has not signed it"));
        }
        let (not_before_ms, expires_ms) = validity_ms(&self.cluster.paths.node_certificate(), der)?;
        if expires_ms <= now_ms() {
            return Err(refused("it has expired"));
        }
        Ok(not_before_ms)
    }
}
