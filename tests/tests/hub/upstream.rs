//! A mock of the Hugging Face hub. It serves downloads from memory, and counts requests and bytes.
//!
//! Statuses and headers follow the source of huggingface_hub: `hf_raise_for_status`, `get_hf_file_metadata`
//! and `_tree_cache.py`. By default it is a simple mirror, with short pages and no digests in its headers.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};
use parking_lot::Mutex;
use serde_json::{Value, json};

/// Larger files are LFS files, with a SHA-256.
const LFS_THRESHOLD_BYTES: u64 = 100_000;
/// Bytes that are sent or hashed at once.
const CHUNK_BYTES: u64 = 1 << 20;

/// The content of a sparse file.
#[derive(Clone)]
pub struct Content {
    pub size: u64,
    /// The offsets and bytes of the data extents, in order.
    parts: Arc<Vec<(u64, Vec<u8>)>>,
    digest: Arc<OnceLock<String>>,
}

impl From<Vec<u8>> for Content {
    fn from(bytes: Vec<u8>) -> Self {
        Self::sparse(bytes.len() as u64, vec![(0, bytes)])
    }
}

impl Content {
    /// Creates content that is zero outside `parts`.
    pub fn sparse(size: u64, parts: Vec<(u64, Vec<u8>)>) -> Self {
        Self { size, parts: Arc::new(parts), digest: Arc::default() }
    }

    pub fn read(&self, range: Range<u64>) -> Vec<u8> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        for (start, part) in &*self.parts {
            let from = range.start.max(*start);
            let to = range.end.min(start + part.len() as u64);
            if from < to {
                bytes[(from - range.start) as usize..(to - range.start) as usize]
                    .copy_from_slice(&part[(from - start) as usize..(to - start) as usize]);
            }
        }
        bytes
    }

    /// Returns all chunks with their offsets.
    pub fn pieces(&self) -> impl Iterator<Item = (u64, Vec<u8>)> + '_ {
        let pieces = (0..self.size).step_by(CHUNK_BYTES as usize);
        pieces.map(|start| (start, self.read(start..self.size.min(start + CHUNK_BYTES))))
    }

    /// Returns the SHA-256 of an LFS file, or else Git's SHA-1.
    pub fn digest(&self) -> &str {
        self.digest.get_or_init(|| {
            let mut context = Context::new(if self.size > LFS_THRESHOLD_BYTES {
                &SHA256
            } else {
                &SHA1_FOR_LEGACY_USE_ONLY
            });
            if self.size <= LFS_THRESHOLD_BYTES {
                context.update(format!("blob {}\0", self.size).as_bytes());
            }
            self.pieces().for_each(|(_, piece)| context.update(&piece));
            context.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
        })
    }
}

/// A repository: path → content.
pub type Files = BTreeMap<String, Content>;

/// The repositories, injected faults and counters of the mock.
#[derive(Default)]
pub struct Hub {
    /// `models/ORG/NAME` → its files.
    repositories: Mutex<BTreeMap<String, Arc<Files>>>,
    /// Private repositories, and the only token that may read each.
    pub private: Mutex<BTreeMap<String, String>>,
    /// Gated repositories, and the token that has accepted their terms.
    gated: Mutex<BTreeMap<String, String>>,
    /// Whether it has the headers and pages of the public hub.
    is_public: bool,
    /// Entries sent in listings.
    pub listed_entries: AtomicU64,
    /// The file that is sent with a flipped bit.
    pub corrupt: Mutex<Option<String>>,
    /// The number of the current commit of all repositories.
    pub commit: AtomicU64,
    /// Bytes of files sent.
    pub sent_bytes: AtomicU64,
    /// API requests for visible repositories.
    pub api_requests: AtomicU64,
    /// Requests for files, with any result.
    pub resolves: AtomicU64,
    /// The storage server for large files, which has no rate limit.
    pub storage: OnceLock<SocketAddr>,
    /// Number of requests after which all get a 429 for two seconds. 0 means unlimited.
    pub max_requests: AtomicU64,
    rate_limit: Mutex<(u64, Option<Instant>)>,
    /// Number of requests that exceeded this limit.
    pub refusals: AtomicU64,
    /// Whether connections are closed without a response.
    pub down: AtomicBool,
    /// Whether every request gets a 429.
    pub rate_limited: AtomicBool,
    /// Renamed repositories: old name → new name.
    pub renamed: Mutex<BTreeMap<String, String>>,
}

