//! Builds from deltas in the store: other work during a build, full stores, and built images as cache.

use std::os::fd::AsFd as _;

use velo_object::{BlobId, ObjectId};
use velo_tests::content::{assert_same, random_file};
use velo_tests::eviction::Evict as _;
use velo_tests::{Settings, services, wait_until};

use super::fetch::{http_get, wait_for_deltas, with_mount};
use super::*;

fn has(node: &Node, blob: BlobId) -> bool {
    node.socket().stat_one(blob).expect("a response").is_some_and(|stat| stat.complete)
}

fn join_with(cluster: &mut Cluster, config: &str) {
    cluster.join(&Settings { extra: config.to_owned(), ..Settings::default() });
    cluster.wait_for_members();
}

#[test]
fn a_slow_build_keeps_its_base_and_delays_neither_readers_nor_other_files() {
    let mut cluster = Cluster::start(2);
    join_with(&mut cluster, "[net.limits]\nupload = \"1Mbit/s\"\n");
    let [holder, reader, slow] = &cluster.nodes[..] else { unreachable!() };
    let model = cluster.path("model");
    let path = cluster.path("model/weights");
    fs::create_dir(&model).expect("a directory");
    random_file(&path, 1, 40 << 20);
    let mut content = fs::read(&path).expect("written");
    let base = BlobId::of(&content);
    cluster.nodes.iter().for_each(|node| _ = node.ok(&["put", text(&path)]));
    reader.ok(&["unpin", &base.to_string()]);

    // Only the slow node has the delta, and needs four minutes to send it.
    random_file(&path, 2, 30 << 20);
    content[..30 * MIB].copy_from_slice(&fs::read(&path).expect("written"));
    fs::write(&path, &content).expect("free space");
    let target = BlobId::of(&content);
    slow.ok(&["put", text(&path), "--base", &base.to_string()]);
    velo_socket::collector::remove(&mut slow.socket(), target.to_string().parse().expect("an id"))
        .expect("removed");
    let other = Image::new(model.join("other"), 1);
    let tree = holder.ok(&["put", text(&model)]).trim().to_owned();
    wait_for_deltas(reader, 1);

    let mut pin = Background::start(&mut reader.command(&["--json", "pin", &tree]));
    wait_until("the file without a delta arrives", || has(reader, BlobId::of(&other.content)));
    let url = format!("http://{}/v1/blobs/{target}", reader.http().expect("velo-control runs"));
    let token = format!("Bearer {}", reader.token());
    let response =
        services::http("GET", &url, &[("Authorization", &token), ("Range", "bytes=9000000-9000099")], b"");
    assert_eq!((response.0, &response.2[..]), (206, &content[9_000_000..][..100]));
    let mut page = [0; 4096];
    if with_mount(reader, &tree, |dir| {
        fs::File::open(dir.join("weights"))?.read_exact_at(&mut page, 20 << 20)
    })
    .is_some()
    {
        assert!(page == content[20 * MIB..][..4096]);
    }
    let stat = reader.socket().stat_one(target).expect("a response").expect("a partial file");
    assert!(stat.have.count() < 10, "only demanded pieces are fetched: {stat:?}");
    reader.socket().evict(vec![base]).expect("a response");
    assert!(has(reader, base));

    std::thread::scope(|scope| {
        let read = scope.spawn(|| http_get(reader, &format!("/v1/blobs/{target}")));
        // This gives the delta a fast source.
        holder.ok(&["put", text(&path), "--base", &base.to_string()]);
        assert!(read.join().expect("no panic") == content);
    });
    pin.wait_for("pinned");
    wait_until("the base is released", || reader.socket().evict(vec![base]).is_ok() && !has(reader, base));
}

#[test]
fn one_job_fetches_the_deltas_of_many_files() {
    let cluster = Cluster::start(2);
    let a = &cluster.nodes[0];
    let b = &cluster.nodes[1];
    let model = cluster.path("model");
    fs::create_dir(&model).expect("a directory");
    let paths: Vec<_> = (0..12).map(|number| model.join(number.to_string())).collect();
    paths.iter().zip(0..).for_each(|(path, seed)| random_file(path, seed, 200_000));
    let base = a.ok(&["put", text(&model)]);
    b.ok(&["pin", base.trim()]);
    for path in &paths {
        fs::File::options()
            .write(true)
            .open(path)
            .and_then(|file| file.write_all_at(b"new", 9))
            .expect("writable");
    }
    let id = a.ok(&["put", text(&model), "--base", base.trim()]);
    wait_for_deltas(b, paths.len());
    let jobs_before = b.counter("jobs_started_total");
    let got = b.json(&["get", id.trim(), text(&cluster.path("dest"))]);
    assert_same(&model, &cluster.path("dest"));
    assert!(got["received_bytes"].as_u64() < Some(100_000), "{got}");
    assert_eq!(b.counter("jobs_started_total") - jobs_before, 3, "the table, the deltas and the tree");
}

#[test]
fn a_full_store_is_reported_unless_a_complete_copy_fits() {
    let mut cluster = Cluster::start(1);
    join_with(&mut cluster, "[store]\ncapacity = \"16MiB\"\n");
    let a = &cluster.nodes[0];
    let b = &cluster.nodes[1];
    let mut image = Image::new(cluster.path("image"), 10);
    image.random.fill_bytes(&mut image.content);
    image.change();
    a.ok(&["vm", "put", image.path(), "--name", "vm"]);
    image.change();
    let (id, _) = put(a, &image, "vm");
    wait_for_deltas(b, 1);
    refused(b, &["get", &id, "-"], 1, "from its deltas: no room for");
    a.ok(&["put", image.path()]);
    assert!(b.run(&["get", &id, "-"]).stdout == image.content);
    assert!(b.counter("store_used_bytes") <= 16 << 20);
}

