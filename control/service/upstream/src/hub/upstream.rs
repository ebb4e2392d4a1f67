//! Requests to the hub: the commit of a revision, and its files.

use std::collections::HashSet;

use bytes::Bytes;
use parking_lot::Mutex;
use reqwest::RequestBuilder;
use reqwest::header::{CONTENT_TYPE, HeaderMap, LINK, USER_AGENT};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use velo_origin_client::health::Health;
use velo_origin_client::{HttpFile, RemoteError, client, redact_url, request_failed, with_retries};
use velo_peers::payloads::{SourceFile, Version};

use super::repo::{encode_segment, has_dot_part, selects_fields};
use super::{HubError, Repo, urls};

/// The URL of the public hub.
pub const PUBLIC_HUB_URL: &str = "https://huggingface.co";
/// Maximum size of a description or of a page of a listing.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// Maximum number of pages in a listing.
const MAX_PAGES: usize = 1000;

/// The description of a revision.
#[derive(Debug, Clone)]
pub struct Revision {
    pub(crate) commit: String,
    /// The hub's complete response.
    pub json: Bytes,
    /// Whether a caller who sees the repository may still be refused its files. None if the hub does not say.
    pub(super) gated: Option<bool>,
    pub(super) private: Option<bool>,
}

impl Revision {
    /// Parses a description. Returns `None` if it contains no commit.
    pub(super) fn parse(json: Bytes) -> Option<Self> {
        let fields: Value = serde_json::from_slice(&json).ok()?;
        let commit = fields["sha"].as_str().filter(|commit| !commit.contains(['/', '?']))?.to_owned();
        // The field is `false`, "auto" or "manual".
        let gated = fields.get("gated").map(|gated| *gated != false || fields["disabled"] == true);
        Some(Self { commit, json, gated, private: fields["private"].as_bool() })
    }
}

/// A path in a repository, with its revision resolved to a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedPath {
    /// The requested branch, tag or commit.
    pub revision: String,
    /// The hash of the commit.
    pub commit: String,
    /// The path in the repository.
    pub path: String,
}

/// A page of a listing.
#[derive(Debug, Serialize, Deserialize)]
pub struct Page {
    /// The entries in the hub's format.
    pub entries: Vec<Value>,
    /// The query that requests the next page.
    pub next: Option<String>,
}

pub(super) fn is_hex(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// A file of a repository.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HubFile {
    /// The path in the repository.
    pub path: String,
    /// The size in bytes.
    pub size_bytes: u64,
    /// The hub's ETag: the SHA-256 of an LFS file, or else Git's SHA-1.
    pub tag: String,
    xet_hash: Option<String>,
}

impl HubFile {
    pub(super) fn new(path: &str, size_bytes: u64, tag: &str, xet_hash: Option<&str>) -> Self {
        let is_hash = |hash: &&str| hash.len() == 64 && is_hex(hash);
        // Clients cache files by this hash, so it must identify the content. The SHA-256 is a valid
        // substitute.
        let xet_hash = (size_bytes > 0 && is_hash(&tag)).then(|| xet_hash.filter(is_hash).unwrap_or(tag));
        Self { path: path.to_owned(), size_bytes, tag: tag.to_owned(), xet_hash: xet_hash.map(str::to_owned) }
    }

    /// Whether a digest is replaced by asterisks, as it is for callers without access to a gated repository.
    pub(super) fn is_masked(entry: &Value) -> bool {
        let digests = [&entry["oid"], &entry["lfs"]["oid"], &entry["xetHash"]];
        digests.iter().any(|digest| digest.as_str().is_some_and(|digest| digest.contains('*')))
    }

