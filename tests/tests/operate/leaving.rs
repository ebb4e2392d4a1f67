//! A node that leaves takes nothing with it.

use std::path::Path;

use serde_json::{Value, json};
use velo_tests::content::{random_file, same_file};
use velo_tests::repository::{Author, git, refs};
use velo_tests::services::{nginx, nginx_sent_bytes};
use velo_tests::{Cluster, Node, Settings, bucket, text, wait_until};

use super::retention::{assert_content, put, stderr, stored_versions};

fn state(node: &Node) -> Value {
    node.json(&["status"])["status"]["leaving"].clone()
}

fn put_unnamed(cluster: &Cluster, node: &Node, seed: u64) -> String {
    let file = cluster.path("file");
    random_file(&file, seed, 2 << 20);
    node.ok(&["put", text(&file)]).trim().to_owned()
}

#[test]
fn two_nodes_leave_at_once_with_all_kinds_of_content() {
    let mut cluster = Cluster::start_with(3, &bucket::settings());
    let [stays, a, b] = &cluster.nodes[..] else { unreachable!() };
    (1..=12).for_each(|seed| _ = put(&cluster, a, "model", seed));
    let unnamed = put_unnamed(&cluster, a, 20);
    put(&cluster, b, "replicated", 21);
    b.ok(&["replicate", "replicated", "--copies", "2", "--wait"]);
    put(&cluster, b, "cached", 22);
    b.ok(&["unpin", "cached"]);
    let image = cluster.path("image");
    random_file(&image, 23, 2 << 20);
    b.ok(&["vm", "put", text(&image), "--name", "image"]);
    let mut bytes = std::fs::read(&image).expect("read");
    bytes[..100].fill(7);
    std::fs::write(&image, bytes).expect("written");
    b.ok(&["vm", "put", text(&image), "--name", "image", "--base", "image"]);
    b.ok(&["ref", "keep", "run:1", "--versions", "99"]);
    for byte in 1..=12 {
        bucket::put(b, "run:1/object", &vec![byte; 200_000]);
        b.ok(&["stat", "run:1"]);
    }

    let messages = std::thread::scope(|scope| {
        let drains = [a, b].map(|node| scope.spawn(|| stderr(node, &["drain", "--move"], 0)));
        drains.map(|drain| drain.join().expect("it succeeds")).concat()
    });
    assert!(messages.contains("1 of 2 copies"), "{messages}");
    assert_eq!(stays.ok(&["peers"]).matches("leaving").count(), 2);
    put(&cluster, a, "late", 30);
    let late = put_unnamed(&cluster, a, 31);
    bucket::put(b, "run:1/late", b"late");
    cluster.nodes[1..].iter_mut().for_each(Node::kill);

    let stays = &cluster.nodes[0];
    stays.ok(&["prune", "--all"]);
    for (what, seed) in
        [("model@1", 1), (&unnamed, 20), ("replicated", 21), ("cached", 22), ("late", 30), (&late, 31)]
    {
        assert_content(&cluster, stays, what, seed);
    }
    stays.ok(&["vm", "get", "image", text(&cluster.path("built"))]);
    assert!(same_file(&image, &cluster.path("built")));
    assert_eq!(bucket::get(stays, "run:1/late").as_deref(), Some(&b"late"[..]));
    stays.ok(&["get", "run:1@1", text(&cluster.path("first"))]);
    assert!(std::fs::read(cluster.path("first/object")).expect("read") == vec![1; 200_000]);

    stays.ok(&["ref", "keep", "model", "--versions", "2"]);
    put(&cluster, stays, "model", 13);
    wait_until("the rule releases the versions that have moved", || {
        stays.ok(&["prune"]);
        stored_versions(stays, "model") == [13, 12]
    });
}

