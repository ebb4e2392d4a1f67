//! Authorises requests to the XML API of Google Cloud Storage.

use std::path::PathBuf;
use std::time::Duration;

use object_store::gcp::{GcpCredentialProvider, GoogleCloudStorageBuilder, GoogleConfigKey as Key};
use reqsign_core::time::Timestamp;
use reqsign_core::{Context, ProvideCredential as _};
use reqsign_google::{StaticCredentialProvider, Token};
use reqwest::header::{ACCEPT_ENCODING, AUTHORIZATION, HeaderValue};
use reqwest::{Response, StatusCode};
use serde::Deserialize;
use velo_config::BucketSettings;

use super::request::Request;
use super::settings::{
    TokenHistory, explain, is_on, read_secret, secret_value, token_options, token_retries,
};
use crate::RemoteError;

/// Time before its expiry at which a federated token is renewed.
const RENEWAL_MARGIN: Duration = Duration::from_secs(120);

/// The fields of a credentials file that decide how it is used.
#[derive(Default, Deserialize)]
#[serde(default)]
struct CredentialsFile {
    r#type: String,
    gcs_base_url: Option<String>,
}

enum Tokens {
    Anonymous,
    /// A key, a user's login, or the identity of the machine.
    Direct(GcpCredentialProvider),
    Federated(Box<Federation>),
}

/// An identity that is exchanged for a token. `object_store` does not know these.
struct Federation {
    provider: StaticCredentialProvider,
    context: Context,
    token: tokio::sync::Mutex<Option<Token>>,
}

impl Federation {
    async fn bearer(&self) -> reqsign_core::Result<String> {
        let mut token = self.token.lock().await;
        let is_due =
            |token: &Token| token.expires_at().is_some_and(|time| time < Timestamp::now() + RENEWAL_MARGIN);
        if token.as_ref().is_none_or(is_due) {
            *token = self
                .provider
                .provide_credential(&self.context)
                .await?
                .and_then(|found| found.token().cloned());
        }
        let bearer = token.as_ref().map(|token| token.access_token().to_owned());
        bearer.ok_or_else(|| reqsign_core::Error::unexpected("the exchange gave no token"))
    }
}

pub(super) struct Google {
    pub(super) base_url: String,
    tokens: Tokens,
    history: TokenHistory,
}

impl Google {
    pub(super) fn open(name: &str, settings: &BucketSettings) -> Result<Self, RemoteError> {
        let url = &settings.url;
        let environment = GoogleCloudStorageBuilder::from_env();
        let endpoint = settings.endpoint.clone().or_else(|| environment.get_config_value(&Key::BaseUrl));
        let builder = match &settings.credentials_file {
            Some(path) => {
                GoogleCloudStorageBuilder::new().with_application_credentials(path.to_string_lossy())
            }
            None => environment,
        };
        let variable = |key| builder.get_config_value(&key);
        let of_gcloud =
            std::env::home_dir().map(|home| home.join(".config/gcloud/application_default_credentials.json"));
        let path = variable(Key::ServiceAccount)
            .or_else(|| variable(Key::ApplicationCredentials))
            .map(PathBuf::from);
        let text = match (variable(Key::ServiceAccountKey), path.or(of_gcloud.filter(|path| path.exists()))) {
            (None, Some(path)) if variable(Key::BearerToken).is_none() => read_secret(url, &path)?,
            (key, _) => key.unwrap_or_default(),
        };
        // The builder reports an invalid file.
        let file: CredentialsFile = serde_json::from_str(&text).unwrap_or_default();
        let tokens = if settings.anonymous.unwrap_or(is_on(variable(Key::SkipSignature))) {
            Tokens::Anonymous
        } else if file.r#type.starts_with("external_account") || file.r#type == "impersonated_service_account"
        {
            let provider = StaticCredentialProvider::new(text);
            Tokens::Federated(Box::new(Federation {
                provider,
                context: crate::credentials::context(),
                token: None.into(),
            }))
        } else {
            let store = builder
                .with_bucket_name(name)
                .with_client_options(token_options())
                .with_retry(token_retries())
                .build();
            Tokens::Direct(
                store
                    .map_err(|error| RemoteError::unconfigured(url, &explain(url, &error)))?
                    .credentials()
                    .clone(),
            )
        };
        Ok(Self::new(name, endpoint.or(file.gcs_base_url), tokens))
    }

    /// Uses the key of a caller's service account. The other fields of such a file can name servers, files and commands.
    pub(super) fn for_caller(name: &str, settings: &BucketSettings, json: &str) -> Result<Self, RemoteError> {
        let mut key: serde_json::Map<String, serde_json::Value> =
            serde_json::from_str(json).unwrap_or_default();
        key.retain(|field, _| ["client_email", "private_key", "private_key_id"].contains(&field.as_str()));
        let builder = GoogleCloudStorageBuilder::new()
            .with_service_account_key(serde_json::Value::Object(key).to_string());
        let store =
            builder.with_bucket_name(name).with_client_options(token_options()).build().map_err(|_| {
                RemoteError::Url(format!(
                    "the key for `{}` is invalid: give the JSON key of a service account",
                    settings.url
                ))
            })?;
        let general = || GoogleCloudStorageBuilder::from_env().get_config_value(&Key::BaseUrl);
        Ok(Self::new(
            name,
            settings.endpoint.clone().or_else(general),
            Tokens::Direct(store.credentials().clone()),
        ))
    }

    fn new(name: &str, endpoint: Option<String>, tokens: Tokens) -> Self {
        let endpoint = endpoint.as_deref().unwrap_or("https://storage.googleapis.com").trim_end_matches('/');
        Self { base_url: format!("{endpoint}/{name}"), tokens, history: TokenHistory::default() }
    }

    async fn send_once(&self, mut request: Request) -> Result<Response, RemoteError> {
        let url = &request.url;
        let bearer = match &self.tokens {
            Tokens::Anonymous => String::new(),
            Tokens::Direct(provider) => {
                self.history.record(url, provider.get_credential().await)?.bearer.clone()
            }
            Tokens::Federated(federation) => self.history.record(url, federation.bearer().await)?,
        };
        if !bearer.is_empty() {
            request.headers.insert(AUTHORIZATION, secret_value(url, &format!("Bearer {bearer}"))?);
        }
        request.send().await
    }

    pub(super) async fn send(
        &self,
        mut request: Request,
        reads_object: bool,
    ) -> Result<Response, RemoteError> {
        if reads_object {
            // Otherwise the service unpacks an object that is stored with gzip, without its ranges, size and checksum.
            request.headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
        }
        let response = self.send_once(request.clone()).await?;
        match &self.tokens {
            Tokens::Federated(federation) if response.status() == StatusCode::UNAUTHORIZED => {
                federation.token.lock().await.take();
                self.send_once(request).await
            }
            _ => Ok(response),
        }
    }
}