    /// Parses an entry of a listing. Returns `Ok(None)` if it is not a file, and `Err` if a field is missing
    /// or masked.
    pub fn parse(entry: &Value) -> Result<Option<Self>, String> {
        if entry["type"] != "file" {
            return Ok(None);
        }
        let lfs = &entry["lfs"];
        let path = entry["path"].as_str().unwrap_or_default();
        let tag = lfs["oid"].as_str().or(entry["oid"].as_str());
        match (tag, lfs["size"].as_u64().or(entry["size"].as_u64())) {
            (Some(tag), Some(size_bytes)) if !path.is_empty() && is_hex(tag) && !Self::is_masked(entry) => {
                Ok(Some(Self::new(path, size_bytes, tag, entry["xetHash"].as_str())))
            }
            _ => Err(format!("the file `{path}` is missing its path, size or digest")),
        }
    }

    /// Returns the Xet hash, which only LFS files have.
    pub fn xet_hash(&self) -> Option<&str> {
        self.xet_hash.as_deref()
    }

    fn version(&self) -> Version {
        let bytes = hex::decode(&self.tag).unwrap_or_default();
        match (<[u8; 32]>::try_from(bytes.as_slice()), <[u8; 20]>::try_from(bytes.as_slice())) {
            (Ok(sha256), _) => Version::Sha256(sha256),
            (_, Ok(git)) => Version::Git(git),
            _ => Version::Weak(self.tag.clone()),
        }
    }
}

/// A hub, and the credentials of one caller.
#[derive(Clone)]
pub struct Upstream {
    /// The hub's URL, without a trailing slash.
    pub endpoint: String,
    /// The caller's token.
    pub token: Option<String>,
}

impl std::fmt::Debug for Upstream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Upstream({})", redact_url(&self.endpoint))
    }
}

impl Upstream {
    /// Selects the hub and the token for an import. `daemon_token` is sent only to the `configured` hub,
    /// because a caller can name any server.
    pub fn for_import(
        url: &str,
        requested: Option<&str>,
        token: Option<String>,
        configured: &str,
        daemon_token: Option<String>,
    ) -> Self {
        let endpoint = requested.unwrap_or(configured).trim_end_matches('/').to_owned();
        let daemon_token =
            daemon_token.filter(|_| url.starts_with("hf://") && urls::is_same(&endpoint, configured));
        // A user of the hub endpoint has an access token of the cluster in `HF_TOKEN`.
        let is_foreign = |token: &String| velo_peers::access::Secret::find(token).is_none();
        let token = token.filter(is_foreign).or(daemon_token.filter(is_foreign));
        Self { token: token.filter(|token| !token.is_empty()), endpoint }
    }

    /// Returns an id for the hub and the caller that does not reveal the token.
    pub(super) fn caller_id(&self) -> String {
        let token = self.token.as_deref().unwrap_or_default();
        blake3::hash(format!("{}\n{token}", self.endpoint).as_bytes()).to_hex().to_string()
    }

    pub(super) fn health(&self) -> Health {
        Health::of(&self.endpoint, self.token.as_ref())
    }

    /// The same hub for a caller without a token.
    pub(super) fn anonymous(&self) -> Self {
        Self { endpoint: self.endpoint.clone(), token: None }
    }

    pub(super) fn api_url(&self, repo: &Repo, rest: &str) -> String {
        format!("{}/api/{}/{}/{rest}", self.endpoint, repo.kind, repo.name)
    }

    pub(super) fn file_url(&self, repo: &Repo, commit: &str, path: &str) -> String {
        format!("{}{}", self.endpoint, repo.file_path(commit, path))
    }

    pub(super) fn tree_url(
        &self,
        repo: &Repo,
        commit: &str,
        folder: &str,
        query: &str,
    ) -> Result<String, RemoteError> {
        let url = format!("{}{}?{query}", self.endpoint, repo.tree_path(commit, folder));
        if has_dot_part(folder) { Err(RemoteError::NotFound(url)) } else { Ok(url) }
    }

