//! The public keys of OpenID Connect issuers.

use std::sync::Arc;
use std::time::Duration;

use jsonwebtoken::DecodingKey;
use jsonwebtoken::jwk::Jwk;
use parking_lot::Mutex;
use reqwest::header::{AUTHORIZATION, HeaderValue};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use velo_peers::access::Trust;
use velo_runtime::bounded::BoundedCache;

/// The age at which keys are fetched again, so that a withdrawn one stops working.
const REFRESH_AGE: Duration = Duration::from_mins(5);
/// The age up to which keys are used while their issuer is down.
const MAX_AGE: Duration = Duration::from_hours(24);
/// The pause between two fetches. Any caller can present an unknown key.
const MIN_INTERVAL: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_DOCUMENT_BYTES: usize = 1 << 20;
const MAX_ISSUERS: usize = 1024;
const ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// A failure to get the keys of an issuer.
#[derive(Debug, Clone, thiserror::Error)]
#[error("cannot get the issuer's keys from {url}: {reason}")]
pub struct IssuerError {
    url: String,
    reason: String,
}

impl IssuerError {
    fn new(url: &str, reason: impl ToString) -> Self {
        Self { url: velo_api::redact_url(url), reason: reason.to_string() }
    }

    fn of_request(url: &str, error: &reqwest::Error) -> Self {
        let causes = std::iter::successors(Some::<&dyn std::error::Error>(error), |error| error.source());
        Self::new(url, causes.last().unwrap_or(error))
    }
}

#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: String,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<serde_json::Value>,
}

/// Keys with their ids.
type Keys = Vec<(Option<String>, DecodingKey)>;

async fn document<T: DeserializeOwned>(client: &reqwest::Client, url: &str) -> Result<T, IssuerError> {
    if !Trust::is_secure(url) {
        return Err(IssuerError::new(url, "it is not encrypted"));
    }
    let failed = |error| IssuerError::of_request(url, &error);
    let mut response = client.get(url).send().await.map_err(failed)?;
    if !response.status().is_success() {
        return Err(IssuerError::new(
            url,
            format!("the status is {}, but the document must be public", response.status()),
        ));
    }
    let mut bytes = Vec::new();
    while bytes.len() <= MAX_DOCUMENT_BYTES
        && let Some(chunk) = response.chunk().await.map_err(failed)?
    {
        bytes.extend(chunk);
    }
    serde_json::from_slice(&bytes).map_err(|error| IssuerError::new(url, error))
}

/// Returns the certificates of the API server and the header with the token, if this node runs in a pod.
fn service_account() -> Option<(String, HeaderValue)> {
    let read = |name| std::fs::read_to_string(format!("{ACCOUNT_DIR}/{name}")).ok();
    Some((read("ca.crt")?, format!("Bearer {}", read("token")?.trim()).parse().ok()?))
}

/// Reads the keys of an issuer. It skips those of unknown types.
pub(super) async fn fetch(trust: &Trust) -> Result<Keys, IssuerError> {
    let issuer = trust.issuer.trim_end_matches('/');
    let failed = |error| IssuerError::of_request(issuer, &error);
    let mut builder =
        velo_origin_client::client_builder().timeout(TIMEOUT).redirect(reqwest::redirect::Policy::none());
    let mut certificates = trust.certificates.clone();
    if trust.keys_url.as_deref() == Some(Trust::IN_CLUSTER_KEYS)
        && let Some((pem, token)) = service_account()
    {
        certificates = Some(pem);
        builder = builder.no_proxy().default_headers([(AUTHORIZATION, token)].into_iter().collect());
    }
    if let Some(pem) = &certificates {
        builder =
            builder.tls_certs_only(reqwest::Certificate::from_pem_bundle(pem.as_bytes()).map_err(failed)?);
    }
    let client = builder.build().map_err(failed)?;
    let url = if let Some(url) = &trust.keys_url {
        url.clone()
    } else {
        let found: Discovery =
            document(&client, &format!("{issuer}/.well-known/openid-configuration")).await?;
        if found.issuer.trim_end_matches('/') != issuer {
            return Err(IssuerError::new(issuer, format!("it calls itself {}", found.issuer)));
        }
        found.jwks_uri
    };
    let keys = document::<KeySet>(&client, &url).await?.keys.into_iter().filter_map(|key| {
        let key: Jwk = serde_json::from_value(key).ok()?;
        Some((key.common.key_id.clone(), DecodingKey::from_jwk(&key).ok()?))
    });
    Ok(keys.collect())
}

#[derive(Default)]
struct Issuer {
    keys: Mutex<Option<(Instant, Keys)>>,
    /// The start and the result of the last fetch. It is locked during a fetch.
    attempt: tokio::sync::Mutex<Option<(Instant, Result<(), IssuerError>)>>,
}

impl Issuer {
    fn keys(&self, id: Option<&String>, max_age: Duration) -> Vec<DecodingKey> {
        let known = self.keys.lock();
        let keys = known.iter().filter(|(at, _)| at.elapsed() < max_age).flat_map(|(_, keys)| keys);
        keys.filter(|(other, _)| id.is_none() || other.as_ref() == id).map(|(_, key)| key.clone()).collect()
    }

    /// Returns the result of a fetch that starts after this call.
    async fn refresh(&self, trust: &Trust) -> Result<(), IssuerError> {
        let called = Instant::now();
        let mut attempt = self.attempt.lock().await;
        match &*attempt {
            Some((started, result)) if *started >= called => return result.clone(),
            Some((started, _)) => tokio::time::sleep_until(*started + MIN_INTERVAL).await,
            None => {}
        }
        let started = Instant::now();
        let result = fetch(trust).await.map(|keys| *self.keys.lock() = Some((started, keys)));
        attempt.insert((started, result)).1.clone()
    }
}

/// The keys of all issuers, by the URL of each, that of its keys, and its certificates.
#[derive(Default)]
pub(super) struct Issuers(Mutex<BoundedCache<[Option<String>; 3], Arc<Issuer>, MAX_ISSUERS>>);

impl Issuers {
    fn issuer(&self, trust: &Trust) -> Arc<Issuer> {
        let key = [Some(trust.issuer.clone()), trust.keys_url.clone(), trust.certificates.clone()];
        let mut issuers = self.0.lock();
        let issuer = issuers.get(&key).cloned().unwrap_or_default();
        issuers.insert(key, Arc::clone(&issuer));
        issuer
    }

    /// Returns the keys with an id, or all keys.
    pub(super) async fn keys(
        &self,
        trust: &Trust,
        id: Option<&String>,
    ) -> Result<Vec<DecodingKey>, IssuerError> {
        let issuer = self.issuer(trust);
        let known = issuer.keys(id, MAX_AGE);
        // One request at a time waits for an issuer that may be down.
        if !issuer.keys(id, REFRESH_AGE).is_empty() || !known.is_empty() && issuer.attempt.try_lock().is_err()
        {
            return Ok(known);
        }
        let has_failed = issuer
            .attempt
            .try_lock()
            .is_ok_and(|attempt| matches!(&*attempt, Some((at, Err(_))) if at.elapsed() < REFRESH_AGE));
        if has_failed && !known.is_empty() {
            return Ok(known);
        }
        match issuer.refresh(trust).await {
            Err(error) if known.is_empty() => Err(error),
            _ => Ok(issuer.keys(id, MAX_AGE)),
        }
    }
}
