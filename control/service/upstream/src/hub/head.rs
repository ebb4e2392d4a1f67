//! Checks access to one file with a HEAD request and the caller's token, as the hub's own client does before
//! a download.

use reqwest::header::{ACCEPT_ENCODING, HeaderMap, HeaderValue, LOCATION, RANGE};
use reqwest::{Method, Response, StatusCode};
use velo_origin_client::{HttpFile, RemoteError, no_redirect_client, request_failed};

use super::upstream::is_hex;
use super::{HubError, HubFile, Upstream, View, urls};

/// Redirects within the hub that are followed, for example to the new name of a repository.
const MAX_REDIRECTS: usize = 5;

/// A response that is not a refusal.
pub(super) enum Head {
    /// The caller may read this file.
    Described(HubFile),
    /// The caller may read it, but the server sends no digest.
    Readable,
    Missing,
}

/// `path` must have no `.` or `..` part, because the URL would then name another file.
pub(super) async fn head(View { hub, repo, commit }: View<'_>, path: &str) -> Result<Head, HubError> {
    let file = HttpFile::new(hub.file_url(repo, commit, path), hub.token.clone());
    let mut response = follow_redirects(hub, file.url()).await?;
    let status = response.status();
    if status.is_success() || is_storage_redirect(&response) {
        return Ok(file_from_headers(path, response.headers()).map_or(Head::Readable, Head::Described));
    }
    // A mirror may lack HEAD, or send every caller to another hub. Only a byte of the file proves access
    // then.
    if status.is_redirection()
        || matches!(status, StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED)
    {
        let first_byte = HeaderMap::from_iter([(RANGE, HeaderValue::from_static("bytes=0-0"))]);
        response = file.send(Method::GET, first_byte).await?;
        if response.status().is_success() || response.status() == StatusCode::RANGE_NOT_SATISFIABLE {
            return Ok(Head::Readable);
        }
    }
    let error = HubError::from_response(&file, response).await;
    if error.is_missing_entry() { Ok(Head::Missing) } else { Err(error) }
}

/// Whether the hub redirects to the storage of a large file. That address is signed for GET only.
fn is_storage_redirect(response: &Response) -> bool {
    response.status().is_redirection() && response.headers().contains_key("x-linked-size")
}

async fn follow_redirects(hub: &Upstream, url: &str) -> Result<Response, RemoteError> {
    let mut target = url.to_owned();
    for _ in 0..=MAX_REDIRECTS {
        let mut request = no_redirect_client().head(&target).header(ACCEPT_ENCODING, "identity");
        if let Some(token) = &hub.token {
            request = request.bearer_auth(token);
        }
        let response = request.send().await.map_err(|error| request_failed(url, &error))?;
        let redirect = response.headers().get(LOCATION).filter(|_| response.status().is_redirection());
        let redirect = redirect.and_then(|to| response.url().join(to.to_str().ok()?).ok());
        match redirect
            .filter(|to| !is_storage_redirect(&response) && urls::is_under(&hub.endpoint, to.as_str()))
        {
            Some(to) => target = to.into(),
            None => return Ok(response),
        }
    }
    let reason = format!("it is redirected more than {MAX_REDIRECTS} times");
    Err(RemoteError::Failed { url: url.to_owned(), reason })
}

fn file_from_headers(path: &str, headers: &HeaderMap) -> Option<HubFile> {
    let text = |name: &str| headers.get(name)?.to_str().ok();
    // The entity tag of an ordinary web server is not a digest.
    text("x-repo-commit")?;
    let tag = text("x-linked-etag").or(text("etag"))?.trim_start_matches("W/").trim_matches('"');
    let size_bytes = text("x-linked-size").or(text("content-length"))?.parse().ok()?;
    (is_hex(tag) && [40, 64].contains(&tag.len()))
        .then(|| HubFile::new(path, size_bytes, tag, text("x-xet-hash")))
}