struct Request {
    method: String,
    path: String,
    query: String,
    range: Option<(u64, Option<u64>)>,
    token: String,
    host: String,
    agent: String,
    body: String,
}

struct Response {
    status: &'static str,
    headers: String,
    body: Content,
    range: Range<u64>,
    /// Whether the body is that of a file.
    file: bool,
}

impl Response {
    fn of(status: &'static str, headers: &str, body: impl Into<Vec<u8>>) -> Self {
        let body = Content::from(body.into());
        Self { status, headers: headers.to_owned(), range: 0..body.size, body, file: false }
    }

    fn error(status: &'static str, code: &str) -> Self {
        Self::of(status, &format!("X-Error-Code: {code}\r\n"), code)
    }

    fn json(value: &Value) -> Self {
        Self::of("200 OK", "Content-Type: application/json\r\n", value.to_string())
    }
}

impl Hub {
    /// A hub with one model.
    pub fn with_model(files: Files) -> Arc<Self> {
        let hub = Self::default();
        hub.set("models/org/model", files);
        Arc::new(hub)
    }

    /// An empty hub with the headers, pages and separate storage of the public one.
    pub fn like_the_public_one() -> Arc<Self> {
        let hub = Arc::new(Self { is_public: true, ..Self::default() });
        hub.serve_storage();
        hub
    }

    /// Gives other callers only the README of a repository, and a listing with masked digests.
    pub fn gate(&self, repository: &str, token: &str) {
        self.gated.lock().insert(repository.to_owned(), token.to_owned());
    }

    /// Hides a repository from all callers but one.
    pub fn make_private(&self, repository: &str, token: &str) {
        self.private.lock().insert(repository.to_owned(), token.to_owned());
    }

    /// Replaces the files of a repository.
    pub fn set(&self, repository: &str, files: Files) {
        self.repositories.lock().insert(repository.to_owned(), Arc::new(files));
    }

    /// Changes one file of the model.
    pub fn put(&self, path: &str, content: impl Into<Content>) {
        let mut repositories = self.repositories.lock();
        Arc::make_mut(repositories.entry("models/org/model".to_owned()).or_default())
            .insert(path.to_owned(), content.into());
    }

    /// The files of a repository.
    pub fn files(&self, repository: &str) -> Files {
        self.repositories.lock().get(repository).map(|files| Files::clone(files)).unwrap_or_default()
    }

    /// Serves the hub on a new port until the test program ends.
    pub fn serve(self: &Arc<Self>) -> SocketAddr {
        self.listen(false)
    }

    /// Redirects large files to a separate storage server, as the public hub does.
    pub fn serve_storage(self: &Arc<Self>) {
        let address = self.listen(true);
        self.storage.set(address).expect("served once");
    }

