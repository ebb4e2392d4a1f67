//! Size of a metrics scrape on a node with many members and much content.

use std::time::Instant;

use rcgen::{KeyPair, PKCS_ED25519};
use velo_peers::membership::MemberRecord;
use velo_peers::signed::Signer;
use velo_tests::content::many_files;
use velo_tests::{Node, Settings, services};

const MEMBERS: usize = 1000;
const IDS: usize = 100_000;

/// Writes fake member records to a node's metadata database. The node loads them at its next start.
fn invent_members(node: &Node) {
    let status = node.json(&["status"]);
    let hex = status["status"]["cluster"].as_str().expect("its cluster");
    let cluster: Vec<u8> = (0..32)
        .map(|at| u8::from_str_radix(&hex[2 * at..2 * at + 2], 16).expect("a byte in hexadecimal"))
        .collect();
    let address = "127.0.0.1:9".parse().expect("an address where nobody is");
    let mut record = MemberRecord {
        cluster: cluster.try_into().expect("32 bytes"),
        version: 1,
        name: String::new(),
        addresses: vec![address],
        gossip: address,
        zone: "elsewhere".to_owned(),
        free_bytes: 0,
        fabrics: vec!["tcp".to_owned()],
        software: "0.1.0".to_owned(),
        authority: false,
        started_ms: 0,
        available_bytes: 0,
        left: false,
    };
    let mut velod = node.socket();
    for at in 1..MEMBERS {
        record.name = format!("member-{at}");
        let key = KeyPair::generate_for(&PKCS_ED25519).expect("a key").serialize_pem();
        let signed = Signer::from_pem(key.as_bytes()).expect("a key").sign(&record);
        let value = postcard::to_vec(&signed).expect("plain data");
        velod.metadata_put("members", signed.signer.as_bytes(), Some(value), None).expect("it is kept");
    }
}

#[test]
fn a_scrape_with_1000_members_and_100000_ids_is_small() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut node = Node::new(&dir.path().join("node"), &Settings::default());
    node.ok(&["cluster", "init"]);
    node.up(&[]);
    let files = dir.path().join("files");
    many_files(&files, 1, IDS, 16);
    node.ok(&["put", files.to_str().expect("UTF-8")]);
    invent_members(&node);
    node.stop();
    node.up(&[]);

    let url = format!("http://{}/metrics", node.http().expect("an HTTP address"));
    let token = format!("Bearer {}", node.token());
    let scrape = || {
        let started_at = Instant::now();
        let (status, _, body) = services::http("GET", &url, &[("Authorization", &token)], b"");
        assert_eq!(status, 200);
        (started_at.elapsed(), String::from_utf8(body).expect("text"))
    };
    // The fastest of several scrapes is least affected by other load.
    let (elapsed, text) = (0..20).map(|_| scrape()).min_by_key(|(elapsed, _)| *elapsed).expect("some");
    println!("{} bytes in {elapsed:?}", text.len());
    let value = |name: &str| -> usize {
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.and_then(|value| value.parse().ok()).unwrap_or(0)
    };
    assert!(value("velo_store_packed") + value("velo_store_blobs") >= IDS, "{text}");
    let states = ["alive", "left", "down", "unknown"];
    let members: usize =
        states.iter().map(|state| value(&format!("velo_members{{state=\"{state}\"}}"))).sum();
    assert_eq!(members, MEMBERS, "{text}");
    assert!(text.len() < 1 << 20, "it has {} bytes", text.len());
}
