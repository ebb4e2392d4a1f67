//! The second archived node of a release since 0.16.0 (`records.tar.gz`). It has access tokens, an audit log, a
//! retention rule, a purge, a policy for a prefix, build cache entries and an unfinished download.
//!
//! Several of these expire, so the node runs with its clock set to the time of the recording.

use std::fs;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::UNIX_EPOCH;

use serde_json::{Value, json};
use velo_tests::services::http;
use velo_tests::{Node, Settings, skip, text, wait_until};

use crate::archive::tar;
use crate::policies::wait_for_rollout;
use crate::released::{LAST, RELEASES, Release, WITHOUT_OWNERS, last_executable};

/// The name of the archive.
pub const ARCHIVE: &str = "records.tar.gz";
/// The file beside the data directory with the time of the recording and the tokens.
const RECORDING: &str = "recording.json";
/// The URL of the download. It is the same in every run, because the test's server is the node's proxy.
const URL: &str = "http://files.invalid/weights";
const MIB: usize = 1 << 20;
/// The sizes of the build cache entries.
const ENTRY_BYTES: [usize; 3] = [0, 1000, 300_000];

/// 16 MiB that compress well, although all pieces differ.
static WEIGHTS: LazyLock<Vec<u8>> =
    LazyLock::new(|| Vec::from_iter((1..=16).map(|byte| vec![byte; MIB])).concat());

/// Responds with a range of the weights, and stalls at the offset `limit`.
fn serve(mut stream: &TcpStream, limit: usize) -> io::Result<()> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let head: Vec<String> = lines.map(|line| line.to_lowercase()).collect();
    let size = WEIGHTS.len();
    let range = head.iter().find_map(|line| {
        let (first, last) = line.strip_prefix("range: bytes=")?.split_once('-')?;
        Some((first.parse().ok()?, last.parse().unwrap_or(size).min(size - 1)))
    });
    let (first, last) = range.unwrap_or((0, size - 1));
    match range {
        Some(_) => write!(stream, "HTTP/1.1 206 Partial\r\nContent-Range: bytes {first}-{last}/{size}\r\n")?,
        None => write!(stream, "HTTP/1.1 200 OK\r\nAccept-Ranges: bytes\r\n")?,
    }
    write!(stream, "ETag: \"1\"\r\nContent-Length: {}\r\nConnection: close\r\n\r\n", last + 1 - first)?;
    if head.first().is_some_and(|line| line.starts_with("get ")) {
        stream.write_all(&WEIGHTS[first..limit.clamp(first, last + 1)])?;
    }
    io::copy(&mut stream, &mut io::sink()).map(drop)
}

/// Starts the server of the download, and returns the settings of a node that uses it.
fn settings(limit: usize) -> Settings {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let proxy = format!("http://{}", listener.local_addr().expect("an address"));
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || serve(&stream, limit));
        }
    });
    let mut settings = Settings::default();
    settings.extra += "[builds]\nlisten = \"127.0.0.1:0\"\nanonymous = \"write\"\n";
    settings.environment.extend(["http_proxy", "HTTP_PROXY"].map(|name| (name, proxy.clone())));
    settings.environment.extend(["no_proxy", "NO_PROXY"].map(|name| (name, "127.0.0.1".to_owned())));
    settings
}

fn now_s() -> i64 {
    UNIX_EPOCH.elapsed().expect("after 1970").as_secs() as i64
}

/// Puts a version of a name, whose content is `NAME@VERSION`.
fn put(node: &Node, name: &str, version: u64) {
    let file = node.dir.join("file");
    fs::write(&file, format!("{name}@{version}")).expect("written");
    node.ok(&["put", text(&file), "--name", name]);
}

fn is_pinned(node: &Node, version: &str) -> bool {
    let stat = node.socket().stat_one(velo_object::BlobId::of(version.as_bytes())).expect("velod responds");
    stat.is_some_and(|stat| stat.pinned)
}

