//! A bucket whose objects all have the same content. It can replace that content, hold responses back, and damage them.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use velo_tests::Settings;
use velo_tests::faulty_source::FaultySource;

pub struct Version {
    pub content: Vec<u8>,
    checksum: String,
}

pub struct Bucket {
    pub address: SocketAddr,
    /// Whether all requests are refused.
    pub is_denied: AtomicBool,
    pub versions: [Version; 2],
    pub sent_bytes: AtomicU64,
    /// The value of `sent_bytes` from which the second version is served.
    pub replaced_at: AtomicU64,
    /// Responses that end after this offset wait.
    pub held_from: AtomicU64,
    /// The share of the responses that have a wrong byte, and of those that end early, in percent.
    pub fault_percent: AtomicU64,
    rng: Mutex<StdRng>,
}

impl Bucket {
    pub fn start(seed: u64, size_bytes: usize) -> (Arc<Self>, Settings) {
        let mut rng = StdRng::seed_from_u64(seed);
        let versions = [(); 2].map(|()| {
            let mut content = vec![0; size_bytes];
            blake3::Hasher::new_keyed(&rng.random()).finalize_xof().fill(&mut content);
            Version { checksum: BASE64_STANDARD.encode(digest(&SHA256, &content)), content }
        });
        let [sent_bytes, replaced_at, held_from, fault_percent] =
            [0, u64::MAX, u64::MAX, 0].map(AtomicU64::new);
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("an address");
        let bucket = Arc::new(Self {
            address,
            is_denied: false.into(),
            versions,
            sent_bytes,
            replaced_at,
            held_from,
            fault_percent,
            rng: rng.into(),
        });
        let served = Arc::clone(&bucket);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let bucket = Arc::clone(&served);
                std::thread::spawn(move || bucket.serve(stream));
            }
        });
        (bucket, FaultySource { address }.settings())
    }

    fn serve(&self, mut stream: TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(&stream);
        let mut head = String::new();
        while reader.read_line(&mut head)? > 2 {}
        if self.is_denied.load(SeqCst) {
            return write!(stream, "HTTP/1.1 403 -\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        }
        let head = head.to_lowercase();
        let header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name));
        let number = usize::from(self.sent_bytes.load(SeqCst) >= self.replaced_at.load(SeqCst));
        let Version { content, checksum } = &self.versions[number];
        let etag = format!("\"v{number}\"");
        if header("if-match: ").is_some_and(|expected| expected != etag) {
            return write!(stream, "HTTP/1.1 412 -\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        }
        let size = content.len();
        let range = header("range: bytes=").and_then(|range| {
            let (first, last) = range.split_once('-')?;
            Some((first.parse().ok()?, last.parse().unwrap_or(size).min(size - 1)))
        });
        let (status, described) = match range {
            Some((first, last)) => (206, format!("Content-Range: bytes {first}-{last}/{size}")),
            None => (200, format!("x-amz-checksum-sha256: {checksum}\r\nx-amz-checksum-type: FULL_OBJECT")),
        };
        let (first, last) = range.unwrap_or((0, size - 1));
        let mut body = content[first..=last].to_vec();
        let is_head = head.starts_with("head ");
        while !is_head && last as u64 >= self.held_from.load(SeqCst) {
            std::thread::sleep(Duration::from_millis(10));
        }
        write!(
            stream,
            "HTTP/1.1 {status} -\r\nETag: {etag}\r\nAccept-Ranges: bytes\r\n{described}\r\nContent-Length: {}\r\n\
             Connection: close\r\n\r\n",
            body.len()
        )?;
        if is_head {
            return Ok(());
        }
        let mut rng = self.rng.lock().unwrap();
        let at = rng.random_range(0..body.len());
        let draw = rng.random_range(0..100);
        drop(rng);
        match self.fault_percent.load(SeqCst) {
            percent if draw < percent => body[at] ^= 1,
            percent if draw < 2 * percent => body.truncate(at),
            _ => {}
        }
        stream.write_all(&body)?;
        self.sent_bytes.fetch_add(body.len() as u64, SeqCst);
        Ok(())
    }
}
