//! Sends a mirror's requests with the credentials of its caller.
//!
//! Package indexes get the caller's `Authorization` header. A container registry first states in a challenge
//! whether it wants that header, or a token from its token server. Every downloading node obtains its own
//! tokens, so a download can outlast them.
//!
//! Source: "Token Authentication Specification" and "OAuth2 Token Authentication" of CNCF Distribution.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use reqwest::header::{
    ACCEPT_ENCODING, AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue, WWW_AUTHENTICATE,
};
use reqwest::{Method, RequestBuilder, Response, StatusCode, Url};
use serde::Deserialize;
use tokio::time::Instant;
use velo_peers::oci::{Challenge, IDENTITY_SCHEME, Route};
use velo_runtime::bounded::BoundedCache;

use super::client::{client, failed, no_redirect_client};
use super::http::{RequestSigner, read_body};
use super::{HttpFile, RemoteError, server};

/// Time for which a token is reused. Tokens last at least 60 s. A longer use would delay revocations.
const TOKEN_LIFETIME: Duration = Duration::from_secs(50);
/// Maximum number of cached tokens.
const MAX_TOKENS: usize = 4096;
/// Maximum size of a token server's response.
const MAX_TOKEN_BYTES: usize = 1 << 20;

/// The header that a registry wants, and the time at which it was obtained.
type TokenSlot = Arc<tokio::sync::Mutex<Option<(Instant, String)>>>;

/// Tokens by registry, repository and credentials.
#[derive(Default)]
pub struct Logins(Mutex<BoundedCache<[String; 3], TokenSlot, MAX_TOKENS>>);

impl Logins {
    /// Returns a file that is read on behalf of the caller with this `Authorization` header.
    pub fn file(&self, url: &str, authorization: Option<String>) -> HttpFile {
        let route = Url::parse(url).ok().and_then(|url| Route::parse(url.path()));
        let repository = route.map(|Route { name, .. }| {
            let key = [server(url), name.clone(), authorization.clone().unwrap_or_default()];
            let mut tokens = self.0.lock();
            let slot = tokens.get(&key).cloned().unwrap_or_default();
            tokens.insert(key, Arc::clone(&slot));
            (name, slot)
        });
        HttpFile::signed(url.to_owned(), url.to_owned(), Arc::new(Login { authorization, repository }))
    }
}

struct Login {
    authorization: Option<String>,
    /// Set if the URL belongs to a container registry.
    repository: Option<(String, TokenSlot)>,
}

#[derive(Deserialize)]
struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
}

/// Sends a request. The client drops the header if it is redirected to another server.
async fn send(
    mut request: RequestBuilder,
    authorization: Option<&str>,
    url: &str,
) -> Result<Response, RemoteError> {
    if let Some(authorization) = authorization {
        request = request.header(AUTHORIZATION, authorization);
    }
    request.send().await.map_err(|error| failed(url, &error))
}

impl Login {
    async fn request_token(
        &self,
        url: &str,
        name: &str,
        challenge: &Challenge,
    ) -> Result<Response, RemoteError> {
        let realm = challenge.get("realm").and_then(|realm| Url::parse(realm).ok());
        let Some(realm) = realm.filter(|realm| realm.scheme() == "https" || url.starts_with("http://"))
        else {
            let reason = "the registry names no token server with HTTPS".to_owned();
            return Err(RemoteError::Failed { url: url.to_owned(), reason });
        };
        let mut target = realm.clone();
        let default_scope = format!("repository:{name}:pull");
        let scopes = challenge.get("scope").unwrap_or(&default_scope).split(' ');
        target
            .query_pairs_mut()
            .extend_pairs(challenge.get("service").map(|service| ("service", service)))
            .extend_pairs(scopes.map(|scope| ("scope", scope)));
        let authorization = self.authorization.as_deref();
        let Some(identity) = authorization.and_then(|value| value.strip_prefix(IDENTITY_SCHEME)) else {
            return send(client().get(target), authorization, realm.as_str()).await;
        };
        let grant = [("grant_type", "refresh_token"), ("client_id", "velo"), ("refresh_token", identity)];
        target.query_pairs_mut().extend_pairs(grant);
        // A redirect would pass the body to another server.
        let request = no_redirect_client()
            .post(realm.clone())
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
            .body(target.query().unwrap_or_default().to_owned());
        send(request, None, realm.as_str()).await
    }
}

async fn read_token(url: &str, response: Response) -> Result<String, RemoteError> {
    let body = read_body(url, response, MAX_TOKEN_BYTES).await?;
    let parsed = serde_json::from_slice::<TokenResponse>(&body).ok();
    let token = parsed.and_then(|body| body.token.filter(|token| !token.is_empty()).or(body.access_token));
    token.ok_or_else(|| RemoteError::Failed {
        url: url.to_owned(),
        reason: "the token server of the registry sent no token".to_owned(),
    })
}

#[async_trait]
impl RequestSigner for Login {
    /// A refusal of the token server is returned as the response.
    async fn send_signed(
        &self,
        method: Method,
        file: &HttpFile,
        mut headers: HeaderMap,
    ) -> Result<Response, RemoteError> {
        headers.entry(ACCEPT_ENCODING).or_insert(HeaderValue::from_static("identity"));
        let url = file.url();
        let authorization = self.authorization.as_deref();
        let request = || client().request(method.clone(), url).headers(headers.clone());
        let has_token = authorization.is_some_and(|value| value.starts_with("Bearer "));
        let Some((name, slot)) = self.repository.as_ref().filter(|_| !has_token) else {
            return send(request(), authorization, url).await;
        };
        let cached = slot.lock().await.clone();
        let current = cached.as_ref().filter(|(obtained, _)| obtained.elapsed() < TOKEN_LIFETIME);
        let response = send(request(), current.map(|(_, header)| header.as_str()), url).await?;
        // The target of a redirect must not choose who receives the credentials.
        let is_from_registry = Url::parse(url).is_ok_and(|url| url.origin() == response.url().origin());
        if response.status() != StatusCode::UNAUTHORIZED || !is_from_registry {
            return Ok(response);
        }
        let challenges = response.headers().get_all(WWW_AUTHENTICATE);
        let bearer = challenges.iter().find_map(|value| Challenge::parse_bearer(value.to_str().ok()?));
        let mut slot = slot.lock().await;
        // A concurrent request may have renewed the token.
        if *slot == cached {
            let header = match (bearer, authorization) {
                (Some(challenge), _) => {
                    let response = self.request_token(url, name, &challenge).await?;
                    if !response.status().is_success() {
                        return Ok(response);
                    }
                    format!("Bearer {}", read_token(url, response).await?)
                }
                (None, Some(authorization)) => authorization.to_owned(),
                (None, None) => return Ok(response),
            };
            *slot = Some((Instant::now(), header));
        }
        let header = slot.as_ref().map(|(_, header)| header.clone());
        drop(slot);
        send(request(), header.as_deref(), url).await
    }
}
