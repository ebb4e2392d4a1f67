//! A team that takes all connections, or all space.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use velo_tests::content::{assert_same, random_file};
use velo_tests::services::http;
use velo_tests::{Cluster, Node, Settings, text, wait_until};

use super::laptop::Laptop;
use super::{NAME, Token, call, put_model};

/// Starts an upload, and sends only a part of it.
fn stall(node: &Node, token: &Token, number: u32, size_bytes: u64, sent_bytes: usize) -> TcpStream {
    let mut stream = TcpStream::connect(node.http().expect("an address")).expect("connected");
    let head = format!(
        "PUT /v1/puts/blob:{0:064}/blob:{number:064}?size={size_bytes} HTTP/1.1\r\nHost: localhost\r\n\
         Authorization: Bearer {1}\r\nContent-Length: {size_bytes}\r\n\r\n",
        0, token.bearer
    );
    stream.write_all((head + &"x".repeat(sent_bytes)).as_bytes()).expect("sent");
    stream
}

#[test]
fn stalled_and_idle_connections_lock_nobody_else_out() {
    let mut cluster = Cluster::start(1);
    // A port then has 256 connections.
    cluster.nodes[0].stop();
    cluster.nodes[0].wrapped(&["prlimit", "--nofile=1024"]);
    cluster.nodes[0].up(&[]);
    put_model(&cluster);
    let node = &cluster.nodes[0];
    let greedy = Token::create(node, "greedy --write b");
    let reader = Laptop::job(&cluster, node.http(), &Token::create(node, "reader --read team-a").bearer);
    let mut stalled = Vec::from_iter((0..300).map(|number| stall(node, &greedy, number, 2_000_000, 0)));
    wait_until("a request is refused", || node.metric("velo_control_http_throttled_total") > 0);
    stalled
        .extend((0..300).map(|_| TcpStream::connect(node.http().expect("an address")).expect("connected")));
    let mut refusal = String::new();
    stall(node, &greedy, 300, 2_000_000, 0).read_to_string(&mut refusal).expect("a response");
    assert!(refusal.starts_with("HTTP/1.1 429") && refusal.contains("retry-after: "), "{refusal}");
    reader.json(&["get", NAME, text(&cluster.path("copy"))]);
    assert_same(&cluster.path("model"), &cluster.path("copy"));
    assert_eq!(call(node.http(), "", "GET /healthz", "").0, 200);
    node.ok(&["token", "revoke", "greedy"]);
}

#[test]
fn uploads_are_staged_on_the_stores_disk_and_leave_room_for_others() {
    let disk = tempfile::tempdir().expect("a directory");
    let extra = format!(
        "[store]\ncapacity = \"40MB\"\ndirs = [\"{}\"]\n[builds]\nlisten = \"127.0.0.1:0\"\n",
        text(disk.path())
    );
    let cluster = Cluster::start_with(1, &Settings { extra, ..Settings::default() });
    let node = &cluster.nodes[0];
    let [greedy, other] = ["b", "a"].map(|team| Token::create(node, &format!("{team} --write {team}")));
    assert_eq!(call(node.builds(), &other.bearer, "PUT /a/entry", "cached").0, 200);
    assert_eq!(call(node.builds(), &greedy.bearer, "PUT /b/entry", vec![1; 39_000_000]).0, 507);
    assert_eq!(call(node.builds(), &other.bearer, "GET /a/entry", "").1, "cached");

    let _stalled = stall(node, &greedy, 1, 36_000_000, 3_000_000);
    wait_until("du counts the upload", || node.json(&["du"])["incoming_bytes"].as_u64() > Some(1_000_000));
    assert_eq!(disk.path().join("velo-store/incoming").read_dir().expect("a directory").count(), 1);
    random_file(&cluster.path("file"), 1, 10_000_000);
    let put = Laptop::job(&cluster, node.http(), &other.bearer).json(&[
        "put",
        text(&cluster.path("file")),
        "--name",
        "a/file",
    ]);

    for (reference, is_immutable) in [("a%2Ffile", false), (put["id"].as_str().expect("an id"), true)] {
        let url = format!("http://{}/v1/blobs/{reference}", node.http().expect("an address"));
        let (status, head, _) =
            http("GET", &url, &[("Authorization", &format!("Bearer {}", other.bearer))], b"");
        assert_eq!((status, head.contains("immutable")), (200, is_immutable));
    }
}
