//! The caller of a request: its access token, the check of its rights, and its line in the audit log.
//!
//! [`identify`] wraps every port. It takes an access token out of the request, so that no handler can pass one on to an
//! upstream server. It refuses a token that is not valid, and ends the bodies of a request when its token ends. A caller
//! without a token has no limits here: the port admits it by its own keys and settings.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{ConnectInfo, FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;
use prometheus::IntCounter;
use velo_core::Core;
use velo_core::access::Access;
use velo_core::audit::{Event, Kind};
use velo_peers::access::{Right, Secret, Token, TokenId, Validity};
use velo_runtime::boxed;

use super::error::ApiError;
use super::peer::{ConnectionAddresses, UnixPeer, user_name};

const MAX_FORWARDED_CHARS: usize = 128;

/// The properties of a port.
#[derive(Clone, Copy)]
pub struct Port {
    /// The name in the audit log.
    pub name: &'static str,
    /// The paths that ignore tokens.
    pub public_paths: &'static [&'static str],
    /// Formats a refusal for the port's clients.
    pub format_error: fn(ApiError) -> Response,
}

/// The facts that handlers add for the audit log.
struct Notes {
    kind: Kind,
    key: Option<&'static str>,
    detail: Option<String>,
    /// The request's path without its secrets.
    request: String,
    is_unauthenticated: bool,
}

struct Visit {
    access: Arc<Access>,
    port: &'static str,
    addresses: Option<ConnectionAddresses>,
    unix_user: Option<u32>,
    /// The header of a proxy, which any client can send too.
    forwarded_for: Option<String>,
    /// The header from which the token was taken.
    authorization: Option<HeaderValue>,
    token: OnceLock<(TokenId, Arc<Token>)>,
    user: OnceLock<Option<String>>,
    notes: Mutex<Notes>,
}

/// The caller of one request. Clones share it.
#[derive(Clone)]
pub struct Caller(Arc<Visit>);

impl<S: Send + Sync> FromRequestParts<S> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let unchecked =
            || ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "io", "this port identifies no callers");
        parts.extensions.get().cloned().ok_or_else(unchecked)
    }
}

impl Caller {
    /// Returns the tokens, authors and settings of the node.
    pub fn access(&self) -> &Access {
        &self.0.access
    }

    /// Returns the id of the caller's token.
    pub fn token_id(&self) -> Option<TokenId> {
        self.0.token.get().map(|(id, _)| *id)
    }

    /// Returns the caller's token.
    pub fn token(&self) -> Option<&Arc<Token>> {
        self.0.token.get().map(|(_, token)| token)
    }

    /// Returns the header that contained the token, for a response to the caller itself.
    pub fn authorization(&self) -> Option<&HeaderValue> {
        self.0.authorization.as_ref()
    }

    /// Makes this the caller with a token whose possession it has proved. Fails if the token has ended.
    #[boxed]
    pub async fn assume(&self, id: TokenId) -> Result<(), ApiError> {
        let (token, validity) = self.access().tokens.find(id).await.ok_or_else(|| self.unknown_token())?;
        let (_, token) = self.0.token.get_or_init(|| (id, Arc::new(token)));
        let state = match validity {
            Validity::Valid => return Ok(()),
            Validity::Expired => "has expired",
            Validity::Revoked => "was revoked",
        };
        let reason = format!("the token `{}` {state}: ask for a new one", token.label);
        Err(self.error(StatusCode::UNAUTHORIZED, reason))
    }

    fn unknown_token(&self) -> ApiError {
        let reason = "this cluster has no such access token: check the token and the server's address";
        self.error(StatusCode::UNAUTHORIZED, reason.to_owned())
    }

    async fn authenticate(&self, secret: &Secret) -> Result<(), ApiError> {
        let found = self.access().tokens.find(secret.id()).await;
        found.filter(|(token, _)| token.verifier.accepts(secret)).ok_or_else(|| self.unknown_token())?;
        self.assume(secret.id()).await
    }

