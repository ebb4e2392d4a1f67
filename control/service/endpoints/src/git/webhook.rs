//! Webhooks of GitHub, GitLab and Gitea. An event only triggers a fetch, so a replayed one is harmless.

use std::sync::Arc;

use aws_lc_rs::hmac;
use axum::body::Body;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use velo_http_server::ApiError;
use velo_repositories::Repositories;

use super::body::read_body;
use super::request::{GitRequest, matches_secret};

/// GitHub and Gitea sign the body, and GitLab sends the secret itself.
fn is_authentic(request: &GitRequest, body: &[u8], secret: &str) -> bool {
    let signature =
        request.header("x-hub-signature-256").strip_prefix("sha256=").and_then(|hex| hex::decode(hex).ok());
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    signature.is_some_and(|signature| hmac::verify(&key, body, &signature).is_ok())
        || matches_secret(request.header("x-gitlab-token").as_bytes(), secret)
}

pub(super) async fn handle(
    repositories: &Repositories,
    request: &GitRequest,
    body: Body,
) -> Result<Response, ApiError> {
    let denied = || {
        ApiError::new(
            StatusCode::FORBIDDEN,
            "denied",
            "a webhook needs the node's `repositories.webhook_secret`",
        )
    };
    let secret =
        Some(&repositories.settings.webhook_secret).filter(|secret| !secret.is_empty()).ok_or_else(denied)?;
    let body = read_body(body).await?;
    if !is_authentic(request, &body, secret) {
        return Err(denied());
    }
    let mirrors = Arc::clone(&repositories.mirrors);
    let mut name = request.name.clone();
    if let Some((source, _)) = mirrors.sources.get(name.as_str()).await?
        && source.settings.is_prefix()
    {
        let event: serde_json::Value = serde_json::from_slice(&body)
            .map_err(|_| ApiError::invalid("set the content type of the webhook to JSON"))?;
        match ["project", "repository"].iter().find_map(|key| source.name_of(&name, &event[key])) {
            Some(repository) => name = repository,
            None => return Ok(StatusCode::NO_CONTENT.into_response()),
        }
    }
    let upstream = mirrors.sources.upstream(&name).await?;
    let upstream = upstream.ok_or_else(|| ApiError::not_found(format!("`{name}` follows no forge")))?;
    if upstream.source.settings.organisation.is_none() && repositories.head(&upstream.name).is_none() {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    // Forges wait only a few seconds for the response.
    velo_runtime::spawn(async move { mirrors.refresh(&upstream).await });
    Ok(StatusCode::ACCEPTED.into_response())
}
