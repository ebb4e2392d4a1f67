//! The routes of cargo's sparse index: `config.json`, the index files at their upstream paths, and
//! `crates/NAME/VERSION/download`. See "Registry Index" in the Cargo Book.

use axum::http::StatusCode;
use axum::response::Response;
use reqwest::Url;
use serde::{Deserialize, Serialize};
use velo_http_server::{ApiError, base_url};
use velo_upstream::mirror::{Checksum, MirrorError};

use super::listing::{self, Artifact, Listing};
use super::request::{Request, is_name};

const ACCEPT: &str = "*/*";

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct RegistryConfig {
    /// The template of download URLs.
    dl: String,
    /// Publishing and searching go to upstream directly.
    api: Option<String>,
    #[serde(default)]
    auth_required: bool,
}

pub(super) async fn serve(request: &Request<'_>, path: &str) -> Result<Response, MirrorError> {
    match path.split('/').collect::<Vec<_>>()[..] {
        ["config.json"] => serve_config(request).await,
        ["crates", name, version, "download"] if is_crate(name) => serve_crate(request, name, version).await,
        [.., name] if is_crate(name) && path == index_path(name) => {
            Ok(request.respond("text/plain", request.index(path, ACCEPT).await?.body))
        }
        _ => Err(request.not_found(path)),
    }
}

fn is_crate(name: &str) -> bool {
    is_name(name) && !name.contains('.')
}

/// Returns the folder of a crate's index file. The name is ASCII.
fn prefix(name: &str) -> String {
    match name.len() {
        length @ 0..=2 => length.to_string(),
        3 => format!("3/{}", &name[..1]),
        _ => format!("{}/{}", &name[..2], &name[2..4]),
    }
}

fn index_path(name: &str) -> String {
    format!("{}/{name}", prefix(name)).to_ascii_lowercase()
}

async fn read_config(request: &Request<'_>) -> Result<RegistryConfig, MirrorError> {
    let document = request.index("config.json", ACCEPT).await?;
    Ok(listing::parse(&document, |body, _| Ok(serde_json::from_slice(body)?)).await?)
}

async fn serve_config(request: &Request<'_>) -> Result<Response, MirrorError> {
    let mut config = match read_config(request).await {
        // Cargo sends its token only after a 401, which a private registry that is down cannot give.
        Err(error)
            if error.status().is_server_error()
                && request.authorization.is_none()
                && !request.upstream.is_public =>
        {
            let message = format!("no public copy of this index is stored, and upstream fails: {error}");
            return Err(ApiError::new(StatusCode::UNAUTHORIZED, "denied", message).into());
        }
        result => result?,
    };
    config.dl = format!("{}/{}/crates", base_url(request.headers), request.upstream.name);
    Ok(request.respond("application/json", serde_json::to_vec(&config).expect("plain data").into()))
}

async fn serve_crate(request: &Request<'_>, name: &str, version: &str) -> Result<Response, MirrorError> {
    if let Some(result) = request.serve_known_file().await {
        return result;
    }
    let path = index_path(name);
    let key = format!("{name} {version}");
    let (config, artifact) =
        tokio::try_join!(read_config(request), request.find(&path, ACCEPT, list_files, &key))?;
    let Some(artifact @ Artifact { checksum: Some(Checksum::Sha256(digest)), .. }) = artifact else {
        return Err(request.not_found(&key));
    };
    let url = download_url(&config.dl, name, version, &hex::encode(digest));
    request.serve_file(Artifact { url, ..artifact }, config.auth_required).await
}

pub(super) fn download_url(template: &str, name: &str, version: &str, sha256: &str) -> String {
    let url = template
        .replace("{crate}", name)
        .replace("{version}", version)
        .replace("{prefix}", &prefix(name))
        .replace("{lowerprefix}", &prefix(name).to_ascii_lowercase())
        .replace("{sha256-checksum}", sha256);
    if url == template { format!("{template}/{name}/{version}/download") } else { url }
}

/// Lists versions by `NAME VERSION`. Their URLs stay empty, because they depend on `config.json`.
pub(super) fn list_files(body: &[u8], _: &Url) -> anyhow::Result<Listing> {
    #[derive(Deserialize)]
    struct Entry {
        name: String,
        vers: String,
        cksum: String,
    }
    // Like cargo, skip lines of an unknown format.
    let entries = body.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok());
    let files = entries.map(|Entry { name, vers, cksum }| {
        let checksum = Checksum::from_hex("sha256", &cksum);
        (format!("{name} {vers}"), Artifact { url: String::new(), checksum, size_bytes: None })
    });
    Ok(files.collect())
}
