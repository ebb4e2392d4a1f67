//! The read-only Git endpoint (`repositories.listen`). It serves clones and fetches by running
//! `git http-backend` as a CGI program.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::Response;
use futures_util::StreamExt as _;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use velo_git::RepositoryName;

use crate::endpoint::ApiError;

/// Maximum number of concurrent clones and fetches. Each builds a pack.
const MAX_CONCURRENT_REQUESTS: usize = 32;
/// Maximum size of the CGI response headers.
const MAX_HEADERS_BYTES: u64 = 16 << 10;
const CHUNK_BYTES: usize = 64 << 10;
/// Time after which a client that neither sends nor receives is dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The operations of a node that this endpoint needs.
pub(crate) trait GitNode: Send + Sync {
    /// Returns the directory of a repository, which exists only if this node has a copy.
    fn repository_path(&self, name: &RepositoryName) -> PathBuf;
}

#[derive(Clone)]
struct Endpoint {
    node: Arc<dyn GitNode>,
    permits: Arc<Semaphore>,
}

/// Returns the routes for all repositories of this node. They need no authentication.
pub(crate) fn router(node: Arc<dyn GitNode>) -> Router {
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS));
    Router::new().fallback(handle).layer(DefaultBodyLimit::disable()).with_state(Endpoint { node, permits })
}

/// Parses `/NAME[.git]/SERVICE`. Only read-only services are accepted.
fn parse(path: &str) -> Option<(RepositoryName, &'static str)> {
    let path = path.strip_prefix('/')?;
    let (name, service) = ["info/refs", "git-upload-pack"]
        .into_iter()
        .find_map(|service| Some((path.strip_suffix(service)?.strip_suffix('/')?, service)))?;
    Some((name.strip_suffix(".git").unwrap_or(name).parse().ok()?, service))
}

/// Builds the CGI command for a request.
fn http_backend(request: &Request, repository: &Path, service: &str) -> Command {
    let header_value = |name: HeaderName| {
        request.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    };
    let protocol = header_value(HeaderName::from_static("git-protocol"));
    let mut command = Command::new(velo_git::git_program());
    command.args(["-c", "safe.directory=*", "http-backend"]).env_clear();
    command.env("PATH", std::env::var_os("PATH").unwrap_or_default());
    command
        .env("GIT_CONFIG_NOSYSTEM", "1")
        .env("GIT_CONFIG_GLOBAL", "/dev/null")
        .env("GIT_HTTP_EXPORT_ALL", "1");
    command.env("GIT_PROJECT_ROOT", repository).env("PATH_INFO", format!("/{service}"));
    command.env("REQUEST_METHOD", request.method().as_str());
    command.env("QUERY_STRING", request.uri().query().unwrap_or_default());
    command.env("CONTENT_TYPE", header_value(header::CONTENT_TYPE));
    command.env("HTTP_CONTENT_ENCODING", header_value(header::CONTENT_ENCODING));
    command.env("GIT_PROTOCOL", protocol).env("HTTP_GIT_PROTOCOL", protocol);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true);
    command
}

async fn handle(State(endpoint): State<Endpoint>, request: Request) -> Result<Response, ApiError> {
    let backend_error = |error: std::io::Error| {
        ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "io", format!("git http-backend: {error}"))
    };
    let path = request.uri().path().to_owned();
    let not_found = || ApiError::not_found(format!("no repository is served at {path}"));
    let (name, service) = parse(&path).ok_or_else(not_found)?;
    let repository = endpoint.node.repository_path(&name);
    if !repository.is_dir() {
        return Err(not_found());
    }
    let permit = Arc::clone(&endpoint.permits).acquire_owned().await;
    let permit = permit.map_err(|error| backend_error(std::io::Error::other(error)))?;

    let mut command = http_backend(&request, &repository, service);
    let mut child = command.spawn().map_err(backend_error)?;
    let (stdin, stdout) = (child.stdin.take(), child.stdout.take());
    let mut body = request.into_body().into_data_stream();
    tokio::spawn(async move {
        let Some(mut stdin) = stdin else { return };
        // If Git stops reading, its response gives the reason.
        while let Ok(Some(Ok(chunk))) = timeout(IDLE_TIMEOUT, body.next()).await {
            if stdin.write_all(&chunk).await.is_err() {
                return;
            }
        }
    });
    let stdout = stdout.ok_or_else(|| backend_error(std::io::ErrorKind::BrokenPipe.into()))?;
    let mut output = BufReader::new(stdout);
    let mut response = Response::new(Body::empty());
    let mut headers = (&mut output).take(MAX_HEADERS_BYTES);
    loop {
        let mut line = String::new();
        headers.read_line(&mut line).await.map_err(backend_error)?;
        let line = line.trim_end();
        let Some((name, value)) = line.split_once(": ") else { break };
        if name.eq_ignore_ascii_case("status") {
            let code = value.get(..3).and_then(|code| code.parse::<StatusCode>().ok());
            *response.status_mut() = code.unwrap_or(StatusCode::BAD_GATEWAY);
        } else if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), value.parse::<HeaderValue>()) {
            response.headers_mut().append(name, value);
        }
    }
    let (chunks, receiver) = mpsc::channel(4);
    tokio::spawn(forward_output(output, chunks, child, permit));
    let next =
        |mut receiver: mpsc::Receiver<_>| async { receiver.recv().await.map(|chunk| (chunk, receiver)) };
    *response.body_mut() = Body::from_stream(futures_util::stream::unfold(receiver, next));
    Ok(response)
}

/// Forwards Git's output while the client receives it. Returning kills Git and releases the permit.
async fn forward_output(
    mut output: BufReader<ChildStdout>,
    chunks: mpsc::Sender<std::io::Result<Bytes>>,
    _child: Child,
    _permit: OwnedSemaphorePermit,
) {
    loop {
        let mut chunk = vec![0; CHUNK_BYTES];
        let read = output.read(&mut chunk).await.map(|read| {
            chunk.truncate(read);
            Bytes::from(chunk)
        });
        let is_last = read.as_ref().map_or(true, Bytes::is_empty);
        let is_eof = read.as_ref().is_ok_and(Bytes::is_empty);
        if is_eof || !matches!(timeout(IDLE_TIMEOUT, chunks.send(read)).await, Ok(Ok(()))) || is_last {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn only_read_services_of_valid_names_are_routed() {
        let name = |path| parse(path).map(|(name, service)| format!("{name} {service}"));
        assert_eq!(name("/team/project.git/info/refs").as_deref(), Some("team/project info/refs"));
        assert_eq!(name("/project/git-upload-pack").as_deref(), Some("project git-upload-pack"));
        for bad in
            ["/", "/info/refs", "/project.git/git-receive-pack", "/../x/info/refs", "/project.git/config"]
        {
            assert_eq!(name(bad), None, "{bad}");
        }
    }
}
