//! Requests to the hub: the commit of a revision, and its files.

use std::sync::Mutex;

use bytes::Bytes;
use reqwest::Method;
use reqwest::header::{HeaderMap, LINK};
use serde_json::Value;
use velo_proto::questions::{SourceFile, Version};

use super::repo::encoded;
use super::{HubError, Repo, endpoint};
use crate::lock;
use crate::remote::{HttpFile, RemoteError, patiently, shown};

/// The hub, unless somebody says otherwise.
pub(crate) const HUB: &str = "https://huggingface.co";
/// The largest answer about a repository, in bytes.
const MOST_BYTES: usize = 64 << 20;
/// The most pages of one listing.
const MOST_PAGES: usize = 1000;

/// A revision of a repository.
#[derive(Debug, Clone)]
pub(crate) struct Revision {
    /// Its commit.
    pub(crate) commit: String,
    /// All that the hub says about it, in JSON.
    pub(crate) about: Bytes,
}

impl Revision {
    /// What the hub says about a revision. None where it names no commit.
    pub(super) fn read(about: Bytes) -> Option<Self> {
        let said: Value = serde_json::from_slice(&about).ok()?;
        let commit = said["sha"].as_str().filter(|commit| !commit.contains(['/', '?']))?.to_owned();
        Some(Self { commit, about })
    }
}

/// A place in a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Found {
    /// The branch, tag or commit that it was asked by.
    pub(crate) revision: String,
    /// The commit that this is now.
    pub(crate) commit: String,
    /// The path there.
    pub(crate) path: String,
}

/// A file of a repository.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct HubFile {
    /// Where in it.
    pub(crate) path: String,
    /// Its size.
    pub(crate) size_bytes: u64,
    /// What the hub's own servers give as its entity tag: the SHA-256 of a large file, git's SHA-1 of a small one.
    pub(crate) tag: String,
    /// What the hub says of it. Of a large file that is also the hash by which Xet names it.
    pub(crate) about: Value,
}

impl HubFile {
    /// An entry of a listing. `Ok(None)` is no file, `Err` a file of which something is missing.
    pub(super) fn read(mut about: Value) -> Result<Option<Self>, String> {
        if about["type"] != "file" {
            return Ok(None);
        }
        let hash = [&about["xetHash"], &about["lfs"]["oid"]].into_iter().find_map(|hash| {
            let hash = hash.as_str().filter(|hash| hash.len() == 64)?;
            hash.bytes().all(|byte| byte.is_ascii_hexdigit()).then(|| Value::from(hash))
        });
        // Clients keep files by this hash, so it must belong to the content; the SHA-256 does too.
        if let Some(about) = about.as_object_mut() {
            let large = about.contains_key("lfs");
            match hash.filter(|_| large) {
                Some(hash) => about.insert("xetHash".to_owned(), hash),
                None => about.remove("xetHash"),
            };
        }
        let large = &about["lfs"];
        let path = about["path"].as_str().unwrap_or_default().to_owned();
        let tag = large["oid"].as_str().or(about["oid"].as_str());
        match (tag, large["size"].as_u64().or(about["size"].as_u64())) {
            (Some(tag), Some(size_bytes)) if !path.is_empty() => {
                Ok(Some(Self { path, size_bytes, tag: tag.to_owned(), about }))
            }
            _ => Err(format!("the file `{path}` comes without its path, size or digest")),
        }
    }

    /// The hash by which Xet names it; none of a small file.
    pub(crate) fn xet_hash(&self) -> Option<&str> {
        self.about["xetHash"].as_str().filter(|_| self.size_bytes > 0)
    }

    fn version(&self) -> Version {
        let bytes = hex::decode(&self.tag).unwrap_or_default();
        match (<[u8; 32]>::try_from(bytes.as_slice()), <[u8; 20]>::try_from(bytes.as_slice())) {
            (Ok(sha256), _) => Version::Sha256(sha256),
            (_, Ok(git)) => Version::Git(git),
            _ => Version::Seen(self.tag.clone()),
        }
    }
}

