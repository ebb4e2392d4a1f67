//! A web server that replaces files while they are read, and truncates, delays and rejects responses.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::model::{Bytes, random_bytes};

/// The kind of validator that the server sends.
#[derive(Debug, Clone, Copy)]
pub enum Validator {
    Tag,
    WeakTag,
    Date,
    Nothing,
}

/// The HTTP features with which a file is served.
#[derive(Debug, Clone, Copy)]
pub struct Features {
    pub validator: Validator,
    /// Whether range requests are supported.
    pub ranges: bool,
    /// Whether preconditions such as `If-Match` are evaluated.
    pub conditions: bool,
    /// Whether `Content-Length` is sent. Otherwise the body ends with the connection.
    pub length: bool,
}

impl Features {
    pub fn draw(random: &mut SmallRng) -> Self {
        let version = [Validator::Tag, Validator::WeakTag, Validator::Date, Validator::Nothing]
            [random.random_range(0..4)];
        Self {
            validator: version,
            ranges: random.random_bool(0.7),
            conditions: random.random_bool(0.5),
            length: random.random_bool(0.8),
        }
    }
}

/// Faults for the next requests of a file.
#[derive(Debug, Clone, Default)]
pub struct Faults {
    /// Numbers of sent bytes after each of which the file is replaced.
    pub changes: Vec<u64>,
    /// Number of requests that get a temporary error.
    pub rejected: u32,
    /// Number of truncated responses.
    pub truncated: u32,
    /// Number of delayed responses.
    pub delayed: u32,
    /// Every request is refused with this status.
    pub refused: Option<&'static str>,
    /// Whether responses stall halfway until the faults are changed.
    pub stalled: bool,
}

impl Faults {
    /// Draws transient faults for a file of `size` bytes.
    pub fn draw(random: &mut SmallRng, size: usize) -> Self {
        let mut some = |max: u32| if random.random_bool(0.5) { random.random_range(1..=max) } else { 0 };
        let changes = some(2);
        let rejected = some(2);
        let truncated = some(2);
        let delayed = some(4);
        let changes = (0..changes).map(|_| random.random_range(0..=size as u64)).collect();
        Self { changes, rejected, truncated, delayed, ..Self::default() }
    }
}

/// Number of injected faults of each kind.
#[derive(Debug, Clone, Copy, Default)]
pub struct FaultCounts {
    pub changed: u32,
    pub rejected: u32,
    pub truncated: u32,
    pub delayed: u32,
    pub refused: u32,
}

impl FaultCounts {
    pub fn add(&mut self, other: Self) {
        self.changed += other.changed;
        self.rejected += other.rejected;
        self.truncated += other.truncated;
        self.delayed += other.delayed;
        self.refused += other.refused;
    }
}

struct File {
    /// The last one is served.
    versions: Vec<Bytes>,
    features: Features,
    faults: Faults,
    random: SmallRng,
    is_stalled: bool,
}

#[derive(Default)]
struct State {
    files: BTreeMap<String, File>,
    fault_counts: FaultCounts,
}