    /// Sends a request for `url` with the caller's token. None if the response is longer than `max_bytes`.
    async fn send(
        &self,
        url: &str,
        mut request: RequestBuilder,
        max_bytes: usize,
    ) -> Result<Option<(Bytes, HeaderMap)>, HubError> {
        if let Some(token) = &self.token {
            request = request.bearer_auth(token);
        }
        let mut response = request.send().await.map_err(|error| request_failed(url, &error))?;
        if !response.status().is_success() {
            return Err(HubError::from_response(&HttpFile::new(url.to_owned(), None), response).await);
        }
        let headers = response.headers().clone();
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| request_failed(url, &error))? {
            body.extend_from_slice(&chunk);
            if body.len() > max_bytes {
                return Ok(None);
            }
        }
        Ok(Some((body.into(), headers)))
    }

    /// The description of a branch, tag or commit. The query selects its fields.
    pub(super) async fn revision(
        &self,
        repo: &Repo,
        revision: &str,
        query: &str,
    ) -> Result<Revision, HubError> {
        let description = self.revision_within(repo, revision, query, MAX_RESPONSE_BYTES).await?;
        Ok(description.ok_or_else(|| too_long(&self.api_url(repo, "revision")))?)
    }

    /// Like [`Self::revision`], but returns `None` if the response exceeds `max_bytes`.
    pub(super) async fn revision_within(
        &self,
        repo: &Repo,
        revision: &str,
        query: &str,
        max_bytes: usize,
    ) -> Result<Option<Revision>, HubError> {
        let mut url = self.api_url(repo, &format!("revision/{}", encode_segment(revision)));
        if !query.is_empty() {
            url = format!("{url}?{query}");
        }
        // The hub sends only the selected fields.
        if selects_fields(query) {
            url.push_str("&expand=sha");
        }
        let Some((json, _)) = self.send(&url, client().get(&url), max_bytes).await? else { return Ok(None) };
        let no_commit = || {
            failed(
                &url,
                "the response contains no commit: check that the server is a Hugging Face hub".to_owned(),
            )
        };
        Ok(Some(Revision::parse(json).ok_or_else(no_commit)?))
    }

    /// Any JSON response. `user_agent` replaces Velo's own.
    pub(super) async fn json(&self, url: &str, user_agent: Option<&str>) -> Result<Value, HubError> {
        let mut request = client().get(url);
        if let Some(user_agent) = user_agent {
            request = request.header(USER_AGENT, user_agent);
        }
        let (text, _) = self.send(url, request, MAX_RESPONSE_BYTES).await?.ok_or_else(|| too_long(url))?;
        let parsed = serde_json::from_slice(&text);
        Ok(parsed.map_err(|error| failed(url, format!("the response is not JSON: {error}")))?)
    }

    /// One page of a listing.
    pub(super) async fn page(&self, url: &str, form: Option<String>) -> Result<Page, HubError> {
        let request = match form {
            Some(form) => {
                client().post(url).header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(form)
            }
            None => client().get(url),
        };
        let (text, headers) =
            self.send(url, request, MAX_RESPONSE_BYTES).await?.ok_or_else(|| too_long(url))?;
        let entries = serde_json::from_slice(&text)
            .map_err(|error| failed(url, format!("the response is not a list of files: {error}")))?;
        // A proxy may add its own header, and the name of a folder may not be ASCII.
        let links = headers.get_all(LINK).iter().map(|link| String::from_utf8_lossy(link.as_bytes()));
        let link = Vec::from_iter(links).join(", ");
        let foreign_link = |next: String| failed(url, format!("its next page is on another server: {next}"));
        let next = urls::next_page(&self.endpoint, url, &link).map_err(foreign_link)?;
        let query = |next: String| next.split_once('?').map(|(_, query)| query.to_owned()).ok_or(next);
        Ok(Page { entries, next: next.map(query).transpose().map_err(foreign_link)? })
    }

    /// Like [`Self::page`], with retries after transient failures.
    async fn page_with_retries(&self, url: &str) -> Result<Page, HubError> {
        let last_response = Mutex::new(None);
        let page = with_retries(async || {
            self.page(url, None).await.map_err(|HubError { response, error }| {
                *last_response.lock() = response;
                error
            })
        });
        page.await.map_err(|error| HubError { response: last_response.lock().take(), error })
    }

    /// Joins the pages of a folder's recursive listing until it ends or has `min_entries` entries. The first
    /// page is not retried, because nothing is lost yet if it fails.
    pub(super) async fn tree(
        &self,
        repo: &Repo,
        commit: &str,
        folder: &str,
        min_entries: usize,
    ) -> Result<Page, HubError> {
        let url = self.tree_url(repo, commit, folder, "recursive=true")?;
        let mut all = self.page(&url, None).await?;
        let mut visited = HashSet::new();
        for _ in 0..MAX_PAGES {
            let Some(query) = all.next.as_ref().filter(|_| all.entries.len() < min_entries) else {
                return Ok(all);
            };
            if !visited.insert(query.clone()) {
                let reason =
                    "the list of files repeats a page: check that no proxy drops the query of requests";
                return Err(failed(&url, reason.to_owned()).into());
            }
            let page = self.page_with_retries(&self.tree_url(repo, commit, folder, query)?).await?;
            all.entries.extend(page.entries);
            all.next = page.next;
        }
        Err(failed(&url, format!("the list of files has more than {MAX_PAGES} pages")).into())
    }

    /// Builds the error for a malformed listing.
    pub(super) fn invalid_listing(&self, repo: &Repo, reason: String) -> HubError {
        let url = format!("{}/{}", self.endpoint, repo.url_prefix());
        failed(&url, format!("its list of files cannot be used: {reason}")).into()
    }

    /// Returns the URL and version with which a file is imported.
    pub fn source(&self, repo: &Repo, commit: &str, file: &HubFile) -> SourceFile {
        SourceFile {
            url: self.file_url(repo, commit, &file.path),
            version: file.version(),
            size_bytes: Some(file.size_bytes),
            ranges: true,
            part: None,
        }
    }
}

