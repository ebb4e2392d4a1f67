//! A server that is a hub, a bucket, a registry and a web server at once. It describes its files correctly,
//! and fails only their download, in the way that a word in the path selects.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;

use aws_lc_rs::digest::{SHA256, digest};
use serde_json::json;

use crate::{Cluster, Settings, text};

const COMMIT: &str = "1111111111111111111111111111111111111111";
const FILE_BYTES: usize = 200_000;
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";

/// The server. It runs until the process ends.
pub struct FaultySource {
    /// Its address on loopback.
    pub address: SocketAddr,
}

impl FaultySource {
    /// Starts the server.
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("a local address");
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                std::thread::spawn(move || serve(stream));
            }
        });
        Self { address }
    }

    /// Returns the settings of a node that reads only from this server.
    pub fn settings(&self) -> Settings {
        let url = format!("http://{}", self.address);
        let extra = format!(
            "[hub]\nupstream = \"{url}\"\n[oci]\nregistries = [\"{url}\"]\n\
             [origin]\nendpoint = \"{url}\"\nregion = \"us-east-1\"\n"
        );
        let environment = vec![
            ("AWS_ACCESS_KEY_ID", "tests".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "tests".to_owned()),
            ("AWS_EC2_METADATA_DISABLED", "true".to_owned()),
            ("HF_ENDPOINT", url),
        ];
        Settings { extra, environment, ..Settings::default() }
    }

    /// Starts two nodes, of which the first reads for the second. `None` is the executable of this tree.
    pub fn reader_and_requester(&self, reader: Option<PathBuf>, requester: Option<PathBuf>) -> Cluster {
        let mut cluster = Cluster::start_with(1, &Settings { executable: reader, ..self.settings() });
        let mut settings = Settings { executable: requester, ..self.settings() };
        // The server refuses the downloads of those who use it as a proxy.
        let proxy = format!("http://{}", self.address);
        settings.environment.extend(["http_proxy", "HTTP_PROXY"].map(|name| (name, proxy.clone())));
        settings.environment.extend(["no_proxy", "NO_PROXY"].map(|name| (name, String::new())));
        cluster.join(&settings);
        cluster.wait_for_members();
        cluster
    }

    /// Checks the exit status of `velo get` on the last node for each fault that the first node finds.
    pub fn assert_exit_statuses(&self, cluster: &Cluster) {
        let requester = cluster.nodes.last().expect("a node");
        requester.ok(&["get", "hf://org/intact", text(&cluster.path("intact"))]);
        let reader = &cluster.nodes[0].id()[..8];
        let mut cases = vec![
            ("hf://org/damaged".to_owned(), 5),
            ("hf://org/damaged/weights".to_owned(), 5),
            (format!("oci://{}/damaged:v1", self.address), 5),
        ];
        for base in ["s3://bucket".to_owned(), format!("http://{}", self.address)] {
            for (fault, status) in [("gone", 3), ("denied", 1), ("archived", 1)] {
                cases.push((format!("{base}/{fault}"), status));
            }
        }
        let dest = cluster.path("dest");
        for (url, status) in cases {
            let output = requester.run(&["get", &url, text(&dest)]);
            let message = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(status), "{url}: {message}");
            assert!(
                cluster.nodes.len() == 1 || message.contains(reader),
                "{url} was read by another node: {message}"
            );
            assert!(!dest.exists(), "{url} was written");
        }
    }
}

fn serve(mut stream: TcpStream) -> io::Result<()> {
    let mut reader = BufReader::new(&stream);
    let mut head = String::new();
    while reader.read_line(&mut head)? > 2 {}
    let head = head.to_lowercase();
    let header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name));
    let body_bytes = header("content-length: ").and_then(|text| text.parse().ok()).unwrap_or(0);
    io::copy(&mut reader.take(body_bytes), &mut io::sink())?;
    let range = header("range: bytes=").and_then(|range| {
        let (first, last) = range.split_once('-')?;
        Some((first.parse().ok()?, last.parse().unwrap_or(usize::MAX).min(FILE_BYTES - 1)))
    });
    let is_head = head.starts_with("head ");
    let is_download = !is_head && range != Some((0, 0));
    let (status, headers, body) = respond(head.split(' ').nth(1).unwrap_or_default(), range, is_download);
    let length = body.len();
    write!(stream, "HTTP/1.1 {status} -\r\n{headers}Content-Length: {length}\r\nConnection: close\r\n\r\n")?;
    stream.write_all(if is_head { &[] } else { &body })
}

fn content(path: &str) -> Vec<u8> {
    vec![u8::from(path.contains("damaged")); FILE_BYTES]
}

fn sha256(path: &str) -> String {
    hex::encode(digest(&SHA256, &content(path)))
}

/// Returns the listing or manifest at a path. The model `org/mixed` has an intact and a damaged file.
fn document(path: &str) -> Option<String> {
    let names: &[&str] = if path.contains("mixed") { &["damaged", "weights"] } else { &["weights"] };
    let value = if path.contains("list-type") {
        return Some("<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>".to_owned());
    } else if path.contains("/manifests/") {
        let digest = format!("sha256:{}", sha256(path));
        let blob = |kind| json!({"mediaType": kind, "digest": digest, "size": FILE_BYTES});
        let config = blob("application/vnd.oci.image.config.v1+json");
        let layer = blob("application/vnd.oci.image.layer.v1.tar");
        json!({"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config, "layers": [layer]})
    } else if path.contains("/tree/") || path.contains("/paths-info/") {
        let file = |name| {
            let lfs = json!({"oid": sha256(&format!("{path}/{name}")), "size": FILE_BYTES});
            json!({"type": "file", "path": name, "size": FILE_BYTES, "oid": COMMIT, "lfs": lfs})
        };
        names.iter().map(file).collect()
    } else if path.contains("/api/") {
        json!({"sha": COMMIT, "gated": false, "private": false})
    } else {
        return None;
    };
    Some(value.to_string())
}

fn respond(path: &str, range: Option<(usize, usize)>, is_download: bool) -> (u16, String, Vec<u8>) {
    if let Some(document) = document(path) {
        return (200, String::new(), document.into());
    }
    if is_download && path.starts_with("http://") {
        return (403, String::new(), Vec::new());
    }
    for (fault, status, code) in
        [("gone", 404, "NoSuchKey"), ("denied", 403, "AccessDenied"), ("archived", 403, "InvalidObjectState")]
    {
        if is_download && path.contains(fault) {
            let body = format!("<Error><Code>{code}</Code><Message>no</Message></Error>");
            return (status, "Content-Type: application/xml\r\n".to_owned(), body.into());
        }
    }
    let mut body = content(path);
    if path.contains("damaged") {
        body[1] ^= 1;
    }
    let headers =
        format!("ETag: \"{}\"\r\nX-Repo-Commit: {COMMIT}\r\nAccept-Ranges: bytes\r\n", sha256(path));
    let Some((first, last)) = range else { return (200, headers, body) };
    (
        206,
        format!("{headers}Content-Range: bytes {first}-{last}/{FILE_BYTES}\r\n"),
        body[first..=last].to_vec(),
    )
}