/// The server. It runs until the test ends.
pub struct Server {
    address: SocketAddr,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

struct Request {
    is_head: bool,
    path: String,
    range: Option<(usize, Option<usize>)>,
    /// The validator in the request's precondition.
    condition: Option<String>,
}

struct Response {
    head: String,
    body: Bytes,
    part: std::ops::Range<usize>,
    /// Offset at which the body is truncated.
    cut_at: Option<usize>,
    delay: Duration,
}

impl Server {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound");
        let shared = Arc::<Shared>::default();
        let server = Self { address, shared: Arc::clone(&shared) };
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let shared = Arc::clone(&shared);
                std::thread::spawn(move || shared.serve_connection(&stream));
            }
        });
        server
    }

    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    /// Serves a new file of random bytes.
    pub fn add(&self, path: &str, seed: u64, size: usize, features: Features) {
        let mut random = SmallRng::seed_from_u64(seed);
        let versions = vec![random_bytes(&mut random, size)];
        let file = File { versions, features, faults: Faults::default(), random, is_stalled: false };
        self.shared.state.lock().files.insert(path.to_owned(), file);
    }

    /// Replaces the pending faults of a file.
    pub fn set_faults(&self, path: &str, faults: Faults) {
        let mut state = self.shared.state.lock();
        let file = state.files.get_mut(path).expect("a file of this server");
        (file.faults, file.is_stalled) = (faults, false);
        self.shared.changed.notify_all();
    }

    /// Returns the number of versions of a file so far.
    pub fn versions(&self, path: &str) -> usize {
        self.shared.state.lock().files[path].versions.len()
    }

    /// Returns the versions that a request may yield if it began when there were `count`. Without a
    /// validator, Velo may also return an earlier version that a node has just read.
    pub fn versions_since(&self, path: &str, count: usize) -> Vec<Bytes> {
        let state = self.shared.state.lock();
        let file = &state.files[path];
        let first = if matches!(file.features.validator, Validator::Nothing) { 0 } else { count - 1 };
        file.versions[first..].to_vec()
    }

    /// Returns whether a response is stalled.
    pub fn is_stalled(&self, path: &str) -> bool {
        self.shared.state.lock().files[path].is_stalled
    }

    /// Removes all files and returns the fault counts.
    pub fn clear(&self) -> FaultCounts {
        std::mem::take(&mut *self.shared.state.lock()).fault_counts
    }
}

impl Shared {
    fn serve_connection(&self, stream: &TcpStream) {
        let mut reader = BufReader::new(stream);
        while let Some(request) = Request::read(&mut reader) {
            let response = self.state.lock().respond(&request);
            std::thread::sleep(response.delay);
            if !self.send(stream, &request, &response).unwrap_or(false) {
                let _ = stream.shutdown(std::net::Shutdown::Both);
                return;
            }
        }
    }

    /// Sends a response. Returns false if the connection must be closed.
    fn send(&self, mut stream: &TcpStream, request: &Request, response: &Response) -> std::io::Result<bool> {
        stream.write_all(response.head.as_bytes())?;
        if request.is_head {
            return Ok(true);
        }
        let end = response.cut_at.unwrap_or(response.part.end);
        let middle = response.part.start + response.part.len() / 2;
        let mut at = response.part.start;
        while at < end {
            let next = end.min(at + (64 << 10));
            stream.write_all(&response.body[at..next])?;
            self.state.lock().count_sent(&request.path, next - at);
            if response.part.len() > 1 && (at..next).contains(&middle) {
                self.stall(&request.path);
            }
            at = next;
        }
        Ok(response.cut_at.is_none() && response.head.contains("Content-Length"))
    }

    fn stall(&self, path: &str) {
        let mut state = self.state.lock();
        while let Some(file) = state.files.get_mut(path).filter(|file| file.faults.stalled) {
            file.is_stalled = true;
            self.changed.wait(&mut state);
        }
    }
}

