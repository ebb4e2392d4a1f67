//! The command `velo` on a host without a node.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use serde_json::json;
use velo_tests::content::{assert_same, many_files, random_file, same_file};
use velo_tests::{Cluster, Settings, text};

use super::laptop::Laptop;
use super::{Token, put_model};
use crate::tls::write_certificate;

#[test]
fn a_job_publishes_a_model_over_tls_and_sends_only_what_changed() {
    let certificates = tempfile::tempdir().expect("a directory");
    let pem = certificates.path().join("node.pem");
    write_certificate(&pem);
    let extra = format!("certificate = \"{}\"\n", text(&pem));
    let cluster = Cluster::start_with(3, &Settings { extra, ..Settings::default() });
    let token = Token::create(&cluster.nodes[2], "ci --write team-a");
    let servers =
        Vec::from_iter(cluster.nodes.iter().map(|node| node.http().expect("an address").to_string()));
    let laptop = Laptop::new(&cluster, Vec::new());
    let untrusted = laptop.run_with_input(&["login", &servers[0]], &token.bearer);
    assert!(String::from_utf8_lossy(&untrusted.stderr).contains("--ca-file"), "{untrusted:?}");
    let login = laptop
        .run_with_input(&["login", &servers[0], "--ca-file", text(&pem)], &format!("{}\r\n", token.bearer));
    assert!(login.status.success(), "{login:?}");
    let stored = laptop.home.join(".config/velo/login.json");
    assert_eq!(fs::metadata(&stored).expect("stored").permissions().mode() & 0o777, 0o600);
    laptop.fails(&["--server", &servers[1], "status"], 2, "there is no token for");

    let model = cluster.path("model");
    let copy = cluster.path("copy");
    many_files(&model.join("small"), 1, 300, 3000);
    (1..=3).for_each(|shard| random_file(&model.join(format!("shard-{shard}")), shard, 5 << 20));
    fs::write(model.join("empty"), "").expect("written");
    fs::create_dir(model.join("folder")).expect("created");
    std::os::unix::fs::symlink("shard-1", model.join("link")).expect("linked");
    let put = ["put", text(&model), "--name", "team-a/model", "--copies", "2"];
    let first = laptop.json(&put);
    let holders = token.api(&cluster.nodes[0], "GET /v1/where?id=team-a/model", "").1;
    assert!(holders.matches(r#""complete":true"#).count() >= 2, "{holders}");
    laptop.json(&["ref", "set", "team-a/prod", "team-a/model"]);
    assert_eq!(laptop.json(&put)["sent"]["bytes"], 0);

    // Another node fetches the unchanged files from its peers.
    let environment =
        [("VELO_SERVER", &*servers[1]), ("VELO_ACCESS_TOKEN", &token.bearer), ("VELO_CA_FILE", text(&pem))];
    let runner = Laptop::new(&cluster, environment.map(|(name, value)| (name, value.to_owned())).into());
    runner.json(&["get", "team-a/prod", text(&copy)]);
    assert_same(&model, &copy);
    random_file(&model.join("shard-2"), 9, 5 << 20);
    let second = runner.json(&put);
    assert_eq!(second["sent"], json!({ "files": 1, "bytes": 5 << 20 }));
    fs::write(model.join("config"), "new").expect("written");
    let third = laptop.json(&put);
    assert_eq!(third["sent"], json!({ "files": 1, "bytes": 3 }));
    assert_eq!(
        third["id"],
        cluster.nodes[2].json(&["put", text(&model)])["id"],
        "a node computes the same id"
    );
    let received = laptop.json(&["get", "team-a/model", text(&copy)])["received_bytes"].as_u64();
    assert!(received.is_some_and(|bytes| bytes < 6 << 20), "{received:?}");
    assert_same(&model, &copy);

    assert_eq!(laptop.json(&["stat", "team-a/prod"])["id"], first["id"]);
    assert!(laptop.json(&["ls", "team-a/model"]).to_string().contains("shard-3"));
    assert!(laptop.json(&["ref", "log", "team-a/model"]).to_string().contains("token ci"));
    for command in [
        "status",
        "peers",
        "where team-a/prod",
        "ls",
        "ref ls",
        "warm team-a/prod --nodes all",
        "replicate team-a/prod --copies 3",
        "ref rollback team-a/model",
    ] {
        laptop.json(&Vec::from_iter(command.split(' ')));
    }
    laptop.fails(&["put", text(&model), "--name", "team-b/model"], 1, "may not write `team-b/model`");
    laptop.fails(&["get", "team-a/none", text(&copy)], 3, "team-a/none");
    laptop.fails(&["--server", &servers[0], "prune"], 2, "needs a node on this host");
    laptop.fails(&["put", text(&model), "--copies", "4"], 4, "the cluster has 3 members");
    Laptop::new(&cluster, vec![("VELO_ACCESS_TOKEN", String::new())]).fails(&["status"], 2, "is empty");
    let keys = laptop.run_with_input(&["token", "keys"], &token.bearer).stdout;
    assert!(String::from_utf8_lossy(&keys).contains(&token.secret_key));
    laptop.json(&["logout"]);
    assert!(!stored.exists() && !laptop.home.join("share/velo").exists());
}

#[test]
fn a_put_skips_only_what_its_token_may_read() {
    let cluster = Cluster::start(1);
    let id = put_model(&cluster);
    let node = &cluster.nodes[0];
    let model = cluster.path("model");
    for (rights, name, files) in
        [("--write team-c --read team-a", "team-c/copy", 0), ("--write team-b", "team-b/copy", 2)]
    {
        let token = Token::create(node, &format!("job {rights}"));
        let put =
            Laptop::job(&cluster, node.http(), &token.bearer).json(&["put", text(&model), "--name", name]);
        assert_eq!((&put["sent"]["files"], &put["id"]), (&json!(files), &json!(id)));
    }
}

#[test]
fn a_put_omits_the_pieces_of_the_previous_version_within_its_rights() {
    let cluster = Cluster::start(2);
    let dir = cluster.path("images");
    let image = dir.join("disk");
    fs::create_dir(&dir).expect("a directory");
    random_file(&image, 1, (6 << 20) + 5);
    let server = &cluster.nodes[1];
    let laptop = Laptop::job(&cluster, server.http(), &Token::create(server, "job --write team-a").bearer);
    for (path, name) in [(&dir, "team-a/directory"), (&image, "team-a/file")] {
        cluster.nodes[0].ok(&["put", text(path), "--name", name]);
        velo_tests::wait_until("the name is known", || server.run(&["stat", name]).status.success());
        fs::File::options()
            .write(true)
            .open(&image)
            .and_then(|file| file.write_all_at(name.as_bytes(), 3 << 20))
            .expect("written");
        assert_eq!(
            laptop.json(&["put", text(path), "--name", name])["sent"],
            json!({"files": 1, "bytes": 1 << 20})
        );
    }
    let base = laptop.json(&["get", "team-a/file", text(&cluster.path("copy"))])["id"].take();
    assert!(same_file(&image, &cluster.path("copy")));
    let base = base.as_str().expect("an id");
    let request = format!("PUT /v1/puts/{base}/{base}?size=100&omitted=100&base={base}");
    assert!(super::is_refusal(Token::create(server, "other --write team-b").api(server, &request, "").0));
}

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    Cut,
    Flip,
}

/// Starts a proxy with a fault after each `FAULT_BYTES` of a connection. Returns its address and its count of bytes.
fn faulty_proxy(server: SocketAddr, fault: Fault) -> (SocketAddr, Arc<AtomicU64>) {
    const FAULT_BYTES: usize = 3 << 20;
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let total = Arc::<AtomicU64>::default();
    let result = (listener.local_addr().expect("an address"), Arc::clone(&total));
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let ends = Arc::new([client, TcpStream::connect(server).expect("a connection")]);
            for from in 0..2 {
                let ends = Arc::clone(&ends);
                let total = Arc::clone(&total);
                std::thread::spawn(move || {
                    let mut buffer = vec![0; 1 << 16];
                    let mut passed = 0;
                    while let Ok(count @ 1..) = (&ends[from]).read(&mut buffer) {
                        passed += count;
                        if passed >= FAULT_BYTES {
                            passed = 0;
                            match fault {
                                Fault::Cut => break,
                                Fault::Flip => buffer[count / 2] ^= 1,
                            }
                        }
                        total.fetch_add(count as u64, Relaxed);
                        let _ = (&ends[1 - from]).write_all(&buffer[..count]);
                    }
                    ends.iter().for_each(|end| _ = end.shutdown(Shutdown::Both));
                });
            }
        }
    });
    result
}

