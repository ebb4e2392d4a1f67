//! The routes of an npm registry: the package document ("packument"), `PACKAGE/VERSION` and `PACKAGE/-/FILE.tgz`.
//!
//! Clients treat the tarball URLs in these documents differently, and lock files must not change:
//!
//! | client | its lock file has | it gets |
//! |---|---|---|
//! | npm | the URL, whose host it replaces only for the download | upstream's URLs |
//! | Yarn 1, and unknown clients | the URL, which it then requests | upstream's URLs |
//! | pnpm, later Yarns | only a URL that is not the usual one of its registry | the mirror's usual URLs |
//! | Corepack, which reads versions | nothing | the mirror's usual URLs |

use std::collections::HashMap;

use axum::http::{HeaderName, header};
use axum::response::Response;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use reqwest::Url;
use serde::Deserialize;
use serde_json::Value;
use velo_http_server::base_url;
use velo_upstream::mirror::{Checksum, MirrorError};

use super::listing::{self, Artifact, Listing};
use super::request::{Request, decode, is_name};

pub(super) const FULL: &str = "application/json";
const ABBREVIATED: &str = "application/vnd.npm.install-v1+json";
const ACCEPT_ABBREVIATED: &str = "application/vnd.npm.install-v1+json; q=1.0, application/json; q=0.8, */*";

/// The starts of the `User-Agent` of pnpm, and of the HTTP library of Yarn 2 and later.
const AGENTS_WITH_USUAL_URLS: [&str; 2] = ["pnpm/", "got "];

/// Returns the upstream path of a packument, or `None` for an invalid package name.
pub(super) fn packument_path(package: &str) -> Option<String> {
    match package.strip_prefix('@').and_then(|scoped| scoped.split_once('/')) {
        Some((scope, name)) => (is_name(scope) && is_name(name)).then(|| format!("@{scope}%2f{name}")),
        None => is_name(package).then(|| package.to_owned()),
    }
}

/// Moves the tarballs that have their usual URL in the folder `from` to the folder `to`. A packument can have tens of
/// megabytes, so it is not parsed.
pub(super) fn move_tarballs(text: &str, from: &str, to: &str) -> String {
    const KEY: &str = "\"tarball\"";
    let mut parts = text.split(KEY);
    let mut moved = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let value =
            part.trim_start().strip_prefix(':').and_then(|value| value.trim_start().strip_prefix('"'));
        let rest = value.and_then(|url| url.strip_prefix(from));
        match rest.filter(|rest| rest.split('"').next().is_some_and(|file| !file.contains(['/', '?']))) {
            Some(rest) => moved.extend([KEY, ":\"", to, rest]),
            None => moved.extend([KEY, part]),
        }
    }
    moved
}

/// A packument, or the document of one version or tag.
pub(super) struct Metadata<'a> {
    package: &'a str,
    upstream_path: String,
    is_version: bool,
}

impl<'a> Metadata<'a> {
    pub(super) fn parse(path: &'a str) -> Option<Self> {
        if let Some(upstream_path) = packument_path(path) {
            return Some(Self { package: path, upstream_path, is_version: false });
        }
        // The registry's other services are below `-/`.
        let (package, version) =
            path.rsplit_once('/').filter(|(package, version)| *package != "-" && is_name(version))?;
        Some(Self {
            package,
            upstream_path: format!("{}/{version}", packument_path(package)?),
            is_version: true,
        })
    }

    pub(super) async fn serve(&self, request: &Request<'_>) -> Result<Response, MirrorError> {
        let wants_abbreviated =
            request.header(header::ACCEPT).is_some_and(|accept| accept.contains(ABBREVIATED));
        let accept = if wants_abbreviated { ACCEPT_ABBREVIATED } else { FULL };
        let document = request.index(&self.upstream_path, accept).await?;
        let is_abbreviated =
            document.header("content-type").is_some_and(|kind| kind.starts_with(ABBREVIATED));
        let kind = if is_abbreviated { ABBREVIATED } else { FULL };
        let agent = request.header(header::USER_AGENT).unwrap_or_default();
        if !self.is_version && !AGENTS_WITH_USUAL_URLS.iter().any(|start| agent.starts_with(start)) {
            return Ok(request.respond(kind, document.body));
        }
        let upstream = request.upstream;
        let base = base_url(request.headers).replace(['"', '\\'], "");
        let from = format!("{}{}/-/", upstream.url, self.package);
        let to = format!("{base}/{}/{}/-/", upstream.name, self.package);
        let rewrite =
            move |body: &[u8], _: &Url| Ok(move_tarballs(&String::from_utf8_lossy(body), &from, &to));
        let text = listing::parse(&document, rewrite).await?;
        Ok(request.respond(kind, document.rewritten(text)))
    }
}

/// The parts of a tarball's path.
pub(super) struct Tarball<'a> {
    /// The part before the package, with slashes at both ends.
    pub(super) prefix: &'a str,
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

    pub(super) async fn serve(&self, request: &Request<'_>) -> Result<Response, MirrorError> {
        if let Some(result) = request.serve_known_file().await {
            return result;
        }
        let path = packument_path(self.package).ok_or_else(|| request.not_found(self.package))?;
        let mut artifact = request.find(&path, ACCEPT_ABBREVIATED, list_files, self.file).await?;
        // A private registry may let a version be replaced, and npm sends the digest from its lock file.
        let locked = request.header(HeaderName::from_static("pacote-integrity")).and_then(integrity);
        if locked.is_some() && artifact.as_ref().is_some_and(|listed| listed.checksum != locked) {
            artifact = request.uncached().find(&path, ACCEPT_ABBREVIATED, list_files, self.file).await?;
        }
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

/// Returns the strongest digest of a Subresource Integrity string.
fn integrity(text: &str) -> Option<Checksum> {
    ["sha512", "sha256", "sha1"].into_iter().find_map(|algorithm| {
        let encoded =
            text.split_whitespace().find_map(|hash| hash.strip_prefix(algorithm)?.strip_prefix('-'))?;
        Checksum::new(algorithm, &BASE64_STANDARD.decode(encoded.split('?').next()?).ok()?)
    })
}

/// Old packages have only a SHA-1.
fn checksum(dist: &Value) -> Option<Checksum> {
    dist["integrity"]
        .as_str()
        .and_then(integrity)
        .or_else(|| Checksum::from_hex("sha1", dist["shasum"].as_str()?))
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