/// A hub, and who asks it.
#[derive(Clone)]
pub(crate) struct Upstream {
    /// Its URL, without a slash at the end.
    pub(crate) endpoint: String,
    /// The caller's token.
    pub(crate) token: Option<String>,
}

impl std::fmt::Debug for Upstream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Upstream({})", shown(&self.endpoint))
    }
}

impl Upstream {
    /// The hub that a request for this URL means, and the token for it. The daemon's `own` token goes to the `configured` hub alone: the caller may
    /// name any other.
    pub(crate) fn meant(
        url: &str,
        named: Option<&str>,
        token: Option<String>,
        configured: &str,
        own: Option<String>,
    ) -> Self {
        let endpoint = named.unwrap_or(configured).trim_end_matches('/').to_owned();
        let own = own.filter(|_| url.starts_with("hf://") && endpoint::is_same(&endpoint, configured));
        Self { token: token.or(own).filter(|token| !token.is_empty()), endpoint }
    }

    /// Names the hub and the caller without telling the token.
    pub(super) fn caller(&self) -> String {
        let token = self.token.as_deref().unwrap_or_default();
        blake3::hash(format!("{}\n{token}", self.endpoint).as_bytes()).to_hex().to_string()
    }

    async fn ask(&self, url: &str) -> Result<(Bytes, HeaderMap), HubError> {
        let file = HttpFile::new(url.to_owned(), self.token.clone());
        let mut answer = file.send(Method::GET, HeaderMap::new()).await?;
        if !answer.status().is_success() {
            return Err(HubError::read(&file, answer).await);
        }
        let (headers, mut body) = (answer.headers().clone(), Vec::new());
        while let Some(chunk) = answer.chunk().await.map_err(|error| failed(url, error.to_string()))? {
            body.extend_from_slice(&chunk);
            if body.len() > MOST_BYTES {
                return Err(failed(url, "the answer is too long".to_owned()).into());
            }
        }
        Ok((body.into(), headers))
    }

    /// The same, as long as what is in its way may pass.
    async fn ask_patiently(&self, url: &str) -> Result<(Bytes, HeaderMap), HubError> {
        let refused = Mutex::new(None);
        let answer = patiently(async || {
            self.ask(url).await.map_err(|HubError { refusal, error }| {
                *lock(&refused) = refusal;
                error
            })
        });
        answer.await.map_err(|error| HubError { refusal: lock(&refused).take(), error })
    }

    /// What a branch, a tag or a commit is now. The query says what the caller wants to know about it.
    pub(super) async fn revision(
        &self,
        repo: &Repo,
        revision: &str,
        query: &str,
    ) -> Result<Revision, HubError> {
        let revision = encoded(revision);
        let mut url = format!("{}/api/{}/{}/revision/{revision}", self.endpoint, repo.kind, repo.name);
        if !query.is_empty() {
            url = format!("{url}?{query}");
        }
        // Whoever chooses fields gets no others.
        if query.contains("expand") {
            url.push_str("&expand=sha");
        }
        let (about, _) = self.ask(&url).await?;
        let strange = || {
            failed(&url, "the answer names no commit: check that the server is a Hugging Face hub".to_owned())
        };
        Ok(Revision::read(about).ok_or_else(strange)?)
    }

    /// All that the hub lists at a commit.
    pub(super) async fn tree(&self, repo: &Repo, commit: &str) -> Result<Vec<Value>, HubError> {
        let (kind, name) = (repo.kind, &repo.name);
        self.list(format!("{}/api/{kind}/{name}/tree/{commit}?recursive=true", self.endpoint)).await
    }

    /// The entries of a folder at a commit, with who has changed them last.
    pub(crate) async fn expanded(
        &self,
        repo: &Repo,
        commit: &str,
        folder: &str,
        recursive: bool,
    ) -> Result<Vec<Value>, HubError> {
        let folder: String = folder
            .split('/')
            .filter(|part| !part.is_empty())
            .map(|part| format!("/{}", encoded(part)))
            .collect();
        let (kind, name) = (repo.kind, &repo.name);
        let query = format!("recursive={recursive}&expand=true");
        self.list(format!("{}/api/{kind}/{name}/tree/{commit}{folder}?{query}", self.endpoint)).await
    }

