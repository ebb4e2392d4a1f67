//! S3 clients read and write buckets and names through any node. Each object is downloaded from its bucket
//! once.

mod acknowledged;
mod compatibility;
mod failures;
mod regions;
mod uploads;
mod writers;

use std::path::Path;
use std::process::Command;

use velo_tests::content::random_file;
use velo_tests::services::{python, s3, s3_endpoint, tool};
use velo_tests::{Cluster, full, has_program, skip};

fn text(path: &Path) -> &str {
    path.to_str().expect("a path in UTF-8")
}

const READER: &str = "access_key = \"reader\"\nsecret_key = \"its secret\"\n";
const WRITER: &str = "write_access_key = \"writer\"\nwrite_secret_key = \"another secret\"\n";

fn endpoint(cluster: &Cluster, index: usize) -> String {
    format!("http://{}", cluster.nodes[index].s3().expect("the endpoint is enabled"))
}

/// A script of this folder, with the cluster's scratch directory as its home and the keys of a reader.
fn script(cluster: &Cluster, python: &Path, name: &str, arguments: &[&str]) -> Command {
    let nothing = "/dev/null";
    let mut command = Command::new(python);
    // `-B` keeps `__pycache__` out of the source tree.
    command.arg("-B").arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/s3").join(name)).args(arguments);
    command.env("HOME", cluster.scratch.path());
    command.envs([("AWS_EC2_METADATA_DISABLED", "true"), ("AWS_REGION", "us-east-1")]);
    command.envs([("AWS_ACCESS_KEY_ID", "reader"), ("AWS_SECRET_ACCESS_KEY", "its secret")]);
    command.envs([("AWS_CONFIG_FILE", nothing), ("AWS_SHARED_CREDENTIALS_FILE", nothing)]);
    // rclone does not support this variable.
    command.env_remove("AWS_CA_BUNDLE");
    command
}

/// Runs a script, and returns its output.
fn run(cluster: &Cluster, python: &Path, name: &str, arguments: &[&str]) -> String {
    let output = script(cluster, python, name, arguments).output().expect("python starts");
    let stderr = String::from_utf8_lossy(&output.stderr);
    let log = || cluster.nodes.iter().map(velo_tests::Node::log_tail).collect::<String>();
    assert!(output.status.success(), "{arguments:?}: {stderr}\n{}", log());
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Returns the maximum bytes for one download of the content, with a margin for the random 1 % cross-check.
fn max_read_bytes(content: u64) -> u64 {
    content + content / 50 + (3 << 20)
}

/// Returns the bytes that all nodes have downloaded from buckets.
fn read_bytes(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(|node| node.metric("velo_control_origin_read_bytes_total")).sum()
}

#[test]
fn boto3_reads_buckets_and_names_through_every_node() {
    let (Some(bucket), Some(python)) = (s3(), python(&["boto3"])) else { return };
    let cluster = Cluster::start_with(2, &s3_endpoint(&bucket, &format!("{READER}{WRITER}")));
    let folder = cluster.path("folder");
    let single = cluster.path("single");
    std::fs::create_dir_all(folder.join("sub dir")).expect("folders");
    std::fs::write(folder.join("sub dir/small"), b"small").expect("written");
    random_file(&folder.join("large"), 1, 9 << 20);
    random_file(&single, 2, 3 << 20);
    cluster.nodes[0].ok(&["put", text(&folder), "--name", "models/a:1"]);
    cluster.nodes[0].ok(&["put", text(&single), "--name", "single"]);
    for index in 0..2 {
        let arguments =
            [&endpoint(&cluster, index), &bucket.url(), text(&folder), text(&single), &index.to_string()];
        run(&cluster, &python, "read.py", &arguments);
    }
    let read = read_bytes(&cluster);
    let content = 20_000_000 + (5 << 20) + 1000 + 5;
    assert!(read <= max_read_bytes(content), "{read} of {content}");
}

#[test]
fn the_write_key_uploads_to_names_and_buckets() {
    let (Some(bucket), Some(python)) = (s3(), python(&["boto3"])) else { return };
    let mut cluster = Cluster::start_with(1, &s3_endpoint(&bucket, &format!("{READER}{WRITER}")));
    cluster.join(&s3_endpoint(&bucket, READER));
    cluster.wait_for_members();
    let first = endpoint(&cluster, 0);
    let second = endpoint(&cluster, 1);
    let folder = cluster.path("written");
    std::fs::create_dir(&folder).expect("a folder");
    run(&cluster, &python, "write.py", &[&first, &second, &bucket.url(), text(&folder)]);
    assert_eq!(read_bytes(&cluster), 0, "what was written here is not read from the bucket");
    let copy = cluster.path("copy");
    cluster.nodes[1].ok(&["get", "models/new:1", text(&copy)]);
    assert_eq!(std::fs::read(copy.join("sub dir/3")).expect("it is there"), b"changed");
    let same = std::fs::read(copy.join("large")).ok() == std::fs::read(folder.join("large")).ok();
    assert!(same, "the large file is another one");
}

#[test]
fn programs_read_a_bucket_through_two_nodes_and_it_is_read_once() {
    let (Some(bucket), Some(python)) = (s3(), python(&["boto3"])) else { return };
    let mut programs = Vec::new();
    let mut add = |name: &str, program: Option<std::path::PathBuf>| {
        programs.extend(program.map(|program| format!("{name}={}", program.display())));
    };
    add("aws", tool("awscli", "aws"));
    add("s5cmd", tool("s5cmd", "s5cmd"));
    match has_program("rclone") {
        true => add("rclone", Some("rclone".into())),
        false => skip("rclone is missing (the Debian package rclone)"),
    }
    let python_of_loader =
        full().then(|| velo_tests::services::python(&["runai-model-streamer", "runai-model-streamer-s3"]));
    add("runai", python_of_loader.flatten());
    let cluster = Cluster::start_with(2, &s3_endpoint(&bucket, READER));
    let scratch = cluster.path("clients");
    let count = if full() { "10000" } else { "0" };
    let mut arguments = vec![bucket.url(), text(&scratch).to_owned(), "fill".to_owned(), count.to_owned()];
    let content: u64 =
        run(&cluster, &python, "clients.py", &arguments.iter().map(String::as_str).collect::<Vec<_>>())
            .trim()
            .parse()
            .expect("a size");
    arguments.extend(programs);
    let mut read = Vec::new();
    for index in 0..2 {
        (arguments[0], arguments[2]) = (endpoint(&cluster, index), format!("node{index}"));
        std::fs::create_dir_all(scratch.join(&arguments[2])).expect("a folder");
        run(&cluster, &python, "clients.py", &arguments.iter().map(String::as_str).collect::<Vec<_>>());
        read.push(read_bytes(&cluster));
    }
    assert!(read[0] <= max_read_bytes(content), "{read:?} of {content}");
    assert_eq!(read[0], read[1], "the second node reads nothing from the bucket");
}