    /// Returns whether the caller has a right on a name or URL.
    pub fn may(&self, right: Right, subject: &str) -> bool {
        self.token().is_none_or(|token| token.allows(right, subject))
    }

    /// Returns whether the caller has a right on all names.
    pub fn may_all(&self, right: Right) -> bool {
        self.token().is_none_or(|token| token.allows_all(right))
    }

    /// Fails unless the caller has a right on a name or URL. The error does not depend on whether that exists.
    pub fn require(&self, right: Right, subject: &str) -> Result<(), ApiError> {
        if self.may(right, subject) {
            return Ok(());
        }
        let shown = if subject.contains("://") { velo_api::redact_url(subject) } else { subject.to_owned() };
        Err(self.refuse(format!("{right} `{shown}`")))
    }

    /// Returns the refusal of an action, such as "read `x`".
    pub fn refuse(&self, action: impl std::fmt::Display) -> ApiError {
        let Some(token) = self.token() else {
            return self.error(StatusCode::FORBIDDEN, format!("cannot {action}"));
        };
        let rights = Vec::from_iter(token.grants.iter().map(|grant| format!("{} {}", grant.right, grant.on)));
        let reason =
            format!("the token `{}` may not {action}; its rights are: {}", token.label, rights.join(", "));
        self.error(StatusCode::FORBIDDEN, reason)
    }

    fn error(&self, status: StatusCode, reason: String) -> ApiError {
        self.add_detail(&reason);
        ApiError::new(status, "denied", reason)
    }

    /// Sets the file of the audit log for this request. The default is that of reads.
    pub fn log_as(&self, kind: Kind) {
        self.0.notes.lock().kind = kind;
        if kind != Kind::Read {
            // The client may have left by the time of the line.
            self.user();
        }
    }

    /// Records the caller as an author of a name that it has changed by S3. The first such request for each version counts as
    /// a change in the audit log.
    pub fn record_upload(&self, name: &velo_peers::refs::RefName) {
        if let Some(version) = self.access().authors.record_upload(name, self.who()) {
            self.log_as(Kind::Change);
            self.add_detail(format_args!("changes {name} for version {version}"));
        }
    }

    /// Records the setting or file whose secret the caller has presented.
    pub fn used_key(&self, key: &'static str) {
        self.0.notes.lock().key = Some(key);
    }

    /// Adds a text without secrets to the line in the audit log.
    pub fn add_detail(&self, text: impl std::fmt::Display) {
        let detail = &mut self.0.notes.lock().detail;
        *detail =
            Some(detail.as_ref().map_or_else(|| text.to_string(), |earlier| format!("{earlier}; {text}")));
    }

    /// Replaces the method and path in the audit log, if the path is a secret or incomplete.
    pub fn log_request(&self, request: String) {
        self.0.notes.lock().request = request;
    }

    /// Marks a 401 as the usual start of a login, which is no refusal.
    pub fn expect_challenge(&self) {
        self.0.notes.lock().is_unauthenticated = true;
    }

    fn user(&self) -> Option<&String> {
        let find = || self.0.unix_user.or_else(|| self.0.addresses?.user_id()).map(user_name);
        self.0.user.get_or_init(find).as_ref()
    }

    /// Describes the caller for people.
    pub fn who(&self) -> String {
        if let Some(token) = self.token() {
            return format!("token {}", token.label);
        }
        let key = self.0.notes.lock().key;
        self.user().map_or_else(|| key.unwrap_or("anonymous").to_owned(), |user| format!("user {user}"))
    }