    fn listen(self: &Arc<Self>, storage: bool) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound");
        let hub = Arc::clone(self);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let hub = Arc::clone(&hub);
                std::thread::spawn(move || hub.serve_connection(&stream, storage));
            }
        });
        address
    }

    fn serve_connection(&self, stream: &TcpStream, storage: bool) {
        let _ = stream.set_nodelay(true);
        let mut reader = BufReader::new(stream);
        while let Some(request) = read(&mut reader) {
            if self.down.load(Ordering::Relaxed) {
                return;
            }
            let response = if storage { self.stored(&request) } else { self.handle(&request) };
            if self.send(stream, &request, response).is_err() {
                return;
            }
        }
    }

    fn send(&self, mut stream: &TcpStream, request: &Request, response: Response) -> std::io::Result<()> {
        let Response { mut status, mut headers, body, mut range, file } = response;
        if let Some((from, to)) = request.range.filter(|_| file) {
            range = from..to.map_or(body.size, |to| (to + 1).min(body.size));
            headers += &format!("Content-Range: bytes {from}-{}/{}\r\n", range.end - 1, body.size);
            status = "206 Partial Content";
        }
        let length = range.end - range.start;
        write!(stream, "HTTP/1.1 {status}\r\n{headers}Content-Length: {length}\r\n\r\n")?;
        if request.method == "HEAD" {
            return Ok(());
        }
        let corrupt = self.corrupt.lock().as_ref().is_some_and(|path| request.path.ends_with(path.as_str()));
        let mut at = range.start;
        while at < range.end {
            let next = range.end.min(at + CHUNK_BYTES);
            let mut bytes = body.read(at..next);
            if file && corrupt && (at..next).contains(&(body.size / 2)) {
                bytes[(body.size / 2 - at) as usize] ^= 1;
            }
            stream.write_all(&bytes)?;
            if file {
                self.sent_bytes.fetch_add(next - at, Ordering::Relaxed);
            }
            at = next;
        }
        Ok(())
    }

    /// Handles a request to the storage server.
    fn stored(&self, request: &Request) -> Response {
        let path = request.path.trim_start_matches('/').replace("%20", " ");
        let repositories = self.repositories.lock();
        let found = repositories
            .iter()
            .find_map(|(name, files)| files.get(path.strip_prefix(name)?.strip_prefix('/')?));
        let is_signed = [signature(None), signature(request.range)].contains(&request.query);
        match found.filter(|_| is_signed && request.token.is_empty()) {
            Some(content) => Response {
                status: "200 OK",
                headers: String::new(),
                body: content.clone(),
                range: 0..content.size,
                file: true,
            },
            None => Response::of("403 Forbidden", "", "no such file, or a token that belongs to the hub"),
        }
    }

    /// Returns a 429 if the rate limit is exceeded.
    fn rate_limit(&self) -> Option<Response> {
        if self.rate_limited.load(Ordering::Relaxed) {
            return Some(Response::of("429 Too Many Requests", "Retry-After: 60\r\n", "too many requests"));
        }
        let max = self.max_requests.load(Ordering::Relaxed);
        let mut state = self.rate_limit.lock();
        if state.1.is_some_and(|until| until <= Instant::now()) {
            *state = (0, None);
        }
        state.0 += 1;
        if max == 0 || state.0 <= max {
            return None;
        }
        state.1.get_or_insert_with(|| Instant::now() + Duration::from_secs(2));
        self.refusals.fetch_add(1, Ordering::Relaxed);
        Some(Response::of("429 Too Many Requests", "Retry-After: 2\r\n", "too many requests"))
    }

    fn handle(&self, request: &Request) -> Response {
        if request.path.contains("/resolve/") {
            self.resolves.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(response) = self.rate_limit() {
            return response;
        }
        let renamed = self.renamed.lock().clone();
        if let Some((old, new)) = renamed.iter().find(|(old, _)| request.path.contains(old.as_str())) {
            let location = request.path.replace(old, new);
            return Response::of("307 Temporary Redirect", &format!("Location: {location}\r\n"), "");
        }
        let path = request.path.trim_start_matches('/');
        let (api, path) = path.strip_prefix("api/").map_or((false, path), |path| (true, path));
        let path = path.strip_prefix("v2/").unwrap_or(path);
        let kinds = ["models/", "datasets/", "spaces/", "kernels/"];
        let full = if kinds.iter().any(|kind| path.starts_with(kind)) {
            path.to_owned()
        } else {
            format!("models/{path}")
        };
        let parts: Vec<&str> = full.splitn(4, '/').collect();
        let name = parts[..parts.len().min(3)].join("/");
        let repositories = self.repositories.lock().clone();
        let is_allowed = self.private.lock().get(&name).is_none_or(|token| *token == request.token);
        let Some(files) = repositories.get(&name).filter(|_| is_allowed) else {
            let headers = "X-Error-Code: RepoNotFound\r\nX-Error-Message: Repository not found\r\n";
            let reports_not_found = if self.is_public { !request.token.is_empty() } else { is_allowed };
            let status = if reports_not_found { "404 Not Found" } else { "401 Unauthorized" };
            return Response::of(status, headers, "Invalid username or password.");
        };
        let (action, rest) =
            parts.get(3).map_or(("revision", "main"), |rest| rest.split_once('/').unwrap_or((rest, "")));
        let commit = format!("{:040x}", self.commit.load(Ordering::Relaxed));
        let is_revision = |text: &str| ["main", "refs%2Fpr%2F1", commit.as_str()].contains(&text);
        self.api_requests.fetch_add(u64::from(api), Ordering::Relaxed);
        let gate = self.gated.lock().get(&name).cloned();
        let masked = gate.as_ref().is_some_and(|token| *token != request.token);
        let (revision, path) = rest.split_once('/').unwrap_or((rest, ""));
        let path = path.replace("%20", " ");
        match (api, action) {
            (true, "revision") if is_revision(rest) => {
                let id = name.split_once('/').expect("a kind").1;
                let mut description = json!({"id": id, "modelId": id, "sha": commit, "tags": [], "downloads": 0,
                    "likes": 0, "author": "org", "private": self.private.lock().contains_key(&name),
                    "gated": gate.map_or(json!(false), |_| json!("auto"))});
                if request.query.contains("expand") {
                    let fields = description.as_object_mut().expect("an object");
                    fields.retain(|field, _| {
                        field == "id" || request.query.contains(&format!("expand={field}"))
                    });
                } else {
                    description["siblings"] = files.keys().map(|path| json!({"rfilename": path})).collect();
                }
                Response::json(&description)
            }
            (true, "tree") if is_revision(revision) => self.list(files, request, &path, masked),
            (true, "paths-info") if is_revision(rest) => {
                let all = paths(files);
                let form = request.body.replace("%2F", "/").replace("%2E", ".");
                let wanted = form.split('&').filter_map(|field| all.get(field.strip_prefix("paths=")?));
                Response::json(&wanted.map(|path| entry_at(files, path, masked)).collect())
            }
            (true, "refs") => Response::json(&json!({"branches": [{"name": "main", "ref": "refs/heads/main",
                "targetCommit": commit}], "converts": [],
                "tags": [{"name": "v1", "ref": "refs/tags/v1", "targetCommit": "0".repeat(40)}]})),
            (false, "manifests") if !masked => {
                let file = files.keys().find(|path| path.ends_with(&format!("{rest}.gguf")));
                let file = file.filter(|_| request.agent.starts_with("llama-cpp"));
                Response::json(&json!({"schemaVersion": 2, "ggufFile": {"rfilename": file}}))
            }
            (false, "resolve") if masked && path != "README.md" => Response::error(
                if request.token.is_empty() { "401 Unauthorized" } else { "403 Forbidden" },
                "GatedRepo",
            ),
            (false, "resolve") if is_revision(revision) => {
                let mut response = match files.get(&path) {
                    Some(content) => {
                        self.file(request, &format!("{name}/{}", path.replace(' ', "%20")), content)
                    }
                    None => Response::error("404 Not Found", "EntryNotFound"),
                };
                response.headers += &format!("X-Repo-Commit: {commit}\r\n");
                response
            }
            _ => Response::error("404 Not Found", "RevisionNotFound"),
        }
    }

    fn file(&self, request: &Request, path: &str, content: &Content) -> Response {
        let tag = content.digest();
        let size = content.size;
        let if_public = |headers: String| if self.is_public { headers } else { String::new() };
        if let Some(storage) = self.storage.get().filter(|_| size > LFS_THRESHOLD_BYTES) {
            let linked = if_public(format!("X-Linked-Etag: \"{tag}\"\r\nX-Linked-Size: {size}\r\n"));
            // Clients distinguish the storage server from the hub by its host name.
            let location = format!("http://localhost:{}/{path}?{}", storage.port(), signature(request.range));
            return Response::of("302 Found", &format!("Location: {location}\r\n{linked}"), "");
        }
        let headers = if_public(format!("ETag: \"{tag}\"\r\n"));
        Response { status: "200 OK", headers, range: 0..size, body: content.clone(), file: true }
    }

    /// A page of a folder. A mirror's link to the next page names the hub behind it.
    fn list(&self, files: &Files, request: &Request, folder: &str, masked: bool) -> Response {
        let (page, host) = if self.is_public { (1000, request.host.as_str()) } else { (2, "hub.example") };
        let after = request.query.split('&').find_map(|pair| pair.strip_prefix("cursor=")?.parse().ok());
        let begin: usize = after.unwrap_or(0);
        let recursive = request.query.to_ascii_lowercase().contains("recursive=true");
        let prefix = if folder.is_empty() { String::new() } else { format!("{folder}/") };
        let mut all = paths(files);
        all.retain(|path| path.strip_prefix(&prefix).is_some_and(|rest| recursive || !rest.contains('/')));
        if all.is_empty() && !folder.is_empty() {
            return Response::error("404 Not Found", "EntryNotFound");
        }
        let entries: Vec<_> =
            all.iter().skip(begin).take(page).map(|path| entry_at(files, path, masked)).collect();
        self.listed_entries.fetch_add(entries.len() as u64, Ordering::Relaxed);
        let mut response = Response::json(&json!(entries));
        if begin + page < all.len() {
            let next = format!("http://{host}{}?recursive={recursive}&cursor={}", request.path, begin + page);
            if !self.is_public {
                response.headers += "Link: </terms>; rel=\"license\"\r\n";
            }
            response.headers += &format!("Link: <{next}>; rel=\"next\"\r\n");
        }
        response
    }
}

