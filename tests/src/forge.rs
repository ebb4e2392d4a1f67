//! A forge on loopback: `git http-backend` behind a password check, with downloads of Git LFS files and the
//! listings of GitHub and GitLab for the organisation `team`.

use std::collections::HashMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};

/// The behaviour and the counters of a forge.
#[derive(Debug, Default)]
pub struct State {
    /// The accepted values of `Authorization`. If there are none, everybody is admitted.
    pub admitted: Vec<&'static str>,
    /// Whether all requests fail.
    pub is_down: bool,
    /// Whether the next request for a second page hits a rate limit.
    pub is_limited: bool,
    /// The old and the new path of a renamed repository.
    pub renamed: Option<[&'static str; 2]>,
    /// Number of listings of all refs.
    pub full_listings: u64,
    /// Number of packs sent.
    pub packs: u64,
    /// Number of Git LFS files sent.
    pub lfs_downloads: u64,
    /// Processor time of `git http-backend` and its children.
    pub cpu_seconds: f64,
}

/// Serves the repositories below a directory until the process exits.
pub struct Forge {
    /// Its base URL.
    pub url: String,
    /// Its behaviour and counters.
    pub state: Mutex<State>,
    root: PathBuf,
}

fn read_headers(from: &mut impl io::BufRead) -> HashMap<String, String> {
    let parse = |line: io::Result<String>| {
        line.ok()?.split_once(": ").map(|(name, value)| (name.to_lowercase(), value.to_owned()))
    };
    from.lines().map_while(parse).collect()
}

fn respond(mut stream: &TcpStream, head: &str, body: &[u8]) -> io::Result<()> {
    stream.write_all(&[format!("HTTP/1.1 {head}\r\nConnection: close\r\n\r\n").as_bytes(), body].concat())
}

impl Forge {
    /// A base URL that is the same in every run, for clients that use the server as their HTTP proxy.
    pub const PROXIED_URL: &str = "http://forge.invalid";

    /// Starts the server.
    pub fn start(root: &Path) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let forge = Arc::new(Self { url, state: Mutex::default(), root: root.to_owned() });
        let server = Arc::clone(&forge);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let server = Arc::clone(&server);
                std::thread::spawn(move || server.serve(&stream));
            }
        });
        forge
    }

    fn serve(&self, stream: &TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(stream);
        let mut line = String::new();
        reader.read_line(&mut line)?;
        let [method, target, _] = line.split(' ').collect::<Vec<_>>()[..] else { return Ok(()) };
        let target = target.strip_prefix(Self::PROXIED_URL).unwrap_or(target);
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let headers = read_headers(&mut reader);
        let header = |name: &str| headers.get(name).map_or("", String::as_str);
        let mut body = vec![0; header("content-length").parse().unwrap_or(0)];
        reader.read_exact(&mut body)?;
        let mut state = self.state.lock();
        if state.is_down {
            return respond(stream, "503 Down", b"");
        }
        if !state.admitted.is_empty() && !state.admitted.contains(&header("authorization")) {
            return respond(
                stream,
                "401 Refused\r\nWWW-Authenticate: Basic realm=\"forge\"",
                b"the forge refuses\n",
            );
        }
        if let Some([old, new]) = state.renamed.filter(|[old, _]| path.starts_with(old)) {
            return respond(stream, &format!("301 Moved\r\nLocation: {}", target.replacen(old, new, 1)), b"");
        }
        let command = String::from_utf8_lossy(&body);
        state.full_listings +=
            u64::from(command.contains("command=ls-refs") && !command.contains("ref-prefix"));
        if ["/api/v3/orgs/team/repos", "/api/v4/groups/team/projects"].contains(&path) {
            let page: usize = query.rsplit('=').next().and_then(|page| page.parse().ok()).expect("a page");
            if page == 2 && std::mem::take(&mut state.is_limited) {
                return respond(stream, "403 Limit\r\nx-ratelimit-remaining: 0\r\nx-ratelimit-reset: 1", b"");
            }
            return self.list(stream, page, if path.contains("v3") { "html_url" } else { "web_url" });
        }
        if let Some((repository, oid)) = path[1..].split_once("/info/lfs/objects/") {
            if oid == "batch" {
                let mut batch: Value = serde_json::from_slice(&body)?;
                for object in batch["objects"].as_array_mut().expect("objects") {
                    let href =
                        self.url.clone() + &path.replace("batch", object["oid"].as_str().expect("an id"));
                    object["actions"] = json!({ "download": { "href": href } });
                }
                return respond(
                    stream,
                    "200 OK\r\nContent-Type: application/vnd.git-lfs+json",
                    batch.to_string().as_bytes(),
                );
            }
            state.lfs_downloads += 1;
            let file = format!("{repository}/lfs/objects/{}/{}/{oid}", &oid[..2], &oid[2..4]);
            return respond(stream, "200 OK", &std::fs::read(self.root.join(file))?);
        }
        drop(state);
        let variables = [
            ("REQUEST_METHOD", method),
            ("PATH_INFO", path),
            ("QUERY_STRING", query),
            ("CONTENT_TYPE", header("content-type")),
            ("HTTP_CONTENT_ENCODING", header("content-encoding")),
            ("GIT_PROTOCOL", header("git-protocol")),
            ("GIT_HTTP_EXPORT_ALL", "1"),
            ("REMOTE_USER", "somebody"),
            ("TIMEFORMAT", "%U %S"),
            ("LC_ALL", "C"),
        ];
        self.run_backend(stream, &variables, &body)
    }

    /// Sends one repository per page.
    fn list(&self, stream: &TcpStream, page: usize, key: &str) -> io::Result<()> {
        let mut names: Vec<_> =
            std::fs::read_dir(self.root.join("team"))?.flatten().map(|entry| entry.file_name()).collect();
        names.sort();
        let urls = names
            .iter()
            .map(|name| format!("{}/team/{}", self.url, name.to_string_lossy().trim_end_matches(".git")));
        let entries: Value = urls.skip(page - 1).take(1).map(|url| json!({ key: url })).collect();
        let head = if page < names.len() { "200 OK\r\nLink: <next>; rel=\"next\"" } else { "200 OK" };
        respond(stream, head, entries.to_string().as_bytes())
    }

    fn run_backend(&self, mut stream: &TcpStream, variables: &[(&str, &str)], body: &[u8]) -> io::Result<()> {
        let mut input = tempfile::tempfile()?;
        input.write_all(body).and_then(|()| input.rewind())?;
        let mut command = Command::new("bash");
        command
            .args(["-c", "time git http-backend 2>/dev/null"])
            .envs(variables.iter().copied())
            .env("GIT_PROJECT_ROOT", &self.root);
        let mut child = command.stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let mut output = BufReader::new(child.stdout.take().expect("a pipe"));
        let headers = read_headers(&mut output);
        let mut start = Vec::new();
        (&mut output).take(4096).read_to_end(&mut start)?;
        self.state.lock().packs += u64::from(String::from_utf8_lossy(&start).contains("000dpackfile\n"));
        let status = headers.get("status").map_or("200 OK", String::as_str);
        let head = format!(
            "{status}\r\nContent-Type: {}",
            headers.get("content-type").map_or("text/plain", String::as_str)
        );
        let sent = respond(stream, &head, &start).and_then(|()| io::copy(&mut output, &mut stream));
        drop(output);
        let times = String::from_utf8_lossy(&child.wait_with_output()?.stderr).into_owned();
        self.state.lock().cpu_seconds +=
            times.split_whitespace().filter_map(|time| time.parse::<f64>().ok()).sum::<f64>();
        sent.map(drop)
    }
}