    /// All pages of a listing. Only the first is given up if the hub puts it off: whoever asks may have an older answer.
    pub(crate) async fn list(&self, mut url: String) -> Result<Vec<Value>, HubError> {
        let mut entries: Vec<Value> = Vec::new();
        for page in 0..MOST_PAGES {
            let answer = if page == 0 { self.ask(&url).await } else { self.ask_patiently(&url).await };
            let (text, headers) = answer?;
            let wrong = |why: String| failed(&url, format!("the answer is not a list of files: {why}"));
            entries.extend(
                serde_json::from_slice::<Vec<Value>>(&text).map_err(|error| wrong(error.to_string()))?,
            );
            let link = headers.get(LINK).and_then(|link| link.to_str().ok()).unwrap_or_default();
            let away = |next: String| failed(&url, format!("its next page is at another place: {next}"));
            match endpoint::next_page(&self.endpoint, &url, link).map_err(away)? {
                Some(next) => url = next,
                None => return Ok(entries),
            }
        }
        Err(failed(&url, format!("the list of files has more than {MOST_PAGES} pages")).into())
    }

    /// An error for a listing that makes no sense.
    pub(super) fn strange(&self, repo: &Repo, why: String) -> HubError {
        let url = format!("{}/{}", self.endpoint, repo.folder());
        failed(&url, format!("its list of files cannot be used: {why}")).into()
    }

    /// Where a file is read, and which version it is.
    pub(crate) fn source(&self, repo: &Repo, commit: &str, file: &HubFile) -> SourceFile {
        let path: Vec<String> = file.path.split('/').map(encoded).collect();
        SourceFile {
            url: format!("{}/{}/resolve/{commit}/{}", self.endpoint, repo.folder(), path.join("/")),
            version: file.version(),
            size_bytes: Some(file.size_bytes),
            ranges: true,
            part: None,
        }
    }
}

fn failed(url: &str, why: String) -> RemoteError {
    RemoteError::Failed { url: url.to_owned(), why }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_file_is_known_by_the_digest_that_the_hub_gives() {
        let large = json!({"type": "file", "path": "a b/w", "size": 9, "oid": "00", "xetHash": "x",
            "lfs": {"oid": "11".repeat(32), "size": 9, "pointerSize": 1}});
        let file = HubFile::read(large).expect("read").expect("a file");
        assert_eq!((file.version(), file.xet_hash()), (Version::Sha256([0x11; 32]), Some(&*"11".repeat(32))));
        let small = json!({"type": "file", "path": "c", "size": 3, "oid": "22".repeat(20)});
        let small = HubFile::read(small).expect("read").expect("a file");
        assert_eq!((small.version(), small.xet_hash()), (Version::Git([0x22; 20]), None));
        let named = json!({"type": "file", "path": "d", "size": 9, "xetHash": "AB".repeat(32),
            "lfs": {"oid": "11".repeat(32), "size": 9, "pointerSize": 1}});
        let named = HubFile::read(named).expect("read").expect("a file");
        assert_eq!(named.xet_hash(), Some(&*"AB".repeat(32)), "the hub knows best");
        assert_eq!(HubFile::read(json!({"type": "directory", "path": "d"})), Ok(None));
        let unknown = json!({"type": "file", "path": "c", "size": 3});
        assert!(HubFile::read(unknown).expect_err("it has no digest").contains("`c`"));
        let hub = Upstream { endpoint: "http://h".to_owned(), token: None };
        let repo = Repo::new("datasets", "o/n").expect("a name");
        assert_eq!(hub.source(&repo, "c0", &file).url, "http://h/datasets/o/n/resolve/c0/a%20b/w");
    }
}
