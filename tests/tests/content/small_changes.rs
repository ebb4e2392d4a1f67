//! A new version of a tree costs only its changed small files, on the network and on the disk.

use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};

use velo_object::ObjectId;
use velo_tests::content::{assert_same, change_files, many_files, numbered_file};
use velo_tests::{Cluster, Node, Settings, full, text, wait_until};

use crate::put;

velo_tests::over_each_fabric!(every_route_fetches_only_the_changed_files);

fn received_during(node: &Node, action: impl FnOnce()) -> u64 {
    let before = node.counter("fabric_received_bytes_total");
    action();
    wait_until("all jobs have ended", || {
        node.socket().jobs().expect("jobs").iter().all(|job| !job.state.is_active())
    });
    node.counter("fabric_received_bytes_total") - before
}

fn pack_bytes(node: &Node) -> u64 {
    let packs = fs::read_dir(node.dir.join("data/store/packs")).expect("a folder").flatten();
    packs.map(|entry| entry.metadata().expect("exists").blocks() * 512).sum()
}

#[test]
fn a_change_of_1_mb_in_18_000_files_costs_little_more_than_the_table() {
    // Creating this many files takes most of the time on a disk.
    let has_tmpfs = rustix::fs::statvfs("/dev/shm").is_ok_and(|fs| fs.f_bavail * fs.f_frsize > 2 << 30);
    let cluster = Cluster::start_with(
        2,
        &Settings { within: has_tmpfs.then(|| "/dev/shm".into()), ..Settings::default() },
    );
    let source = cluster.path("source");
    let [first, second] = [0, 1].map(|at| &cluster.nodes[at]);
    let file_bytes = if full() { 10_000 } else { 2_000 };
    many_files(&source, 1, 18_000, file_bytes);
    let old = put(first, &source);
    second.ok(&["pin", &old]);
    let one_version = pack_bytes(second);
    // Half of the change is in one package, and half is spread over the tree.
    change_files(&source, 2, (7001..7101).chain((0..18_000).step_by(180)), 5000);
    let new = put(first, &source);
    let table = velo_tests::local::read(&mut first.socket(), new.parse::<ObjectId>().expect("an id").blob)
        .len() as u64;
    let received = received_during(second, || drop(second.ok(&["get", &new, text(&cluster.path("dest"))])));
    println!(
        "received {received} bytes with a table of {table}; packs grew from {one_version} to {}",
        pack_bytes(second)
    );
    assert!((table..=1_000_000 + table * 3 / 2).contains(&received));
    assert_same(&source, &cluster.path("dest"));
    for node in [first, second] {
        assert!(pack_bytes(node) < one_version + 3_000_000, "{}", pack_bytes(node));
        node.ok(&["rm", &old]);
        assert!(pack_bytes(node) < one_version + 700_000, "{}", pack_bytes(node));
        node.ok(&["verify"]);
    }
}

fn every_route_fetches_only_the_changed_files(fabric: &'static str) {
    let cluster = Cluster::over(fabric, 2);
    let source = cluster.path("source");
    let node = &cluster.nodes[1];
    many_files(&source, 1, 200, 20_000);
    node.ok(&["pin", &put(&cluster.nodes[0], &source)]);
    for (step, route) in ["pin", "--no-keep", "--include", "-", "HTTP"].into_iter().enumerate() {
        change_files(&source, 2 + step as u64, [step, 20 + step, 150 + step], 20_001);
        let id = put(&cluster.nodes[0], &source);
        let path = numbered_file(step);
        let dest = cluster.path(&format!("dest{step}"));
        let received = received_during(node, || {
            let get = |options: &[&str]| {
                node.ok(&[&["get", &id, text(&dest)], options].concat());
                fs::read(dest.join(&path)).expect("a file")
            };
            let bytes = match route {
                "pin" => {
                    node.ok(&["pin", &id]);
                    get(&[])
                }
                "--no-keep" => get(&[route]),
                "--include" => get(&[route, &path]),
                "-" => node.run(&["get", &id, "--path", &path, "-"]).stdout,
                _ => {
                    let url = format!("http://{}/v1/trees/{id}/{path}", node.http().expect("an address"));
                    velo_tests::services::http(
                        "GET",
                        &url,
                        &[("Authorization", &format!("Bearer {}", node.token()))],
                        &[],
                    )
                    .2
                }
            };
            assert!(bytes == fs::read(source.join(&path)).expect("a file"), "{route}");
        });
        assert!(received < 200_000, "{route} received {received} bytes");
    }
    assert!(pack_bytes(node) < 4_600_000, "{}", pack_bytes(node));
}

#[test]
fn damage_to_the_old_version_is_neither_copied_nor_blamed_on_the_peer() {
    let cluster = Cluster::start(2);
    let source = cluster.path("source");
    let node = &cluster.nodes[1];
    many_files(&source, 1, 200, 20_000);
    put(node, &source);
    let mut packs = fs::read_dir(node.dir.join("data/store/packs"))
        .expect("a folder")
        .flatten()
        .map(|entry| entry.path());
    let pack = packs.find(|path| path.extension().is_none()).expect("a pack");
    fs::set_permissions(&pack, fs::Permissions::from_mode(0o600)).expect("permitted");
    let file = fs::File::options().write(true).open(pack).expect("exists");
    [500_000, 2_500_000].into_iter().for_each(|at| file.write_all_at(b"damage", at).expect("written"));
    change_files(&source, 2, [3], 100);
    node.ok(&["get", &put(&cluster.nodes[0], &source), text(&cluster.path("dest"))]);
    assert_same(&source, &cluster.path("dest"));
    assert_eq!(node.counter("pieces_bad_total"), 0);
}
