//! The routes of a Python index: `simple/PROJECT/`, and `files/PATH` with the path that the file has upstream.
//!
//! uv converts between the URLs of a lock file and those of a mirror by replacing a prefix, and requests a
//! locked file without its index. So the project of a file is derived from the file's name.

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Redirect, Response};
use reqwest::Url;
use serde_json::{Map, Value};
use velo_http_server::ApiError;
use velo_upstream::mirror::{Checksum, MirrorError};

use super::listing::{self, Artifact, Listing};
use super::request::{Request, decode, is_name};
use super::simple::Page;

const JSON: &str = "application/vnd.pypi.simple.v1+json";
const ACCEPT: &str =
    "application/vnd.pypi.simple.v1+json, application/vnd.pypi.simple.v1+html;q=0.2, text/html;q=0.1";
/// Maximum number of projects that are tried for one file.
const MAX_CANDIDATES: usize = 3;

/// `raw_path` is the encoded form of `path`.
pub(super) async fn serve(
    request: &Request<'_>,
    path: &str,
    raw_path: &str,
) -> Result<Response, MirrorError> {
    match path.split_once('/') {
        Some(("files", path)) => serve_file(request, path).await,
        Some(("simple", name)) if is_name(name) => {
            Ok(Redirect::permanent(&format!("{name}/")).into_response())
        }
        Some(("simple", name)) if name.strip_suffix('/').is_some_and(is_name) => {
            serve_page(request, normalize(name.trim_end_matches('/'))).await
        }
        Some(("simple", _)) => {
            request.pass(raw_path.split_once('/').unwrap_or_default().1, Body::empty()).await
        }
        _ => Err(ApiError::not_found(format!(
            "project pages are at /{}/simple/PROJECT/",
            request.upstream.name
        ))
        .into()),
    }
}

/// Normalises a project name as in PEP 503.
fn normalize(name: &str) -> String {
    let words: Vec<_> = name.split(['-', '_', '.']).filter(|word| !word.is_empty()).collect();
    words.join("-").to_ascii_lowercase()
}

/// Returns the possible projects of a file. In old source archives, both name and version may contain dashes.
pub(super) fn candidate_projects(path: &str) -> Vec<String> {
    let file = path.rsplit('/').next().unwrap_or_default();
    let dashes = file.match_indices('-').map(|(index, _)| index);
    let ends = dashes.filter(|index| file[index + 1..].starts_with(|next: char| next.is_ascii_digit()));
    let count = if file.trim_end_matches(".metadata").ends_with(".whl") { 1 } else { MAX_CANDIDATES };
    let mut projects: Vec<_> =
        ends.take(count).map(|end| normalize(&file[..end])).filter(|name| is_name(name)).collect();
    projects.reverse();
    projects
}

/// Returns whether JSON has the highest quality in an `Accept` header.
pub(super) fn prefers_json(accept: &str) -> bool {
    let ranges = accept.split(',').map(|range| {
        let quality = range.split(';').find_map(|part| part.trim().strip_prefix("q=")?.parse::<f32>().ok());
        ((quality.unwrap_or(1.0) * 1000.0) as u32, range.contains("+json"))
    });
    ranges.max().is_some_and(|(quality, is_json)| is_json && quality > 0)
}

async fn serve_page(request: &Request<'_>, project: String) -> Result<Response, MirrorError> {
    let document = request.index(&format!("{project}/"), ACCEPT).await?;
    let as_json = request.header(header::ACCEPT).is_some_and(prefers_json);
    let body = listing::parse(&document, move |body, url| {
        let mut page = Page::parse(body, url)?;
        for file in &mut page.files {
            let url = Url::parse(&file.url)?;
            // A file whose name does not lead back to this page keeps its upstream URL.
            if candidate_projects(&decode(url.path())).contains(&project) {
                file.url = format!("../../files{}", url.path());
            }
        }
        Ok(if as_json { page.into_json(&project) } else { page.to_html(&project) })
    });
    let text = body.await?;
    Ok(request.respond(if as_json { JSON } else { "text/html; charset=utf-8" }, document.rewritten(text)))
}

async fn serve_file(request: &Request<'_>, path: &str) -> Result<Response, MirrorError> {
    if let Some(result) = request.serve_known_file().await {
        return result;
    }
    let mut failure = None;
    for project in candidate_projects(path) {
        match request.find(&format!("{project}/"), ACCEPT, list_files, &format!("/{path}")).await {
            Ok(Some(artifact)) => return request.serve_file(artifact, false).await,
            Err(error) if error.status() != StatusCode::NOT_FOUND => failure = failure.or(Some(error)),
            _ => {}
        }
    }
    Err(failure.unwrap_or_else(|| request.not_found(path)))
}

fn checksum(hashes: &Map<String, Value>) -> Option<Checksum> {
    ["sha256", "sha512", "sha1"]
        .into_iter()
        .find_map(|name| Checksum::from_hex(name, hashes.get(name)?.as_str()?))
}

/// Lists distributions and their metadata files by their decoded upstream path.
pub(super) fn list_files(body: &[u8], url: &Url) -> anyhow::Result<Listing> {
    let mut listing = Listing::new();
    let mut add = |url: &Url, checksum, size_bytes| {
        listing.insert(decode(url.path()), Artifact { url: url.to_string(), checksum, size_bytes });
    };
    for file in Page::parse(body, url)?.files {
        let mut url = Url::parse(&file.url)?;
        add(&url, checksum(&file.hashes), file.other.get("size").and_then(Value::as_u64));
        if let Some(hashes) = file.metadata_hashes() {
            url.set_path(&format!("{}.metadata", url.path()));
            add(&url, checksum(&hashes), None);
        }
    }
    Ok(listing)
}