#[test]
fn leaving_waits_for_space_and_outlasts_the_command_and_a_restart() {
    let full = Settings { extra: "[store]\ncapacity = \"1MiB\"\n".to_owned(), ..Settings::default() };
    let mut cluster = Cluster::start_with(1, &full);
    cluster.join(&Settings::default());
    cluster.wait_for_members();
    let node = &cluster.nodes[1];
    put(&cluster, node, "model", 1);
    let mut command = node.command(&["-q", "drain", "--move", "--for-good"]).spawn().expect("it starts");
    wait_until("the status has the reason", || node.json(&["status"]).to_string().contains("cannot take it"));
    command.kill().and_then(|()| command.wait()).expect("it ends");
    put(&cluster, node, "model", 2);
    cluster.nodes[1].kill();
    cluster.nodes[1].up(&[]);
    assert_eq!(state(&cluster.nodes[1]), "moving");

    cluster.join(&Settings::default());
    wait_until("it has finished", || state(&cluster.nodes[1]) == "finished");
    assert_eq!(stored_versions(&cluster.nodes[2], "model"), [2, 1]);
    cluster.nodes[1..].iter_mut().for_each(Node::stop);
    cluster.nodes[1].up(&[]);
    let node = &cluster.nodes[1];
    let file = cluster.path("file");
    assert!(stderr(node, &["put", text(&file), "--name", "late"], 4).contains("leaving"));
    node.ok(&["drain", "--undo"]);
    put(&cluster, node, "late", 3);
}

#[test]
fn roles_move_and_a_restart_brings_the_node_back() {
    let mut cluster = Cluster::start(2);
    let [node, other] = &cluster.nodes[..] else { unreachable!() };
    let origin = cluster.path("origin.git");
    let replica = other.dir.join("data/repositories/project.git");
    let mut author = Author::new(&cluster.path("work.git"), 5);
    author.write("main", 2);
    git(author.dir(), &["clone", "--quiet", "--mirror", text(author.dir()), text(&origin)]);
    node.ok(&["repo", "add", text(&origin), "--name", "project"]);
    let mut push = |to: &Path| {
        author.write("main", 1);
        git(author.dir(), &["push", "--quiet", text(to), "main"]);
    };

    let result = node.json(&["drain", "--move"]);
    assert_eq!(result["leaving"]["remaining"], json!([]));
    assert!(result["leaving"]["warnings"].to_string().contains("velo cluster authority add"), "{result}");
    assert_eq!(other.json(&["status"])["status"]["authority"], false);
    let id = node.id();
    assert!(!node.json(&["ref", "voters"]).to_string().contains(&id));
    cluster.nodes[0].stop();
    push(&replica);

    cluster.nodes[0].up(&[]);
    assert_eq!(state(&cluster.nodes[0]), "staying");
    wait_until("it is the primary again", || {
        cluster.nodes[0]
            .json(&["repo", "status", "project"])
            .to_string()
            .contains(&format!("\"primary\":\"{id}\""))
    });
    push(&origin);
    wait_until("the replica follows", || refs(&replica) == refs(&origin));
}

#[test]
fn only_a_short_lived_node_hands_over_when_it_stops() {
    let mut cluster = Cluster::start(2);
    cluster.join(&Settings { extra: "[node]\nephemeral = true\n".to_owned(), ..Settings::default() });
    cluster.wait_for_members();
    put(&cluster, &cluster.nodes[1], "stays", 1);
    put(&cluster, &cluster.nodes[2], "output", 2);
    cluster.nodes[1].stop();
    wait_until("the stop is known", || cluster.nodes[2].ok(&["peers"]).contains("left"));
    cluster.nodes[2].stop();
    assert_content(&cluster, &cluster.nodes[0], "output", 2);
    assert!(!cluster.nodes[0].ok(&["du"]).contains("stays"));
}