    fn write_line(&self, status: Option<StatusCode>) {
        let (audit, mut notes) = (&self.access().audit, self.0.notes.lock());
        let (kind, result) = match status {
            Some(StatusCode::UNAUTHORIZED) if notes.is_unauthenticated => (Kind::Read, "denied"),
            Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => (Kind::Refusal, "denied"),
            Some(status) if status.is_client_error() || status.is_server_error() => (notes.kind, "failed"),
            Some(_) => (notes.kind, "ok"),
            None => (notes.kind, "unknown"),
        };
        if !audit.includes(kind) {
            return;
        }
        let event = Event {
            token: self.token().map(|token| token.label.clone()),
            token_id: self.token_id().map(|id| id.to_string()),
            key: notes.key,
            user: self.user().cloned(),
            address: self.0.addresses.map(|addresses| addresses.peer.ip().to_canonical()),
            forwarded_for: self.0.forwarded_for.as_deref().map(|text| Secret::redact(text).to_string()),
            port: self.0.port,
            request: std::mem::take(&mut notes.request),
            detail: notes.detail.take(),
            result,
            status: status.map(|status| status.as_u16()),
        };
        audit.record(kind, event);
    }
}

/// Writes a request's line when it is dropped, so that a client cannot hide a change by disconnecting.
struct PendingLine {
    caller: Caller,
    status: Option<StatusCode>,
}

impl Drop for PendingLine {
    fn drop(&mut self) {
        self.caller.write_line(self.status);
    }
}

/// A body that fails once the caller's token has ended.
struct GuardedBody {
    body: Body,
    caller: Caller,
}

impl HttpBody for GuardedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self { body, caller } = self.get_mut();
        let frame = ready!(Pin::new(body).poll_frame(context));
        let has_ended =
            frame.is_some() && caller.token_id().is_some_and(|id| !caller.access().tokens.is_valid(id));
        Poll::Ready(if has_ended { Some(Err(axum::Error::new("the token has ended"))) } else { frame })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Finds an access token in a header of any scheme, also as the user or password of `Basic`.
fn find_secret(authorization: &HeaderValue) -> Option<Secret> {
    let text = String::from_utf8_lossy(authorization.as_bytes());
    let decoded = || BASE64_STANDARD.decode(text.split_whitespace().nth(1)?).ok();
    Secret::find(&text).or_else(|| Secret::find(&String::from_utf8_lossy(&decoded()?)))
}

/// Gives the handlers of a port their [`Caller`], and logs its requests.
pub fn identify(router: Router, core: &Core, port: Port) -> Router {
    router.layer(from_fn_with_state(
        (Arc::clone(&core.access), core.metrics.http_refused.clone(), port),
        handle,
    ))
}

async fn handle(
    State((access, refused, port)): State<(Arc<Access>, IntCounter, Port)>,
    mut request: Request,
    next: Next,
) -> Response {
    let secret = request.headers().get_all(header::AUTHORIZATION).iter().find_map(find_secret);
    let (kind, text) = (Kind::Read, format!("{} {}", request.method(), request.uri().path()));
    let caller = Caller(Arc::new(Visit {
        access,
        port: port.name,
        addresses: request.extensions().get().copied(),
        unix_user: request.extensions().get::<ConnectInfo<UnixPeer>>().and_then(|peer| peer.0.0),
        forwarded_for: request.headers().get("x-forwarded-for").map(|value| {
            String::from_utf8_lossy(value.as_bytes()).chars().take(MAX_FORWARDED_CHARS).collect()
        }),
        authorization: secret.as_ref().and_then(|_| request.headers_mut().remove(header::AUTHORIZATION)),
        token: OnceLock::new(),
        user: OnceLock::new(),
        notes: Mutex::new(Notes { kind, key: None, detail: None, request: text, is_unauthenticated: false }),
    }));
    let mut line = PendingLine { caller: caller.clone(), status: None };
    let authenticated = match secret.filter(|_| !port.public_paths.contains(&request.uri().path())) {
        Some(secret) => caller.authenticate(&secret).await,
        None => Ok(()),
    };
    let guard = |body| Body::new(GuardedBody { body, caller: caller.clone() });
    let response = match authenticated {
        Ok(()) => {
            request.extensions_mut().insert(caller.clone());
            next.run(request.map(guard)).await
        }
        Err(error) => {
            refused.inc();
            (port.format_error)(error)
        }
    };
    line.status = Some(response.status());
    if caller.token().is_some() && response.status().is_success() { response.map(guard) } else { response }
}