fn request_entry(node: &Node, method: &str, key: usize, body: &[u8]) -> (u16, Vec<u8>) {
    let url = format!("http://{}/cache/{key}", node.builds().expect("a port"));
    let (status, _, body) = http(method, &url, &[], body);
    (status, body)
}

/// Fills a node that runs `executable`, and writes its archive.
pub fn record(executable: PathBuf, archive: &Path) {
    let scratch = tempfile::tempdir().expect("a directory");
    let mut node =
        Node::new(scratch.path(), &Settings { executable: Some(executable), ..settings(12 * MIB) });
    node.up(&["--init"]);
    let [valid, revoked] =
        ["valid", "revoked"].map(|label| node.json(&["token", "create", label, "--read", "runs"]));
    node.ok(&["token", "revoke", "revoked"]);
    node.ok(&["ref", "keep", "runs/", "--versions", "2"]);
    node.ok(&["replicate", "models/", "--copies", "1"]);
    for name in ["runs/a", "models/a", "leaked"] {
        (1..=2).for_each(|version| put(&node, name, version));
    }
    wait_for_rollout(&node, "models/a", 1);
    node.ok(&["purge", "leaked@1", "--yes"]);
    for bytes in ENTRY_BYTES {
        assert_eq!(request_entry(&node, "PUT", bytes, &WEIGHTS[..bytes]).0, 200);
    }

    let dest = node.dir.join("weights");
    let mut get = node.command(&["get", URL, text(&dest), "--keep-copy"]).spawn().expect("velo starts");
    wait_until("pieces are written", || {
        node.metric("velo_control_origin_needed_bytes_total") >= 8 * MIB as u64
    });
    node.stop();
    assert!(!get.wait().expect("it ends").success());

    let recording = json!({ "time_s": now_s(), "valid": valid, "revoked": revoked });
    fs::write(node.dir.join(RECORDING), recording.to_string()).expect("written");
    tar(&["-czSf", text(archive), "--exclude=data/run", "-C", text(&node.dir), "data", RECORDING]);
}

fn recording(dir: &Path) -> Value {
    serde_json::from_slice(&fs::read(dir.join(RECORDING)).expect("a file")).expect("JSON")
}

/// Starts the node of a release a minute after its recording, and runs a test on it.
fn with_node(release: &Release, test: impl FnOnce(&mut Node)) {
    let faketime = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    if !Path::new(&faketime).exists() {
        return skip("the records of a release: the package faketime is missing");
    }
    let scratch = tempfile::tempdir().expect("a directory");
    tar(&["-xzf", text(&release.file(ARCHIVE)), "--no-same-owner", "-C", text(scratch.path())]);
    let offset_s = recording(scratch.path())["time_s"].as_i64().expect("a time") + 60 - now_s();
    let mut settings = settings(usize::MAX);
    settings.environment.extend([
        ("LD_PRELOAD", faketime),
        ("FAKETIME", format!("{offset_s:+}")),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ("NO_FAKE_STAT", "1".to_owned()),
    ]);
    let mut node = Node::new(scratch.path(), &settings);
    node.up(&[]);
    test(&mut node);
    node.stop();
}

fn assert_tokens_keep_their_rights(node: &Node) {
    let recording = recording(&node.dir);
    let secret = |label: &str| recording[label]["token"].as_str().expect("a token");
    let status = |label: &str, method: &str, name: &str| {
        let url = format!("http://{}/v1/refs/{name}", node.http().expect("an address"));
        http(method, &url, &[("Authorization", &format!("Bearer {}", secret(label)))], b"").0
    };
    assert_eq!(status("valid", "GET", "runs/a"), 200);
    assert_eq!(status("valid", "DELETE", "runs/a"), 403);
    assert_eq!(status("valid", "GET", "models/a"), 403);
    assert_eq!(status("revoked", "GET", "runs/a"), 401);
    assert!(node.ok(&["token", "ls", "--all"]).contains("revoked"));
    node.ok(&["token", "revoke", "valid"]);
    assert_eq!(status("valid", "GET", "runs/a"), 401);
}