#[test]
fn a_node_stays_for_the_intact_files_of_a_damaged_directory() {
    let cluster = Cluster::start(2);
    let node = &cluster.nodes[1];
    let dir = cluster.path("dir");
    std::fs::create_dir(&dir).expect("created");
    random_file(&dir.join("intact"), 1, 2 << 20);
    random_file(&dir.join("damaged"), 2, 2 << 20);
    node.ok(&["put", text(&dir), "--name", "data"]);
    let blob = velo_object::BlobId::of(&std::fs::read(dir.join("damaged")).expect("read"));
    velo_tests::damage::damage_silently(node, blob, 0);
    node.run(&["verify"]);
    assert!(!node.run(&["drain", "--move", "--timeout", "1s"]).status.success());
    wait_until("the status names the obstacle", || {
        node.json(&["status"]).to_string().contains("the intact ones")
    });
    node.ok(&["put", text(&dir), "--name", "data"]);
    node.ok(&["drain", "--move"]);
}

#[test]
fn a_revocation_distrusts_the_downloads_of_a_node_unless_it_has_left_for_good() {
    let mut cluster = Cluster::start(2);
    let [root, scratch] = ["www", "server"].map(|name| cluster.path(name));
    std::fs::create_dir(&root).expect("a directory");
    for (seed, name) in [(1, "left"), (2, "expelled")] {
        random_file(&root.join(name), seed, 2 << 20);
    }
    let Some(server) = nginx(&root, &scratch, "") else { return };
    let url = |name: &str| format!("{}/{name}", server.url());
    cluster.nodes[1].ok(&["pin", &url("left")]);
    // A member might cross-check that download, which would then depend on it too.
    cluster.join(&Settings::default());
    cluster.wait_for_members();
    cluster.nodes[2].ok(&["pin", &url("expelled")]);
    cluster.nodes[2].ok(&["drain", "--move"]);
    cluster.nodes[1].ok(&["drain", "--move", "--for-good"]);
    for index in [1, 2] {
        let id = cluster.nodes[index].id();
        cluster.nodes[index].stop();
        cluster.nodes[0].ok(&["cluster", "revoke", &id]);
    }
    let before = nginx_sent_bytes(&scratch);
    let get = |name: &str| cluster.nodes[0].ok(&["get", &url(name), text(&cluster.path(name))]);
    get("left");
    assert!(same_file(&root.join("left"), &cluster.path("left")));
    assert!(nginx_sent_bytes(&scratch) - before < 2 << 20);
    get("expelled");
    wait_until("the file is read again", || nginx_sent_bytes(&scratch) - before >= 2 << 20);
}

#[test]
fn the_cache_of_a_short_lived_node_is_no_copy_of_an_upload() {
    let mut cluster = Cluster::start_with(1, &bucket::settings());
    cluster.join(&Settings { extra: "[node]\nephemeral = true\n".to_owned(), ..Settings::default() });
    cluster.wait_for_members();
    bucket::put(&cluster.nodes[0], "run:1/object", &vec![1; 3 << 20]);
    cluster.nodes[0].ok(&["stat", "run:1"]);
    cluster.wait_for_names("");
    cluster.nodes[1].ok(&["get", "run:1", text(&cluster.path("copy"))]);
    assert!(stderr(&cluster.nodes[0], &["drain"], 0).contains("run:1"));
}

#[test]
fn a_strict_leave_waits_until_uploads_have_the_copies_of_their_policy() {
    let mut cluster = Cluster::start_with(2, &bucket::settings());
    let node = &cluster.nodes[1];
    node.ok(&["replicate", "run:1", "--follow", "--copies", "2"]);
    bucket::put(node, "run:1/object", &vec![1; 300_000]);
    let mut command = node.command(&["-q", "drain", "--move", "--strict"]).spawn().expect("it starts");
    // The policy of the published version is reported too, but covers no object that is still to be published.
    wait_until("the uploads lack a copy", || {
        let remaining = node.json(&["status"]).to_string();
        remaining.contains("the uploads to run:1") && remaining.contains("1 of 2 copies")
    });
    assert_eq!(state(node), "moving");
    command.kill().and_then(|()| command.wait()).expect("it ends");

    cluster.join(&bucket::settings());
    wait_until("it has finished", || state(&cluster.nodes[1]) == "finished");
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    assert_eq!(bucket::get(&cluster.nodes[2], "run:1/object"), Some(vec![1; 300_000]));
}