impl State {
    fn respond(&mut self, request: &Request) -> Response {
        let Some(file) = self.files.get_mut(&request.path) else { return Response::status("404 Not Found") };
        let random = &mut file.random;
        let faults = &mut file.faults;
        let mut happens = |left: &mut u32, count: &mut u32| {
            let happens = *left > 0 && random.random_bool(0.5);
            *left -= u32::from(happens);
            *count += u32::from(happens);
            happens
        };
        if let Some(status) = faults.refused {
            self.fault_counts.refused += 1;
            return Response::status(status);
        }
        if happens(&mut faults.rejected, &mut self.fault_counts.rejected) {
            let statuses = ["503 Busy\r\nRetry-After: 0", "429 Slow Down", "500 Broken"];
            return Response::status(statuses[random.random_range(0..3)]);
        }
        let is_delayed = happens(&mut faults.delayed, &mut self.fault_counts.delayed);

        let number = file.versions.len();
        let body = Arc::clone(file.versions.last().expect("there is always one"));
        let version = match file.features.validator {
            Validator::Tag => format!("\"version-{number}\""),
            Validator::WeakTag => format!("W/\"version-{number}\""),
            // The dates are old and differ for each version, so they are strong validators.
            Validator::Date => format!("Mon, 01 Jan 2024 {:02}:{:02}:00 GMT", number / 60 % 24, number % 60),
            Validator::Nothing => String::new(),
        };
        if file.features.conditions && request.condition.as_ref().is_some_and(|wanted| *wanted != version) {
            return Response::status("412 Precondition Failed");
        }
        let mut status = "200 OK";
        let mut headers = String::new();
        let mut part = 0..body.len();
        if let Some((from, to)) = request.range.filter(|_| file.features.ranges) {
            let end = to.map_or(body.len(), |last| (last + 1).min(body.len()));
            if from >= end {
                return Response::status("416 Range Not Satisfiable");
            }
            (status, part) = ("206 Partial Content", from..end);
            headers = format!("Content-Range: bytes {from}-{}/{}\r\n", end - 1, body.len());
        }
        headers += &match file.features.validator {
            Validator::Tag | Validator::WeakTag => format!("ETag: {version}\r\n"),
            Validator::Date => format!("Last-Modified: {version}\r\n"),
            Validator::Nothing => String::new(),
        };
        let has_length = file.features.length || status != "200 OK";
        headers += &if has_length {
            format!("Content-Length: {}\r\n", part.len())
        } else {
            "Connection: close\r\n".to_owned()
        };
        // Each truncation has another offset. Without a length, Velo accepts two bodies that end at the same
        // offset.
        let cut_at = part.start + part.len() / (2 + faults.truncated as usize);
        let is_cut = part.len() >= 1000 && happens(&mut faults.truncated, &mut self.fault_counts.truncated);
        let delay = Duration::from_millis(if is_delayed { random.random_range(1..200) } else { 0 });
        let head = format!("HTTP/1.1 {status}\r\n{headers}\r\n");
        Response { head, body, part, cut_at: is_cut.then_some(cut_at), delay }
    }

    /// Counts sent bytes, and replaces the file when a change is due. Running responses keep their version.
    fn count_sent(&mut self, path: &str, bytes: usize) {
        let Some(file) = self.files.get_mut(path) else { return };
        if let Some(left) = file.faults.changes.last_mut() {
            *left = left.saturating_sub(bytes as u64);
            if *left == 0 {
                file.faults.changes.pop();
                let next = random_bytes(&mut file.random, file.versions[0].len());
                file.versions.push(next);
                self.fault_counts.changed += 1;
            }
        }
    }
}

impl Response {
    fn status(status: &str) -> Self {
        let head = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n");
        Self { head, body: Bytes::default(), part: 0..0, cut_at: None, delay: Duration::ZERO }
    }
}

impl Request {
    fn read(reader: &mut impl BufRead) -> Option<Self> {
        let mut line = || {
            let mut line = String::new();
            (reader.read_line(&mut line).ok()? > 0).then(|| line.trim().to_owned())
        };
        let first = line()?;
        let mut words = first.split(' ');
        let method = words.next()?;
        let path = words.next()?;
        let mut request =
            Self { is_head: method == "HEAD", path: path.to_owned(), range: None, condition: None };
        loop {
            let header = line()?;
            let Some((name, value)) = header.split_once(": ") else { return Some(request) };
            match name.to_ascii_lowercase().as_str() {
                "range" => {
                    let (from, to) = value.strip_prefix("bytes=")?.split_once('-')?;
                    request.range = Some((from.parse().ok()?, to.parse().ok()));
                }
                "if-match" | "if-unmodified-since" => request.condition = Some(value.to_owned()),
                _ => {}
            }
        }
    }
}
