//! Retention of delta chains: a pinned version keeps its base and its deltas.

use velo_tests::wait_until;

use super::*;

/// Puts a complete image and `deltas` further versions under the name `vm`. Returns all ids.
fn put_versions(node: &Node, image: &mut Image, deltas: usize) -> Vec<String> {
    node.ok(&["vm", "put", image.path(), "--name", "vm"]);
    let mut ids = vec![id_of(&image.content)];
    for _ in 0..deltas {
        image.change();
        ids.push(put(node, image, "vm").0);
    }
    ids
}

/// The names or the ids of all published deltas.
fn deltas(node: &Node, key: &str) -> Vec<String> {
    let refs = node.json(&["ref", "ls", "deltas/"]);
    refs["refs"]
        .as_array()
        .expect("a list")
        .iter()
        .map(|view| view[key].as_str().expect("text").to_owned())
        .collect()
}

fn prune(node: &Node) {
    node.ok(&["prune", "--all", "--old-versions"]);
}

fn assert_empty(node: &Node) {
    assert_eq!(node.json(&["ls", "--all"])["items"], serde_json::json!([]));
}

#[test]
fn concurrent_prunes_remove_the_same_deltas() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    for id in put_versions(node, &mut Image::new(cluster.path("image"), 2), 6) {
        node.ok(&["unpin", &id]);
    }
    node.ok(&["ref", "rm", "vm"]);
    std::thread::scope(|scope| {
        for _ in 0..6 {
            scope.spawn(|| prune(node));
        }
    });
    assert_eq!(deltas(node, "name"), Vec::<String>::new());
    assert_empty(node);
}

#[test]
fn a_chain_stays_exactly_as_long_as_its_pin() {
    let mut cluster = Cluster::start(2);
    let mut image = Image::new(cluster.path("image"), 2);
    let ids = put_versions(&cluster.nodes[0], &mut image, 2);
    let b = &cluster.nodes[1];
    wait_until("the deltas are published", || deltas(b, "id").len() == 2);
    assert_gives(b, "vm", &image.content);
    assert_eq!(b.json(&["prune"])["blobs"], 0, "the cached chain of a named version");
    for pin in [&["pin", "vm"][..], &["vm", "put", image.path(), "--base", "vm"]] {
        prune(b);
        assert_empty(b);
        b.ok(pin);
        assert_eq!(b.json(&["prune", "--all"])["blobs"], 0, "{pin:?}");
        let listing = b.json(&["ls"]);
        let base = listing["items"].as_array().expect("a list").iter().find(|item| item["id"] == ids[0]);
        assert_eq!(base.expect("the base is listed")["pinned"], true, "{listing}");
        refused(b, &["rm", &ids[0]], 2, &ids[2]);
        b.ok(&["unpin", "vm"]);
    }
    prune(b);
    let a = &mut cluster.nodes[0];
    prune(a);
    a.stop();
    a.up(&[]);
    prune(a);
    assert_gives(a, "vm", &image.content);
    a.ok(&["vm", "rm", "vm"]);
    prune(a);
    assert_empty(a);
}

#[test]
fn a_replicated_version_outlives_its_node() {
    let mut cluster = Cluster::start(2);
    let mut image = Image::new(cluster.path("image"), 2);
    let a = &mut cluster.nodes[0];
    let ids = put_versions(a, &mut image, 2);
    a.ok(&["replicate", "vm", "--copies", "2"]);
    wait_until("there are two copies", || a.json(&["replicate", "status"])["policies"][0]["present"] == 2);
    refused(a, &["vm", "rm", "vm"], 1, "policy");
    a.stop();
    let b = &cluster.nodes[1];
    refused(b, &["rm", "--force", &ids[0]], 1, "policy");
    prune(b);
    assert_gives(b, "vm", &image.content);
}

#[test]
fn a_pinned_version_survives_the_deletion_of_its_delta_names() {
    let cluster = Cluster::start(2);
    let a = &cluster.nodes[0];
    let b = &cluster.nodes[1];
    let mut image = Image::new(cluster.path("image"), 2);
    put_versions(a, &mut image, 2);
    wait_until("the deltas are published", || deltas(b, "id").len() == 2);
    for name in deltas(b, "name") {
        b.ok(&["ref", "rm", &name]);
    }
    assert_gives(a, "vm", &image.content);
    wait_until("the deltas are published again", || deltas(b, "id").len() == 2);
    assert_gives(b, "vm", &image.content);
}

#[test]
fn a_squash_frees_the_versions_that_it_skips() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let mut image = Image::new(cluster.path("image"), 2);
    let ids = put_versions(node, &mut image, 3);
    refused(node, &["vm", "rm", &ids[1]], 1, "is built from");
    node.ok(&["vm", "squash", &ids[2]]);
    assert_eq!(node.json(&["vm", "rm", &ids[1]])["deltas"], 2);
    prune(node);
    assert_gives(node, "vm", &image.content);
}

#[test]
fn the_delta_pins_of_earlier_releases_are_converted() {
    let mut cluster = Cluster::start(1);
    let mut image = Image::new(cluster.path("image"), 2);
    let node = &mut cluster.nodes[0];
    let ids = put_versions(node, &mut image, 2);
    for (version, delta) in ids[1..].iter().zip(deltas(node, "id")) {
        node.ok(&["pin", &delta]);
        node.ok(&["unpin", version]);
    }
    node.stop();
    node.up(&[]);
    prune(node);
    assert_eq!(node.socket().pins().expect("velod responds"), [ids[2].parse().expect("an id")]);
    assert_gives(node, "vm", &image.content);
}

#[test]
fn restore_points_outlive_the_deltas_of_a_watch() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let mut image = Image::new(cluster.path("memory"), 1);
    let memory = fs::File::options().write(true).open(&image.path).expect("writable");
    let mut watch = Background::watch(node, &image);
    let mut kept = Vec::new();
    for round in 0..50 {
        image.content[round] ^= 1;
        // This replaces the complete image at the start of the chain.
        if round == 20 {
            image.random.fill_bytes(&mut image.content);
        }
        memory.write_all_at(&image.content, 0).expect("space");
        let mut content = image.content.clone();
        watch.wait_for(&id_of(&content));
        match round {
            2 => node.ok(&["pin", "live"]),
            4 => {
                content[9000] ^= 1;
                fs::write(cluster.path("fork"), &content).expect("space");
                node.ok(&["vm", "put", text(&cluster.path("fork")), "--base", "live"])
            }
            6 => node.ok(&["ref", "set", "named", &id_of(&content)]),
            _ => continue,
        };
        kept.push(content);
    }
    drop(watch);
    kept.push(image.content);
    assert_eq!(node.socket().pins().expect("velod responds").len(), kept.len());
    node.ok(&["prune", "--all"]);
    kept.iter().for_each(|content| assert_gives(node, &id_of(content), content));
}