#[test]
fn transfers_resume_after_lost_connections_and_notice_damage() {
    const BYTES: u64 = 14 << 20;
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let [file, other, copy] = ["file", "other", "copy"].map(|name| cluster.path(name));
    let server = node.http().expect("an address");
    let token = Token::create(node, "ci --write team-a");
    random_file(&file, 1, BYTES);
    random_file(&other, 2, BYTES);
    let (proxy, total) = faulty_proxy(server, Fault::Cut);
    let laptop = Laptop::job(&cluster, Some(proxy), &token.bearer);
    for command in [&["put", text(&file), "--name", "team-a/file"][..], &["get", "team-a/file", text(&copy)]]
    {
        laptop.json(command);
        let bytes = total.swap(0, Relaxed);
        assert!((BYTES..2 * BYTES).contains(&bytes), "{command:?}: {bytes}");
    }
    assert!(same_file(&file, &copy));

    fs::remove_file(&copy).expect("removed");
    let damaging = Laptop::job(&cluster, Some(faulty_proxy(server, Fault::Flip).0), &token.bearer);
    damaging.fails(&["get", "team-a/file", text(&copy)], 5, "match");
    damaging.fails(&["put", text(&other), "--name", "team-a/file"], 5, "match");
    assert!(!copy.exists());
    laptop.json(&["get", "team-a/file", text(&copy)]);
    assert!(same_file(&file, &copy));
}
