//! `store.direct_io`: large files arrive correctly, stay out of the page cache, and can be passed on.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::process::Command;

use velo_object::ObjectId;
use velo_socket::JobState;
use velo_tests::content::{random_file, same_file};
use velo_tests::{Cluster, Settings, local, skip};

/// The last piece is too short for direct I/O.
const FILE_BYTES: u64 = (48 << 20) + 1000;

/// Returns the number of bytes of a file that are in the page cache.
fn cached_bytes(file: impl Into<OwnedFd>) -> Option<u64> {
    let mut fincore = Command::new("fincore");
    fincore.args(["--bytes", "--noheadings", "--output", "RES", "/dev/stdin"]).stdin(file.into());
    let message = String::from_utf8(fincore.output().ok()?.stdout).expect("text");
    Some(message.trim().parse().expect("a number"))
}

#[test]
fn large_files_bypass_the_page_cache() {
    let settings = Settings { extra: "[store]\ndirect_io = true\n".to_owned(), ..Settings::default() };
    let mut cluster = Cluster::start_with(3, &settings);
    let [source, second, third] = ["source", "second", "third"].map(|name| cluster.path(name));
    random_file(&source, 1, FILE_BYTES);
    let open = |path| File::open(path).expect("a file");
    if rustix::fs::fstatfs(open(&source)).expect("a disk").f_type as u32 != 0xEF53 {
        return skip("direct I/O: the temporary folder is not on ext4");
    }
    let Some(written_bytes) = cached_bytes(open(&source)) else {
        return skip("direct I/O: fincore is not installed");
    };
    assert!(written_bytes >= FILE_BYTES / 8, "an ordinary write stays in the page cache");
    let [from, to, onward] = [&source, &second, &third].map(|path| path.to_str().expect("UTF-8"));
    let id = cluster.nodes[0].json(&["put", from])["id"].as_str().expect("an id").to_owned();

    cluster.nodes[1].ok(&["get", &id, to]);
    assert!(cached_bytes(open(&second)) < Some(FILE_BYTES / 8), "at the destination");
    cluster.nodes[0].stop();

    let root = id.parse::<ObjectId>().expect("an id");
    let mut socket = cluster.nodes[2].socket();
    let provider = cluster.nodes[1].id().parse().expect("a node");
    let job = local::pull(&mut socket, root, vec![provider]).expect("a job");
    assert_eq!(local::finish(&mut socket, job).expect("its end").state, JobState::Complete);
    let (stored, ..) = socket.open(root.blob, false).expect("it is stored");
    assert!(cached_bytes(stored) < Some(FILE_BYTES / 8), "in the store");
    cluster.nodes[2].ok(&["get", &id, onward]);
    assert!(same_file(&source, &second) && same_file(&source, &third));
}

/// The file is just large enough for direct I/O on a small host.
#[test]
fn two_receivers_with_default_settings_get_the_right_bytes() {
    let cluster = Cluster::start(3);
    let source = cluster.path("source");
    random_file(&source, 2, (256 << 20) + 1000);
    let put = cluster.nodes[0].json(&["put", "--in-place", source.to_str().expect("UTF-8")]);
    let id = put["id"].as_str().expect("an id");
    std::thread::scope(|scope| {
        for (node, name) in cluster.nodes[1..].iter().zip(["second", "third"]) {
            let source = &source;
            let destination = cluster.path(name);
            scope.spawn(move || {
                node.ok(&["get", id, destination.to_str().expect("UTF-8")]);
                assert!(same_file(source, &destination));
            });
        }
    });
}
