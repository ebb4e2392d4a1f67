//! Refusals and failed downloads keep their meaning between this tree and the last release.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::process::Output;
use std::sync::mpsc;

use aws_lc_rs::digest::{SHA256, digest};
use serde_json::json;
use velo_tests::{Node, Settings, text};

use crate::released::{LAST, in_both_directions};

/// The behaviour of the hub when a node downloads the file.
#[derive(Debug, Clone, Copy)]
enum Fault {
    None,
    Missing,
    Damaged,
    Denied,
}

/// Starts a hub with one file. Returns its URL, and for each download whether the peer made it.
fn start_hub(content: String, fault: Fault, peer_is_old: bool) -> (String, mpsc::Receiver<bool>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    let (sender, downloads) = mpsc::channel();
    std::thread::spawn(move || {
        let hash = hex::encode(digest(&SHA256, content.as_bytes()));
        let commit = "1".repeat(40);
        let model =
            json!({ "sha": commit, "gated": false, "private": false, "siblings": [{ "rfilename": "w" }] });
        let lfs = json!({ "oid": hash, "size": content.len() });
        let files =
            json!([{ "type": "file", "path": "w", "size": content.len(), "oid": commit, "lfs": lfs }]);
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let request: String = lines.take_while(|line| !line.is_empty()).collect();
            let is_head = request.starts_with("HEAD");
            let (status, body) = if request.contains("/tree/") {
                (200, files.to_string())
            } else if !request.contains("/resolve/") {
                (200, model.to_string())
            } else if is_head {
                (200, content.clone())
            } else {
                let is_peer = request.contains(&format!("velo/{}", LAST.version)) == peer_is_old;
                let _ = sender.send(is_peer);
                match (fault, is_peer) {
                    // A node passes a download on only if it has no access.
                    (_, false) | (Fault::Denied, _) => (403, String::new()),
                    (Fault::Missing, _) => (404, String::new()),
                    (Fault::Damaged, _) => (200, content.to_lowercase()),
                    (Fault::None, _) => (200, content.clone()),
                }
            };
            let _ = write!(
                stream,
                "HTTP/1.1 {status} Mock\r\nETag: \"{hash}\"\r\nX-Repo-Commit: {commit}\r\n\
                 Content-Length: {}\r\nConnection: close\r\n\r\n{}",
                body.len(),
                if is_head { "" } else { &body }
            );
        }
    });
    (format!("http://{address}"), downloads)
}

#[track_caller]
fn assert_ends(output: &Output, status: i32, reason: &str) {
    assert_eq!(output.status.code(), Some(status), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains(reason), "{output:?}");
}

/// Lets a node request a file that the other release downloads.
fn assert_download(fault: Fault, status: i32, reason: &str) {
    in_both_directions([&Settings::default(); 2], |cluster| {
        let content = "File\n".repeat(150_000);
        let (hub, downloads) = start_hub(content.clone(), fault, cluster.nodes[1].executable.is_some());
        let dest = cluster.path("dest");
        let mut command = cluster.nodes[0].command(&["get", "hf://org/model", text(&dest)]);
        let output = command.env("HF_ENDPOINT", hub).env("HF_TOKEN", "test").output().expect("velo starts");
        assert_ends(&output, status, reason);
        assert!(downloads.try_iter().any(|by_peer| by_peer), "{}", cluster.nodes[0].log_tail());
        let received = std::fs::read_to_string(dest.join("w")).ok();
        assert!(received == output.status.success().then_some(content));
    });
}

#[test]
fn each_release_downloads_for_the_other() {
    assert_download(Fault::None, 0, "");
}

#[test]
fn a_missing_file_is_reported() {
    assert_download(Fault::Missing, 3, "there is nothing at");
}

#[test]
fn a_damaged_file_is_reported() {
    assert_download(Fault::Damaged, 5, "is damaged");
}

#[test]
fn a_denial_is_reported() {
    assert_download(Fault::Denied, 1, "may not be read");
}

#[test]
fn refusals_arrive_with_their_reasons() {
    let small = Settings { extra: "[store]\ncapacity = \"4MiB\"\n".to_owned(), ..Settings::default() };
    in_both_directions([&Settings::default(), &small], |cluster| {
        let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
        let file = cluster.path("file");
        velo_tests::content::random_file(&file, 1, 8 << 20);
        first.ok(&["put", text(&file), "--name", "large"]);
        let warmed = first.run(&["--json", "warm", "large", "--nodes", "all"]);
        assert_eq!(warmed.status.code(), Some(1), "{warmed:?}");
        assert!(String::from_utf8_lossy(&warmed.stdout).contains(r#""code":"full""#), "{warmed:?}");

        // The second node forwards joins to the authority.
        let token = first.json(&["cluster", "token"])["token"].as_str().expect("a token").to_owned();
        let join = |name: &str, through: &Node| {
            let settings = Settings { executable: second.executable.clone(), ..Settings::default() };
            let address = through.listen().expect("it listens").to_string();
            Node::new(&cluster.path(name), &settings).run(&["cluster", "join", &address, "--token", &token])
        };
        assert_ends(&join("admitted", second), 0, "");
        assert_ends(&join("forwarded", second), 1, "used");
        assert_ends(&join("direct", first), 1, "used");
    });
}
