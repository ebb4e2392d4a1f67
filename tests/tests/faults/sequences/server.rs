//! A web server that replaces files while they are read, and truncates, delays and rejects responses.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::model::{Bytes, random_bytes};

/// The kind of validator that the server sends.
#[derive(Debug, Clone, Copy)]
pub enum Version {
    Tag,
    WeakTag,
    Date,
    Nothing,
}

/// The HTTP features with which a file is served.
#[derive(Debug, Clone, Copy)]
pub struct Manner {
    pub version: Version,
    /// Whether range requests are supported.
    pub ranges: bool,
    /// Whether preconditions such as `If-Match` are evaluated.
    pub conditions: bool,
    /// Whether `Content-Length` is sent. Otherwise the body ends with the connection.
    pub length: bool,
}

impl Manner {
    pub fn draw(random: &mut SmallRng) -> Self {
        let version =
            [Version::Tag, Version::WeakTag, Version::Date, Version::Nothing][random.random_range(0..4)];
        Self {
            version,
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
    pub held: bool,
}

impl Faults {
    /// Draws transient faults for a file of `size` bytes.
    pub fn draw(random: &mut SmallRng, size: usize) -> Self {
        let mut some = |most: u32| if random.random_bool(0.5) { random.random_range(1..=most) } else { 0 };
        let (changes, rejected, truncated, delayed) = (some(2), some(2), some(2), some(4));
        let changes = (0..changes).map(|_| random.random_range(0..=size as u64)).collect();
        Self { changes, rejected, truncated, delayed, ..Self::default() }
    }
}

/// Number of injected faults of each kind.
#[derive(Debug, Clone, Copy, Default)]
pub struct Happened {
    pub changed: u32,
    pub rejected: u32,
    pub truncated: u32,
    pub delayed: u32,
    pub refused: u32,
}

impl Happened {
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
    manner: Manner,
    faults: Faults,
    random: SmallRng,
    is_held: bool,
}

#[derive(Default)]
struct State {
    files: BTreeMap<String, File>,
    happened: Happened,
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

struct Answer {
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
                std::thread::spawn(move || shared.converse(&stream));
            }
        });
        server
    }

    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    /// Serves a new file of random bytes.
    pub fn add(&self, path: &str, seed: u64, size: usize, manner: Manner) {
        let mut random = SmallRng::seed_from_u64(seed);
        let versions = vec![random_bytes(&mut random, size)];
        let file = File { versions, manner, faults: Faults::default(), random, is_held: false };
        self.shared.lock().files.insert(path.to_owned(), file);
    }

    /// Replaces the pending faults of a file.
    pub fn set_faults(&self, path: &str, faults: Faults) {
        let mut state = self.shared.lock();
        let file = state.files.get_mut(path).expect("a file of this server");
        (file.faults, file.is_held) = (faults, false);
        self.shared.changed.notify_all();
    }

    /// Returns the number of versions of a file so far.
    pub fn versions(&self, path: &str) -> usize {
        self.shared.lock().files[path].versions.len()
    }

    /// Returns the versions that a request may yield if it began when there were `count`. Without a
    /// validator, Velo may also return an earlier version that a node has just read.
    pub fn versions_since(&self, path: &str, count: usize) -> Vec<Bytes> {
        let state = self.shared.lock();
        let file = &state.files[path];
        let first = if matches!(file.manner.version, Version::Nothing) { 0 } else { count - 1 };
        file.versions[first..].to_vec()
    }

    /// Returns whether a response is stalled.
    pub fn is_held(&self, path: &str) -> bool {
        self.shared.lock().files[path].is_held
    }

    /// Removes all files and returns the fault counts.
    pub fn clear(&self) -> Happened {
        std::mem::take(&mut *self.shared.lock()).happened
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn converse(&self, stream: &TcpStream) {
        let mut reader = BufReader::new(stream);
        while let Some(request) = Request::read(&mut reader) {
            let answer = self.lock().answer(&request);
            std::thread::sleep(answer.delay);
            if !self.send(stream, &request, &answer).unwrap_or(false) {
                let _ = stream.shutdown(std::net::Shutdown::Both);
                return;
            }
        }
    }

    /// Sends a response. Returns false if the connection must be closed.
    fn send(&self, mut stream: &TcpStream, request: &Request, answer: &Answer) -> std::io::Result<bool> {
        stream.write_all(answer.head.as_bytes())?;
        if request.is_head {
            return Ok(true);
        }
        let end = answer.cut_at.unwrap_or(answer.part.end);
        let middle = answer.part.start + answer.part.len() / 2;
        let mut at = answer.part.start;
        while at < end {
            let next = end.min(at + (64 << 10));
            stream.write_all(&answer.body[at..next])?;
            self.lock().count_sent(&request.path, next - at);
            if answer.part.len() > 1 && (at..next).contains(&middle) {
                self.hold(&request.path);
            }
            at = next;
        }
        Ok(answer.cut_at.is_none() && answer.head.contains("Content-Length"))
    }

    fn hold(&self, path: &str) {
        let mut state = self.lock();
        while let Some(file) = state.files.get_mut(path).filter(|file| file.faults.held) {
            file.is_held = true;
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

impl State {
    fn answer(&mut self, request: &Request) -> Answer {
        let Some(file) = self.files.get_mut(&request.path) else { return Answer::status("404 Not Found") };
        let (random, faults) = (&mut file.random, &mut file.faults);
        let mut happens = |left: &mut u32, count: &mut u32| {
            let happens = *left > 0 && random.random_bool(0.5);
            *left -= u32::from(happens);
            *count += u32::from(happens);
            happens
        };
        if let Some(status) = faults.refused {
            self.happened.refused += 1;
            return Answer::status(status);
        }
        if happens(&mut faults.rejected, &mut self.happened.rejected) {
            let statuses = ["503 Busy\r\nRetry-After: 0", "429 Slow Down", "500 Broken"];
            return Answer::status(statuses[random.random_range(0..3)]);
        }
        let is_delayed = happens(&mut faults.delayed, &mut self.happened.delayed);

        let number = file.versions.len();
        let body = Arc::clone(file.versions.last().expect("there is always one"));
        let version = match file.manner.version {
            Version::Tag => format!("\"version-{number}\""),
            Version::WeakTag => format!("W/\"version-{number}\""),
            // The dates are old and differ for each version, so they are strong validators.
            Version::Date => format!("Mon, 01 Jan 2024 {:02}:{:02}:00 GMT", number / 60 % 24, number % 60),
            Version::Nothing => String::new(),
        };
        if file.manner.conditions && request.condition.as_ref().is_some_and(|wanted| *wanted != version) {
            return Answer::status("412 Precondition Failed");
        }
        let (mut status, mut headers, mut part) = ("200 OK", String::new(), 0..body.len());
        if let Some((from, to)) = request.range.filter(|_| file.manner.ranges) {
            let end = to.map_or(body.len(), |last| (last + 1).min(body.len()));
            if from >= end {
                return Answer::status("416 Range Not Satisfiable");
            }
            (status, part) = ("206 Partial Content", from..end);
            headers = format!("Content-Range: bytes {from}-{}/{}\r\n", end - 1, body.len());
        }
        headers += &match file.manner.version {
            Version::Tag | Version::WeakTag => format!("ETag: {version}\r\n"),
            Version::Date => format!("Last-Modified: {version}\r\n"),
            Version::Nothing => String::new(),
        };
        let has_length = file.manner.length || status != "200 OK";
        headers += &if has_length {
            format!("Content-Length: {}\r\n", part.len())
        } else {
            "Connection: close\r\n".to_owned()
        };
        // Each truncation has another offset. Without a length, Velo accepts two bodies that end at the same
        // offset.
        let cut_at = part.start + part.len() / (2 + faults.truncated as usize);
        let is_cut = part.len() >= 1000 && happens(&mut faults.truncated, &mut self.happened.truncated);
        let delay = Duration::from_millis(if is_delayed { random.random_range(1..200) } else { 0 });
        let head = format!("HTTP/1.1 {status}\r\n{headers}\r\n");
        Answer { head, body, part, cut_at: is_cut.then_some(cut_at), delay }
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
                self.happened.changed += 1;
            }
        }
    }
}

impl Answer {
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
        let (method, path) = (words.next()?, words.next()?);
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
