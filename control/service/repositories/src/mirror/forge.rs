//! Requests to a forge with the credentials of a mirror: Git commands, and downloads of Git LFS files.

use std::collections::HashMap;
use std::process::Stdio;

use reqwest::header::{ACCEPT, CONTENT_TYPE};
use reqwest::{RequestBuilder, Response};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use velo_git::{Git, LfsPointer, LfsStore, RemoteUrl};
use velo_origin_client::{client, redact_url, redact_urls_in, request_failed};

use super::sources::{Source, Upstream, resource_url};
use crate::error::{RepositoryError, blocking};

/// The media type of the Git LFS API.
pub const LFS_JSON: &str = "application/vnd.git-lfs+json";
const MAX_JSON_BYTES: usize = 32 << 20;
/// Reads credentials from the environment, which other users cannot see.
const CREDENTIAL_HELPER: &str =
    r#"!f() { printf 'username=%s\npassword=%s\n' "$FORGE_USER" "$FORGE_PASSWORD"; }; f"#;
const SETTINGS: [&str; 5] = [
    // Gives up on a forge that sends nothing.
    "http.lowSpeedLimit=1",
    "http.lowSpeedTime=60",
    // One pack needs one flush.
    "fetch.unpackLimit=1",
    "protocol.version=2",
    "fetch.showForcedUpdates=false",
];

fn origin(url: &str) -> String {
    RemoteUrl::parse(url).map(|url| url.origin).unwrap_or_default()
}

/// Runs a Git command that contacts the forge, and returns its output.
pub(super) async fn run_git(
    git: &Git,
    source: &Source,
    arguments: &[&str],
    input: &str,
) -> Result<Vec<u8>, RepositoryError> {
    let mut command = tokio::process::Command::from(git.command(&[]));
    command.envs(
        std::env::vars_os().filter(|(name, _)| name.to_string_lossy().to_lowercase().ends_with("_proxy")),
    );
    // Git must trust the same authorities as the HTTP client.
    for (from, to) in [("SSL_CERT_FILE", "GIT_SSL_CAINFO"), ("SSL_CERT_DIR", "GIT_SSL_CAPATH")] {
        command.envs(std::env::var_os(from).map(|value| (to, value)));
    }
    let origin = origin(&source.settings.url);
    if let Some((user, password)) = &source.credentials {
        // The scope keeps the credentials from the target of a redirect.
        command.arg("-c").arg(format!("credential.{origin}.helper={CREDENTIAL_HELPER}"));
        command.env("FORGE_USER", user).env("FORGE_PASSWORD", password);
    }
    command.args(SETTINGS.iter().flat_map(|setting| ["-c", setting])).args(arguments);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn()?;
    let mut stdin = child.stdin.take().expect("a pipe");
    // If Git stops reading, its exit status reports the reason.
    let write = async move { stdin.write_all(input.as_bytes()).await };
    let output = tokio::join!(write, child.wait_with_output()).1?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let stderr = redact_urls_in(&String::from_utf8_lossy(&output.stderr));
    let reason = match stderr.contains("could not read Username") {
        true => "it requires credentials: pass them to `velo repo add --follow --token-file`".to_owned(),
        false => stderr.trim().replace('\n', "; ").chars().take(500).collect(),
    };
    Err(RepositoryError::Forge(format!("cannot fetch from {origin}: {reason}")))
}

pub(super) fn http_error(error: reqwest::Error) -> RepositoryError {
    let url = error.url().map(|url| redact_url(url.as_str())).unwrap_or_default();
    RepositoryError::Forge(redact_urls_in(&request_failed(&url, &error).to_string()))
}

/// Decodes the JSON body of a successful response.
pub(super) async fn read_json<T: DeserializeOwned>(mut response: Response) -> Result<T, RepositoryError> {
    let url = redact_url(response.url().as_str());
    let mut body = Vec::new();
    if !response.status().is_success() {
        return Err(RepositoryError::Forge(format!("{url} responded with {}", response.status())));
    }
    while body.len() <= MAX_JSON_BYTES
        && let Some(chunk) = response.chunk().await.map_err(http_error)?
    {
        body.extend_from_slice(&chunk);
    }
    serde_json::from_slice(&body)
        .map_err(|error| RepositoryError::Forge(format!("{url} sent invalid JSON: {error}")))
}

pub(super) fn authenticate(request: RequestBuilder, source: &Source) -> RequestBuilder {
    match &source.credentials {
        Some((user, password)) => request.basic_auth(user, Some(password)),
        None => request,
    }
}

/// The address of a Git LFS file.
#[derive(Deserialize)]
pub(super) struct Download {
    href: String,
    header: Option<HashMap<String, String>>,
}

/// Returns the addresses of those files that the forge has.
pub(super) async fn locate_lfs_files(
    upstream: &Upstream,
    files: &[LfsPointer],
) -> Result<Vec<(LfsPointer, Download)>, RepositoryError> {
    let objects: Vec<_> =
        files.iter().map(|file| json!({ "oid": file.oid.to_string(), "size": file.size_bytes })).collect();
    let body = json!({ "operation": "download", "transfers": ["basic"], "objects": objects });
    let request =
        authenticate(client().post(resource_url(&upstream.url, "info/lfs/objects/batch")), &upstream.source);
    let request = request.header(ACCEPT, LFS_JSON).header(CONTENT_TYPE, LFS_JSON).body(body.to_string());
    let response: serde_json::Value = read_json(request.send().await.map_err(http_error)?).await?;
    let locate = |file: &LfsPointer| {
        let oid = file.oid.to_string();
        let object = response["objects"].as_array()?.iter().find(|object| object["oid"] == oid)?;
        Some((*file, Download::deserialize(&object["actions"]["download"]).ok()?))
    };
    Ok(files.iter().filter_map(locate).collect())
}

/// Downloads a Git LFS file into a repository, and verifies it.
pub(super) async fn download_lfs_file(
    git: Git,
    upstream: &Upstream,
    (file, download): (LfsPointer, Download),
) -> Result<(), RepositoryError> {
    let mut request = client().get(&download.href);
    let headers = download.header.unwrap_or_default();
    if origin(&download.href) == origin(&upstream.url)
        && !headers.keys().any(|name| name.eq_ignore_ascii_case("authorization"))
    {
        request = authenticate(request, &upstream.source);
    }
    let request = headers.iter().fold(request, |request, (name, value)| request.header(name, value));
    let mut response = request.send().await.and_then(Response::error_for_status).map_err(http_error)?;
    let mut temporary = tokio::fs::File::from_std(tempfile::tempfile_in(git.dir())?);
    let mut received = 0;
    while received <= file.size_bytes
        && let Some(chunk) = response.chunk().await.map_err(http_error)?
    {
        temporary.write_all(&chunk).await?;
        received += chunk.len() as u64;
    }
    temporary.flush().await?;
    let temporary = temporary.into_std().await;
    blocking(move || LfsStore::new(&git).insert(file.oid, &temporary, 0, received)).await
}
