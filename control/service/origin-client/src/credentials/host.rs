//! Gives `reqsign` the environment, the files, the HTTP client and the cryptography of this process.

use std::sync::OnceLock;
use std::time::Duration;

use aws_lc_rs::{digest, hmac};
use axum::http::{Request, Response};
use bytes::Bytes;
use reqsign_core::crypto::CryptoProvider;
use reqsign_core::{Context, Error, FileRead, HttpSend, Result, StaticEnv};
use reqwest::Client;
use reqwest::redirect::Policy;

use crate::causes::error_chain;
use crate::{CONNECT_TIMEOUT, STALL_TIMEOUT, ca_bundle, client_builder};

/// Maximum size of a response with credentials.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// Returns the context of this process. An empty variable counts as unset.
pub(crate) fn context() -> Context {
    let envs = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty());
    Context::new()
        .with_env(StaticEnv { home_dir: std::env::home_dir(), envs: envs.collect() })
        .with_file_read(Files)
        .with_http_send(Http::new(CONNECT_TIMEOUT))
        .with_crypto(AwsLc)
}

/// Reads without suspending, so that synchronous code can load a profile. The files are small and rarely read.
#[derive(Debug)]
struct Files;

impl FileRead for Files {
    async fn file_read(&self, path: &str) -> Result<Vec<u8>> {
        let content = std::fs::read(path).inspect_err(|error| {
            // `reqsign` treats an unreadable file like a missing one.
            if error.kind() != std::io::ErrorKind::NotFound {
                tracing::warn!(path, %error, "a file with credentials or their settings cannot be read");
            }
        });
        Ok(content?)
    }
}

/// The client for services that issue credentials.
#[derive(Debug)]
pub(super) struct Http {
    connect_timeout: Duration,
    /// Created on demand, because most nodes never need it.
    client: OnceLock<Client>,
}

impl Http {
    pub(super) fn new(connect_timeout: Duration) -> Self {
        Self { connect_timeout, client: OnceLock::new() }
    }

    fn client(&self) -> &Client {
        self.client.get_or_init(|| {
            // A redirect would carry the token of a request to another host.
            let builder = ca_bundle::add_to_builder(client_builder()).redirect(Policy::none());
            let builder = builder.connect_timeout(self.connect_timeout).timeout(STALL_TIMEOUT);
            builder.build().expect("the default TLS configuration is valid")
        })
    }
}

impl HttpSend for Http {
    async fn http_send(&self, request: Request<Bytes>) -> Result<Response<Bytes>> {
        let host = request.uri().host().unwrap_or_default().to_owned();
        let failed = |error: reqwest::Error| {
            let reason = error_chain(&error.without_url());
            // Some providers drop the cause.
            tracing::info!(host, reason, "a request for credentials failed");
            Error::unexpected(reason).set_retryable(true)
        };
        let request = reqwest::Request::try_from(request).map_err(failed)?;
        let mut received = self.client().execute(request).await.map_err(failed)?;
        let mut body = Vec::new();
        while let Some(chunk) = received.chunk().await.map_err(failed)? {
            body.extend_from_slice(&chunk);
            if body.len() > MAX_RESPONSE_BYTES {
                return Err(Error::unexpected(format!(
                    "the response has more than {MAX_RESPONSE_BYTES} bytes"
                )));
            }
        }
        let mut response = Response::new(Bytes::from(body));
        *response.status_mut() = received.status();
        *response.headers_mut() = std::mem::take(received.headers_mut());
        Ok(response)
    }
}

#[derive(Debug)]
struct AwsLc;

fn array<const N: usize>(output: impl AsRef<[u8]>) -> [u8; N] {
    output.as_ref().try_into().expect("the algorithm determines the length")
}

impl CryptoProvider for AwsLc {
    fn sha1(&self, input: &[u8]) -> Result<[u8; 20]> {
        Ok(array(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, input)))
    }

    fn sha256(&self, input: &[u8]) -> Result<[u8; 32]> {
        Ok(array(digest::digest(&digest::SHA256, input)))
    }

    fn hmac_sha1(&self, key: &[u8], input: &[u8]) -> Result<[u8; 20]> {
        Ok(array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, key), input)))
    }

    fn hmac_sha256(&self, key: &[u8], input: &[u8]) -> Result<[u8; 32]> {
        Ok(array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), input)))
    }
}