fn assert_audit_log_continues(node: &Node) {
    let log = || fs::read_to_string(node.dir.join("data/audit/changes.jsonl")).expect("the audit log");
    let recorded = log();
    assert!(recorded.contains("POST /v1/purges"), "{recorded}");
    assert!(node.ok(&["ref", "log", "models/a"]).contains("user "), "the authors are known");
    put(node, "audited", 1);
    wait_until("a line is appended", || {
        log().strip_prefix(&recorded).is_some_and(|new| new.contains("audited"))
    });
}

fn assert_rule_applies(release: &Release, node: &Node) {
    assert!(is_pinned(node, "runs/a@1"));
    put(node, "runs/a", 3);
    if release.version == WITHOUT_OWNERS.version {
        // The pins of that release have no owner, so only a command releases them.
        assert!(is_pinned(node, "runs/a@1"));
        assert_eq!(node.json(&["du", "runs/a"])["items"][2]["reason"], "old_version");
        assert!(node.ok(&["du"]).contains("0.16.0 or earlier"));
        node.ok(&["rm", "runs/a@1"]);
    }
    wait_until("the oldest version is released", || !is_pinned(node, "runs/a@1"));
    assert_eq!(node.ok(&["get", "runs/a@2", "-"]), "runs/a@2");
}

fn assert_purge_holds(node: &Node) {
    wait_until("the purge is confirmed", || {
        node.json(&["purge", "--status"])["purges"][0]["nodes"][0]["state"] == "erased"
    });
    let refused = node.run(&["get", "leaked@1", "-"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("was purged"), "{refused:?}");
    assert_eq!(node.ok(&["get", "leaked", "-"]), "leaked@2");
}

fn assert_prefix_policy_applies(node: &Node) {
    wait_for_rollout(node, "models/a", 1);
    put(node, "models/b", 1);
    wait_for_rollout(node, "models/b", 1);
}

fn assert_build_cache_hits(node: &Node) {
    for bytes in ENTRY_BYTES {
        assert!(request_entry(node, "GET", bytes, b"") == (200, WEIGHTS[..bytes].to_vec()), "{bytes} bytes");
    }
}

fn assert_download_resumes(node: &Node) {
    let dest = node.dir.join("weights");
    node.ok(&["get", URL, text(&dest), "--keep-copy"]);
    assert!(fs::read(dest).expect("the file") == *WEIGHTS);
    let read_bytes = node.metric("velo_control_origin_read_bytes_total") as usize;
    assert!((4 * MIB..=8 * MIB).contains(&read_bytes), "{read_bytes} bytes were downloaded");
}

fn assert_all_work(release: &Release, node: &Node) {
    assert_audit_log_continues(node);
    assert_tokens_keep_their_rights(node);
    assert_rule_applies(release, node);
    assert_purge_holds(node);
    assert_prefix_policy_applies(node);
    assert_build_cache_hits(node);
    assert_download_resumes(node);
    node.ok(&["verify"]);
}

#[test]
fn the_records_of_a_release_keep_working() {
    assert!(LAST.file(ARCHIVE).is_file());
    for release in RELEASES.iter().filter(|release| release.file(ARCHIVE).is_file()) {
        with_node(release, |node| assert_all_work(release, node));
    }
}

#[test]
fn prune_releases_old_versions_whose_pins_have_no_owner() {
    with_node(&WITHOUT_OWNERS, |node| {
        put(node, "runs/a", 3);
        assert!(is_pinned(node, "runs/a@1"));
        node.ok(&["prune", "--old-versions"]);
        assert!(!is_pinned(node, "runs/a@1"));
        assert_eq!(node.ok(&["get", "runs/a@2", "-"]), "runs/a@2");
    });
}

#[test]
fn they_also_work_after_a_return_to_the_last_release() {
    let Some(executable) = last_executable() else { return };
    with_node(&LAST, |node| {
        node.stop();
        node.executable = Some(executable);
        node.up(&[]);
        assert_all_work(&LAST, node);
    });
}