fn too_long(url: &str) -> RemoteError {
    failed(url, "the response is too long".to_owned())
}

fn failed(url: &str, reason: String) -> RemoteError {
    RemoteError::Failed { url: url.to_owned(), reason }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_hub_digest_is_the_file_version() {
        let large = json!({"type": "file", "path": "a b/w", "size": 9, "oid": "00", "xetHash": "x",
            "lfs": {"oid": "11".repeat(32), "size": 9, "pointerSize": 1}});
        let file = HubFile::parse(&large).expect("read").expect("a file");
        assert_eq!((file.version(), file.xet_hash()), (Version::Sha256([0x11; 32]), Some(&*"11".repeat(32))));
        let small = json!({"type": "file", "path": "c", "size": 3, "oid": "22".repeat(20)});
        let small = HubFile::parse(&small).expect("read").expect("a file");
        assert_eq!((small.version(), small.xet_hash()), (Version::Git([0x22; 20]), None));
        let named = json!({"type": "file", "path": "d", "size": 9, "xetHash": "AB".repeat(32),
            "lfs": {"oid": "11".repeat(32), "size": 9, "pointerSize": 1}});
        let named = HubFile::parse(&named).expect("read").expect("a file");
        assert_eq!(named.xet_hash(), Some(&*"AB".repeat(32)), "the hub's hash is preferred");
        assert_eq!(HubFile::parse(&json!({"type": "directory", "path": "d"})), Ok(None));
        let unknown = json!({"type": "file", "path": "c", "size": 3});
        assert!(HubFile::parse(&unknown).expect_err("it has no digest").contains("`c`"));
        let hub = Upstream { endpoint: "http://h".to_owned(), token: None };
        let repo = Repo::new(velo_api::HubKind::Datasets, "o/n").expect("a name");
        assert_eq!(hub.source(&repo, "c0", &file).url, "http://h/datasets/o/n/resolve/c0/a%20b/w");
    }
}
