//! Reads through the HTTP API: single files of a tree, and cancellation when a client disconnects.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use velo_object::BlobId;
use velo_socket::JobState;
use velo_tests::content::{assert_same, many_files, random_file};
use velo_tests::{Cluster, Node, text, wait_until};

/// Sends a request and returns the connection.
fn send_request(node: &Node, path: &str) -> TcpStream {
    let http = node.http().expect("an HTTP address");
    let mut tcp = TcpStream::connect(http).expect("it accepts");
    let token = node.token();
    write!(
        tcp,
        "GET {path} HTTP/1.1\r\nHost: {http}\r\nAuthorization: Bearer {token}\r\nConnection: close\r\n\r\n"
    )
    .expect("it reads");
    tcp
}

/// Returns the status line and the body of a response that is not chunked.
fn get(node: &Node, path: &str) -> (String, Vec<u8>) {
    let mut response = Vec::new();
    send_request(node, path).read_to_end(&mut response).expect("an answer");
    let end = response.windows(4).position(|part| part == b"\r\n\r\n").expect("a head");
    let head = String::from_utf8_lossy(&response[..end]).into_owned();
    (head.lines().next().unwrap_or_default().to_owned(), response.split_off(end + 4))
}

#[test]
fn only_the_requested_files_of_a_tree_are_fetched() {
    let cluster = Cluster::start(2);
    let source = cluster.path("source");
    many_files(&source, 1, 300, 3000);
    random_file(&source.join("one"), 2, 3 << 20);
    random_file(&source.join("two"), 3, 5 << 20);
    let id = cluster.nodes[0].json(&["put", text(&source)])["id"].as_str().expect("an id").to_owned();
    let id = id.strip_prefix("tree:").expect("a tree");
    for path in ["two", "001/file-299"] {
        let (status, body) = get(&cluster.nodes[1], &format!("/v1/trees/{id}/{path}"));
        assert_eq!(status, "HTTP/1.1 200 OK", "{path}");
        assert!(body == std::fs::read(source.join(path)).expect("a file"), "{path} differs");
    }
    let other = BlobId::of(&std::fs::read(source.join("one")).expect("a file"));
    let here = cluster.nodes[1].socket().stat_one(other).expect("velod responds");
    assert_eq!(here, None, "nobody asked for the other file");
    // The whole tree can be fetched after some of its files.
    let dest = cluster.path("dest");
    cluster.nodes[1].ok(&["get", &format!("tree:{id}"), text(&dest)]);
    assert_same(&source, &dest);
}

#[test]
fn a_disconnect_cancels_the_job() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let jobs = || node.socket().jobs().expect("velod responds");
    let reader = send_request(node, &format!("/v1/blobs/{}", BlobId::of(b"nowhere").to_hex()));
    wait_until("its job begins", || !jobs().is_empty());
    drop(reader);
    wait_until("its job ends", || jobs().iter().all(|job| job.state == JobState::Cancelled));
}
