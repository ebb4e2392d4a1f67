//! Daemons and nodes that die while clients read objects through them.

use std::path::{Path, PathBuf};
use std::process::Child;

use rustix::process::{Pid, Signal, kill_process};
use velo_tests::content::{random_file, same_file};
use velo_tests::services::{Service, nginx, nginx_sent_bytes, python, s3_endpoint};
use velo_tests::{Cluster, wait_until};

use super::{READER, endpoint, script, text};

const BYTES: u64 = 200 << 20;

/// A bucket with one object, which is slow enough for a kill in the middle. A web server can serve its ranges.
struct SlowBucket {
    file: PathBuf,
    scratch: tempfile::TempDir,
    server: Service,
}

impl SlowBucket {
    fn new() -> Option<Self> {
        let scratch = tempfile::tempdir().expect("a folder");
        let root = scratch.path().join("buckets");
        let file = root.join("models/weights");
        std::fs::create_dir_all(root.join("models")).expect("a folder");
        random_file(&file, 1, BYTES);
        let server = nginx(&root, scratch.path(), "limit_rate 2m;")?;
        Some(Self { file, scratch, server })
    }

    fn sent_bytes(&self) -> u64 {
        nginx_sent_bytes(self.scratch.path())
    }
}

/// Starts a client that downloads the object through a node.
fn download(cluster: &Cluster, python: &Path, index: usize) -> (Child, PathBuf) {
    let dest = cluster.path(&format!("dest-{index}"));
    let mut client = script(cluster, python, "download.py", &[&endpoint(cluster, index), text(&dest)]);
    (client.spawn().expect("python starts"), dest)
}

fn finish(cluster: &Cluster, index: usize, (mut client, dest): (Child, PathBuf), file: &Path) {
    assert!(client.wait().expect("it ends").success(), "{}", cluster.nodes[index].log_tail());
    assert!(same_file(file, &dest), "node {index} sent other bytes");
}

#[test]
fn a_client_gets_its_object_although_velod_is_killed_meanwhile() {
    let (Some(bucket), Some(python)) = (SlowBucket::new(), python(&["boto3"])) else { return };
    let cluster = Cluster::start_with(1, &s3_endpoint(&bucket.server, READER));
    let client = download(&cluster, &python, 0);
    wait_until("a quarter has been read", || bucket.sent_bytes() > BYTES / 4);
    let velod = Pid::from_raw(cluster.nodes[0].velod_pid()).expect("a process id");
    kill_process(velod, Signal::KILL).expect("velod is there");
    finish(&cluster, 0, client, &bucket.file);
}

#[test]
fn others_take_over_when_the_node_is_killed_that_reads_the_bucket() {
    let (Some(bucket), Some(python)) = (SlowBucket::new(), python(&["boto3"])) else { return };
    let mut cluster = Cluster::start_with(3, &s3_endpoint(&bucket.server, READER));
    let mut clients: Vec<_> = (0..3).map(|index| Some(download(&cluster, &python, index))).collect();
    wait_until("a quarter has been read", || bucket.sent_bytes() > BYTES / 4);
    let read = |index: &usize| cluster.nodes[*index].metric("velo_control_origin_read_bytes_total");
    let victim = (0..3).max_by_key(read).expect("there are some");
    let (mut client, _) = clients[victim].take().expect("it has not ended");
    client.kill().expect("it is there");
    client.wait().expect("it ends");
    cluster.nodes[victim].kill();
    for (index, client) in clients.into_iter().enumerate() {
        if let Some(client) = client {
            finish(&cluster, index, client, &bucket.file);
        }
    }
}