/// Returns the query of a link to the storage. A request with a range gets a link for that range alone.
fn signature(range: Option<(u64, Option<u64>)>) -> String {
    match range {
        Some((first, last)) => format!("signature={first}-{}", last.unwrap_or(u64::MAX)),
        None => "signature=good".to_owned(),
    }
}

/// The paths of all files and folders.
fn paths(files: &Files) -> BTreeSet<&str> {
    let folders = files.keys().flat_map(|path| path.match_indices('/').map(|(end, _)| &path[..end]));
    folders.chain(files.keys().map(String::as_str)).collect()
}

fn entry_at(files: &Files, path: &str, masked: bool) -> Value {
    let folder = || json!({"type": "directory", "path": path, "size": 0, "oid": "d".repeat(40)});
    files.get(path).map_or_else(folder, |content| entry(path, content, masked))
}

fn read(reader: &mut BufReader<&TcpStream>) -> Option<Request> {
    let mut line = String::new();
    if reader.read_line(&mut line).unwrap_or(0) == 0 {
        return None;
    }
    let mut range = None;
    let mut token = String::new();
    let mut host = String::new();
    let mut length = 0;
    let mut agent = String::new();
    loop {
        let mut header = String::new();
        if reader.read_line(&mut header).unwrap_or(0) == 0 {
            return None;
        }
        let header = header.trim();
        let Some((name, value)) = header.split_once(':') else { break };
        let value = value.trim();
        match name.to_ascii_lowercase().as_str() {
            "range" => {
                let bounds = value.trim_start_matches("bytes=").split_once('-');
                range = bounds.map(|(from, to)| (from.parse().unwrap_or(0), to.parse().ok()));
            }
            "authorization" => token = value.trim_start_matches("Bearer ").to_owned(),
            "host" => host = value.to_owned(),
            "user-agent" => agent = value.to_owned(),
            "content-length" => length = value.parse().unwrap_or(0),
            _ => {}
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;
    let mut words = line.split(' ');
    let method = words.next().unwrap_or_default();
    let target = words.next().unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    Some(Request {
        method: method.to_owned(),
        path: path.to_owned(),
        query: query.replace("%65", "e"),
        range,
        token,
        host,
        agent,
        body: String::from_utf8_lossy(&body).into_owned(),
    })
}

/// The entry of a file in a listing.
pub fn entry(path: &str, content: &Content, masked: bool) -> Value {
    let digest = content.digest();
    let mut entry = json!({"type": "file", "path": path, "size": content.size, "oid": digest});
    if content.size > LFS_THRESHOLD_BYTES {
        entry["oid"] = json!(&digest[..40]);
        entry["lfs"] = json!({"oid": digest, "size": content.size, "pointerSize": 134});
        entry["xetHash"] = json!("never to be passed on");
        if masked {
            entry["lfs"]["oid"] = json!("*".repeat(64));
            entry["xetHash"] = json!("*".repeat(64));
        }
    }
    entry
}
