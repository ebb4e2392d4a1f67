//! The routes of an npm registry: the package document ("packument") and `PACKAGE/-/FILE.tgz`.
//!
//! Packuments are passed on unchanged. npm copies their tarball URLs into the lock file, and replaces the host
//! with that of its registry only for the download.

use std::collections::HashMap;

use axum::http::{HeaderMap, header};
use axum::response::Response;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use reqwest::Url;
use serde::Deserialize;
use serde_json::Value;
use velo_config::Ecosystem;
use velo_serving::ApiError;
use velo_upstream::mirror::{Checksum, MirrorError};

use super::listing::{Artifact, Listing};
use super::request::{Request, Upstream, decode, is_name};

const FULL: &str = "application/json";
const ABBREVIATED: &str = "application/vnd.npm.install-v1+json";
const ACCEPT_ABBREVIATED: &str = "application/vnd.npm.install-v1+json; q=1.0, application/json; q=0.8, */*";

/// Returns the upstream path of a packument, or `None` for an invalid package name.
pub(super) fn packument_path(package: &str) -> Option<String> {
    match package.strip_prefix('@').and_then(|scoped| scoped.split_once('/')) {
        Some((scope, name)) => (is_name(scope) && is_name(name)).then(|| format!("@{scope}%2f{name}")),
        None => is_name(package).then(|| package.to_owned()),
    }
}

pub(super) async fn serve_packument(request: &Request<'_>, package: &str) -> Result<Response, MirrorError> {
    let path = packument_path(package).ok_or_else(|| request.not_found(package))?;
    let wants_abbreviated = request.header(header::ACCEPT).is_some_and(|accept| accept.contains(ABBREVIATED));
    let document = request.index(&path, if wants_abbreviated { ACCEPT_ABBREVIATED } else { FULL }).await?;
    let is_abbreviated = document.header("content-type").is_some_and(|kind| kind.starts_with(ABBREVIATED));
    Ok(request.respond(if is_abbreviated { ABBREVIATED } else { FULL }, document.body))
}

/// The parts of a tarball's path.
pub(super) struct Tarball<'a> {
    /// The part before the package, with slashes at both ends.
    prefix: &'a str,
    package: &'a str,
    file: &'a str,
}

impl<'a> Tarball<'a> {
    pub(super) fn parse(path: &'a str) -> Option<Self> {
        let (folder, file) = path.rsplit_once("/-/").filter(|(_, file)| file.ends_with(".tgz"))?;
        let (parent, _) = folder.rsplit_once('/')?;
        let scoped = parent.rsplit_once('/').filter(|(_, scope)| scope.starts_with('@'));
        let (prefix, package) = folder.split_at(scoped.map_or(parent, |(before, _)| before).len() + 1);
        Some(Self { prefix, package, file: file.rsplit('/').next()? })
    }

    /// Selects the upstream. Depending on its version and settings, npm requests a tarball under the
    /// mirror's path, under the upstream's own path, or under both.
    pub(super) fn upstream<'u>(
        &self,
        upstreams: &'u [Upstream],
        headers: &HeaderMap,
    ) -> Result<&'u Upstream, ApiError> {
        let mut candidates: Vec<_> =
            upstreams.iter().filter(|upstream| upstream.ecosystem == Ecosystem::Npm).collect();
        if candidates.len() > 1 {
            candidates.retain(|Upstream { name, url, .. }| {
                let path = decode(url.path());
                [format!("/{name}/"), format!("/{name}{path}"), path]
                    .iter()
                    .any(|prefix| prefix == self.prefix)
            });
        }
        // A guess could send the credentials for one registry to another.
        if candidates.len() > 1 && headers.contains_key(header::AUTHORIZATION) {
            return Err(ApiError::invalid(
                "this path fits several upstreams of `packages.npm`: use a current npm",
            ));
        }
        candidates
            .first()
            .copied()
            .ok_or_else(|| ApiError::not_found("no upstream of `packages.npm` has this path"))
    }

    pub(super) async fn serve(&self, request: &Request<'_>) -> Result<Response, MirrorError> {
        let path = packument_path(self.package).ok_or_else(|| request.not_found(self.package))?;
        let artifact = request.find(&path, ACCEPT_ABBREVIATED, list_files, self.file).await?;
        request.serve_file(artifact.ok_or_else(|| request.not_found(self.file))?, false).await
    }
}

#[derive(Deserialize)]
struct Packument {
    #[serde(default)]
    versions: HashMap<String, Version>,
}

#[derive(Deserialize)]
struct Version {
    /// Untyped, so that one malformed old version does not hide the others.
    #[serde(default)]
    dist: Value,
}

/// Returns the strongest digest of the Subresource Integrity string, or else the SHA-1 of old packages.
fn checksum(dist: &Value) -> Option<Checksum> {
    let integrity = dist["integrity"].as_str().unwrap_or_default();
    let strongest = ["sha512", "sha256", "sha1"].into_iter().find_map(|algorithm| {
        let encoded =
            integrity.split_whitespace().find_map(|hash| hash.strip_prefix(algorithm)?.strip_prefix('-'))?;
        Checksum::new(algorithm, &BASE64_STANDARD.decode(encoded.split('?').next()?).ok()?)
    });
    strongest.or_else(|| Checksum::from_hex("sha1", dist["shasum"].as_str()?))
}

/// Lists tarballs by their file name.
pub(super) fn list_files(body: &[u8], url: &Url) -> anyhow::Result<Listing> {
    let packument: Packument = serde_json::from_slice(body)?;
    let files = packument.versions.values().filter_map(|Version { dist }| {
        let url = url.join(dist["tarball"].as_str()?).ok()?;
        let file = decode(url.path()).rsplit('/').next()?.to_owned();
        Some((file, Artifact { url: url.into(), checksum: checksum(dist), size_bytes: None }))
    });
    Ok(files.collect())
}
