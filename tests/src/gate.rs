//! The front of an upstream server: it checks logins, fails on request, and records its traffic. Paths that contain
//! `private` need a login.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use parking_lot::Mutex;
use velo_peers::mirror::Checksum;

/// Delay of each response of a slow server.
const SLOW_DELAY: Duration = Duration::from_millis(300);

/// The condition of a server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Condition {
    /// It responds at once.
    #[default]
    Healthy,
    /// It responds late.
    Slow,
    /// It responds with 429.
    Limiting,
    /// It checks logins and serves indexes, and responds with 503 to Git's commands and to requests for files.
    HalfDown,
    /// It responds with 503.
    Down,
}

/// The server behind a gate.
pub enum Backend {
    /// An HTTP server at this URL, which closes each connection after its response.
    Server(String),
    /// The files below a directory. A folder is served as its file `index`.
    Files(PathBuf),
}

/// The behaviour and the records of a gate.
#[derive(Debug, Default)]
pub struct State {
    /// Its condition.
    pub condition: Condition,
    /// The accepted logins, as `USER:PASSWORD`.
    pub admitted: Vec<String>,
    /// The login of each request that had one.
    pub logins: Vec<String>,
    /// The bytes of all responses, with their headers.
    pub sent_bytes: u64,
}

/// Serves until the process exits.
pub struct Gate {
    /// Its base URL.
    pub url: String,
    /// Its behaviour and records.
    pub state: Mutex<State>,
    backend: Backend,
}

struct Request {
    /// The request line and the headers.
    head: String,
    body: Vec<u8>,
}

impl Request {
    fn read(from: &mut BufReader<&TcpStream>) -> io::Result<Self> {
        let mut request = Self { head: String::new(), body: Vec::new() };
        while from.read_line(&mut request.head)? > 2 {}
        request
            .body
            .resize(request.header("content-length").and_then(|text| text.parse().ok()).unwrap_or(0), 0);
        from.read_exact(&mut request.body)?;
        if request.header("transfer-encoding").is_some() {
            request.read_chunks(from)?;
        }
        Ok(request)
    }

    /// Reads a chunked body, as Git sends it above 1 MiB, and gives the request a length instead.
    fn read_chunks(&mut self, from: &mut BufReader<&TcpStream>) -> io::Result<()> {
        loop {
            let mut line = String::new();
            from.read_line(&mut line)?;
            let length = u64::from_str_radix(line.trim(), 16).map_err(io::Error::other)?;
            from.by_ref().take(length).read_to_end(&mut self.body)?;
            from.read_line(&mut line)?;
            if length == 0 {
                let header = format!("Content-Length: {}", self.body.len());
                self.head = self.head.replace("Transfer-Encoding: chunked", &header);
                return Ok(());
            }
        }
    }

    fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(": "));
        headers.find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }

    fn path(&self) -> String {
        let target = self.head.split([' ', '?']).nth(1).unwrap_or_default();
        target.replace("%2f", "/").replace("%2F", "/")
    }

    /// Returns the login. skopeo sends an empty one if it has none.
    fn login(&self) -> Option<String> {
        let value = self.header("authorization")?;
        let decoded = value.strip_prefix("Basic ").and_then(|encoded| BASE64_STANDARD.decode(encoded).ok());
        Some(decoded.map_or(value.to_owned(), |login| String::from_utf8_lossy(&login).into_owned()))
            .filter(|login| login != ":")
    }
}

/// The status with further lines of headers, and the body.
type Response = (String, Vec<u8>);

fn error(head: &str) -> Response {
    (format!("{head}\r\nContent-Type: text/plain"), b"the text of upstream\n".to_vec())
}

fn forward(server: &str, request: &Request) -> io::Result<Response> {
    let mut stream = TcpStream::connect(server.trim_start_matches("http://"))?;
    let mut response = Vec::new();
    stream.write_all(&[request.head.as_bytes(), &request.body].concat())?;
    stream.read_to_end(&mut response)?;
    let end = response.windows(4).position(|four| four == b"\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    let head =
        String::from_utf8_lossy(&response["HTTP/1.1 ".len()..end]).replace("\r\nConnection: close", "");
    Ok((head, response.split_off(end + 4)))
}

fn read_file(path: PathBuf) -> Response {
    let Ok(body) = std::fs::read(&path).or_else(|_| std::fs::read(path.join("index"))) else {
        return error("404 Not Found");
    };
    let kind = match body.first() {
        _ if path.iter().any(|part| part == "manifests") => "application/vnd.oci.image.manifest.v1+json",
        Some(b'{') => "application/json",
        Some(b'<') => "text/html",
        _ => "application/octet-stream",
    };
    let digest = Checksum::of(&body);
    (format!("200 OK\r\nContent-Type: {kind}\r\nETag: \"{digest}\"\r\nDocker-Content-Digest: {digest}"), body)
}

impl Gate {
    /// Starts a gate on a free port of this address.
    pub fn start(address: Ipv4Addr, backend: Backend) -> Arc<Self> {
        let listener = TcpListener::bind((address, 0)).expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let gate = Arc::new(Self { url, state: Mutex::default(), backend });
        let server = Arc::clone(&gate);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let server = Arc::clone(&server);
                std::thread::spawn(move || server.serve(&stream));
            }
        });
        gate
    }

    fn serve(&self, mut stream: &TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let mut reader = BufReader::new(stream);
        while let Some(request) = Some(Request::read(&mut reader)?).filter(|request| !request.head.is_empty())
        {
            let (head, body) = self.respond(&request)?;
            let mut response =
                format!("HTTP/1.1 {head}\r\nContent-Length: {}\r\n\r\n", body.len()).into_bytes();
            if !request.head.starts_with("HEAD ") {
                response.extend(body);
            }
            self.state.lock().sent_bytes += response.len() as u64;
            stream.write_all(&response)?;
        }
        Ok(())
    }

    fn respond(&self, request: &Request) -> io::Result<Response> {
        let path = request.path();
        let login = request.login();
        let mut state = self.state.lock();
        let condition = state.condition;
        let is_admitted = login.as_ref().is_some_and(|login| state.admitted.contains(login));
        state.logins.extend(login);
        drop(state);
        let is_content =
            [".tgz", ".whl", "/blobs/", "/git-upload-pack"].iter().any(|part| path.contains(part));
        match condition {
            Condition::Limiting => return Ok(error("429 Too Many Requests\r\nRetry-After: 0")),
            Condition::Down => return Ok(error("503 Unavailable")),
            Condition::Slow => std::thread::sleep(SLOW_DELAY),
            Condition::Healthy | Condition::HalfDown => {}
        }
        // Clients of registries send their login only if the first path asks for it.
        if !is_admitted && (path.contains("private") || path == "/v2/") {
            return Ok(error("401 Unauthorized\r\nWWW-Authenticate: Basic realm=\"gate\""));
        }
        match &self.backend {
            _ if is_content && condition == Condition::HalfDown => Ok(error("503 Unavailable")),
            Backend::Server(url) => forward(url, request),
            Backend::Files(root) => Ok(read_file(root.join(path.trim_start_matches('/')))),
        }
    }
}
