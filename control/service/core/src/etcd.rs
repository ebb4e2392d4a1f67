//! The etcd client, with which repositories and names fence their writers.
//!
//! Requests use the JSON gateway of etcd (`/v3/kv/txn` and others), where keys and values are Base64 and
//! numbers are text. The gateway does not forward names of client certificates. If etcd has users, a
//! certificate opens the connection and the password identifies the user.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use reqwest::header::AUTHORIZATION;
use reqwest::{Certificate, Client, Identity, StatusCode};
use serde_json::{Value, json};
use velo_origin_client::{client, redact_urls_in};
use velo_runtime::boxed;

/// Timeout of a request to one etcd member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// A client of an etcd cluster.
pub struct EtcdClient {
    urls: Vec<String>,
    /// An error if the TLS files cannot be read.
    client: Result<Client, String>,
    /// Name and password.
    user: Option<(String, String)>,
    /// The cached authentication token.
    token: Mutex<Option<String>>,
    /// Prefix of all keys.
    prefix: String,
    /// Index of the member that responded last.
    preferred: AtomicUsize,
}

/// Builds the HTTP client with the configured certificates, if any.
fn client_for(config: &velo_config::Repositories) -> Result<Client, String> {
    let identity = &config.etcd_identity;
    let authorities = &config.etcd_authorities;
    if identity.as_os_str().is_empty() && authorities.as_os_str().is_empty() {
        return Ok(client().clone());
    }
    let invalid = |key: &str, path: &Path, error: &dyn std::fmt::Display| {
        format!("`repositories.{key}`: {} cannot be used: {error}", path.display())
    };
    let mut builder = velo_origin_client::client_builder();
    if !identity.as_os_str().is_empty() {
        let invalid = |error: &dyn std::fmt::Display| invalid("etcd_identity", identity, error);
        let pem = velo_config::text::read_pem(identity).map_err(|error| invalid(&error))?;
        builder = builder.identity(Identity::from_pem(&pem).map_err(|error| invalid(&error))?);
    }
    if !authorities.as_os_str().is_empty() {
        let invalid = |error: &dyn std::fmt::Display| invalid("etcd_authorities", authorities, error);
        let pem = velo_config::text::read_pem(authorities).map_err(|error| invalid(&error))?;
        let certificates = Certificate::from_pem_bundle(&pem).map_err(|error| invalid(&error))?;
        if certificates.is_empty() {
            return Err(invalid(&"no certificate found"));
        }
        builder = builder.tls_certs_only(certificates);
    }
    builder.build().map_err(|error| error.to_string())
}

/// Returns whether the error means that the token has expired or etcd's users have changed.
fn is_stale_token(status: StatusCode, message: &str) -> bool {
    status == StatusCode::UNAUTHORIZED
        || ["invalid auth token", "user name is empty", "revision of auth store is old"]
            .iter()
            .any(|stale| message.contains(stale))
}

impl EtcdClient {
    /// Returns `None` if no etcd is configured.
    pub fn new(config: &velo_config::Repositories, cluster: &[u8; 32]) -> Option<Self> {
        let urls: Vec<String> = config.etcd.iter().map(|url| url.trim_end_matches('/').to_owned()).collect();
        if urls.is_empty() {
            return None;
        }
        let client = client_for(config);
        if let Err(error) = &client {
            tracing::error!("{error}");
        }
        let user =
            (!config.etcd_user.is_empty()).then(|| (config.etcd_user.clone(), config.etcd_password.clone()));
        let prefix = format!("velo/{}/", hex::encode(cluster));
        Some(Self { urls, client, user, token: Mutex::default(), prefix, preferred: AtomicUsize::new(0) })
    }

    /// Sends one request to one member.
    async fn post(
        &self,
        url: &str,
        body: &Value,
        token: Option<&str>,
    ) -> Result<Value, (StatusCode, String)> {
        let failed = |reason: String| (StatusCode::SERVICE_UNAVAILABLE, reason);
        let client = self.client.as_ref().map_err(|reason| failed(reason.clone()))?;
        let mut request = client.post(url).timeout(REQUEST_TIMEOUT).body(body.to_string());
        if let Some(token) = token {
            request = request.header(AUTHORIZATION, token);
        }
        let response = async {
            let response = request.send().await?;
            let status = response.status();
            Ok::<_, reqwest::Error>((status, response.bytes().await?))
        };
        match response.await {
            Ok((status, text)) if status.is_success() => serde_json::from_slice(&text)
                .map_err(|error| failed(format!("{url} returned invalid JSON: {error}"))),
            Ok((status, text)) => {
                let message = String::from_utf8_lossy(&text).chars().take(300).collect::<String>();
                Err((status, format!("{url}: {status}: {}", message.trim())))
            }
            Err(error) => Err(failed(error.to_string())),
        }
    }

    /// Returns the authentication token, or `None` if authentication is not in use.
    async fn log_in(&self, url: &str) -> Result<Option<String>, (StatusCode, String)> {
        let Some((name, password)) = &self.user else { return Ok(None) };
        if let Some(token) = self.token.lock().clone() {
            return Ok(Some(token));
        }
        let body = json!({ "name": name, "password": password });
        match self.post(&format!("{url}/v3/auth/authenticate"), &body, None).await {
            Ok(response) => {
                let token = response["token"].as_str().map(str::to_owned);
                self.token.lock().clone_from(&token);
                Ok(token)
            }
            Err((_, reason)) if reason.contains("authentication is not enabled") => Ok(None),
            Err((status, reason)) => {
                Err((status, format!("{reason}; see `repositories.etcd_user` and `etcd_password`")))
            }
        }
    }

    /// Sends a request to the first member that accepts it. The error is the last member's reason.
    #[boxed]
    pub async fn call(&self, path: &str, body: &Value) -> Result<Value, String> {
        let first = self.preferred.load(Ordering::Relaxed);
        let mut reason = String::new();
        for index in (0..self.urls.len()).map(|offset| (first + offset) % self.urls.len()) {
            let url = &self.urls[index];
            // An expired token is replaced once.
            for is_last_attempt in [false, true] {
                let token = match self.log_in(url).await {
                    Ok(token) => token,
                    Err((_, login_error)) => {
                        reason = login_error;
                        break;
                    }
                };
                match self.post(&format!("{url}/v3/{path}"), body, token.as_deref()).await {
                    Ok(response) => {
                        self.preferred.store(index, Ordering::Relaxed);
                        return Ok(response);
                    }
                    Err((status, message)) => {
                        let retry = !is_last_attempt && token.is_some() && is_stale_token(status, &message);
                        reason = message;
                        if !retry {
                            break;
                        }
                        *self.token.lock() = None;
                    }
                }
            }
        }
        Err(redact_urls_in(&reason))
    }

    /// Returns the encoded key for a path below the cluster's prefix.
    pub fn key(&self, path: &str) -> String {
        STANDARD.encode(format!("{}{path}", self.prefix))
    }

    /// Replaces the login token.
    #[cfg(feature = "testing")]
    pub fn set_token(&self, token: &str) {
        *self.token.lock() = Some(token.to_owned());
    }
}