#[test]
fn a_built_image_changes_neither_pins_nor_the_keys_of_get() {
    let cluster = Cluster::start(3);
    let [a, b, c] = &cluster.nodes[..] else { unreachable!() };
    let mut image = Image::new(cluster.path("image"), 4);
    let base = BlobId::of(&image.content);
    a.ok(&["vm", "put", image.path(), "--name", "vm"]);
    image.change();
    let (id, _) = put(a, &image, "vm");
    let version = BlobId::of(&image.content);
    [b, c].iter().for_each(|node| wait_for_deltas(node, 1));
    let keys = |node: &Node| {
        let got = node.json(&["get", &id, text(&cluster.path("dest"))]);
        image.assert_at(&cluster.path("dest"));
        fs::remove_file(cluster.path("dest")).expect("written");
        Vec::from_iter(got.as_object().expect("an object").keys().cloned())
    };
    let expected = keys(a);
    assert!(expected.contains(&"way".to_owned()));

    // One node builds the image, and another fetches that copy.
    for node in [a, b] {
        assert!(http_get(node, &format!("/v1/blobs/{id}")) == image.content);
        wait_until("the image is stored", || has(node, version));
    }
    b.ok(&["pin", &id]);
    a.ok(&["replicate", &id, "--copies", "3"]);
    wait_until("there are three copies", || a.json(&["replicate", "status"])["policies"][0]["present"] == 3);
    assert!(!has(c, version));
    assert_eq!([keys(b), keys(c)], [expected.clone(), expected]);
    for node in [a, b, c] {
        wait_until("the image is evicted", || {
            node.socket().evict(vec![version, base]).is_ok() && !has(node, version)
        });
        assert!(has(node, base));
        assert_gives(node, &id, &image.content);
    }
}

fn overwrite_stored(node: &Node, blob: BlobId) {
    let hex = blob.to_hex();
    let stored = node.dir.join("data/store/blobs").join(&hex[..2]).join(&hex);
    fs::remove_file(&stored).and_then(|()| fs::write(stored, vec![1; 4 * MIB])).expect("replaced");
}

#[test]
fn a_replaced_version_is_saved_if_its_chain_and_its_stored_copy_are_damaged() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let mut image = Image::new(cluster.path("image"), 4);
    let base = BlobId::of(&image.content);
    node.ok(&["vm", "put", image.path(), "--name", "vm"]);
    image.change();
    let (id, _) = put(node, &image, "vm");
    let version = BlobId::of(&image.content);
    let other = node.ok(&["put", Image::new(cluster.path("other"), 2).path()]);
    node.ok(&["put", "--in-place", image.path()]);
    let file = fs::File::open(image.path()).expect("the image");
    node.socket().ingest(version, file.as_fd()).expect("a copy in the store");

    overwrite_stored(node, base);
    overwrite_stored(node, version);
    node.ok(&["vm", "get", other.trim(), image.path()]);
    assert!(node.run(&["get", &id, "-"]).stdout == image.content);
}

#[test]
fn a_replaced_version_is_saved_if_a_tree_with_a_damaged_table_may_need_it() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let folder = cluster.path("folder");
    fs::create_dir(&folder).expect("a directory");
    let mut image = Image::new(folder.join("image"), 4);
    node.ok(&["vm", "put", image.path(), "--name", "vm"]);
    image.change();
    put(node, &image, "vm");
    let other = node.ok(&["put", Image::new(cluster.path("other"), 2).path()]);
    let tree: ObjectId = node.ok(&["put", "--in-place", text(&folder)]).trim().parse().expect("an id");

    overwrite_stored(node, tree.blob);
    node.ok(&["vm", "get", other.trim(), image.path()]);
    assert!(has(node, BlobId::of(&image.content)));
}

#[test]
fn a_replaced_version_is_saved_only_if_its_chain_is_damaged() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let dest = cluster.path("dest");
    let mut image = Image::new(cluster.path("image"), 4);
    let base = BlobId::of(&image.content);
    node.ok(&["vm", "put", image.path(), "--name", "vm"]);
    image.change();
    let (id, _) = put(node, &image, "vm");
    let version = BlobId::of(&image.content);
    let other = node.ok(&["put", Image::new(cluster.path("other"), 2).path()]);
    for is_damaged in [false, true] {
        assert!(http_get(node, &format!("/v1/blobs/{id}")) == image.content);
        wait_until("the built image has moved out of the store", || {
            node.ok(&["get", "--in-place", &id, text(&dest)]);
            node.socket()
                .stat_one(version)
                .expect("a response")
                .is_some_and(|stat| stat.complete && stat.stored_bytes == 0)
        });
        if is_damaged {
            overwrite_stored(node, base);
        }
        node.ok(&["vm", "get", other.trim(), text(&dest)]);
        assert_eq!(has(node, version), is_damaged);
    }
    node.ok(&["prune", "--all"]);
    assert!(node.run(&["get", &id, "-"]).stdout == image.content);
}
