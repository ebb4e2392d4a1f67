//! Imports from `s3://` and web URLs. The cluster reads the source once, even if the reading node fails.

use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use velo_tests::content::{assert_same, many_files, random_file, same_file};
use velo_tests::services::{Service, http, nginx, nginx_sent_bytes, s3};
use velo_tests::{Cluster, Settings, full, skip, text, wait_until};

fn with_s3(s3: &Service) -> Settings {
    let extra = format!("[origin]\nendpoint = \"{}\"\nregion = \"us-east-1\"\n", s3.url());
    let credentials = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name, "tests".to_owned()));
    let environment = credentials.into_iter().chain([("AWS_EC2_METADATA_DISABLED", "true".to_owned())]);
    Settings { extra, environment: environment.collect(), ..Settings::default() }
}

fn get(cluster: &Cluster, index: usize, url: &str) -> (Child, PathBuf) {
    let dest = cluster.path(&format!("dest-{index}"));
    (cluster.nodes[index].command(&["get", url, text(&dest)]).spawn().expect("velo starts"), dest)
}

fn read_bytes(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(|node| node.metric("velo_control_origin_read_bytes_total")).sum()
}

#[test]
fn a_prefix_of_a_bucket_becomes_a_directory_on_every_node() {
    let Some(s3) = s3() else { return };
    let cluster = Cluster::start_with(3, &with_s3(&s3));
    let source = cluster.path("source");
    many_files(&source, 1, 30, 3000);
    random_file(&source.join("large"), 2, (130 << 20) + 7);
    random_file(&source.join("middle"), 3, 9 << 20);
    let mut all = 0;
    let put = |path: &Path| {
        let content = std::fs::read(path).expect("a file");
        let key = path.strip_prefix(&source).expect("in it").display();
        assert_eq!(http("PUT", &format!("{}/models/org/{key}", s3.url()), &[], &content).0, 200);
        content.len() as u64
    };
    for entry in ["large", "middle"].map(|name| source.join(name)).into_iter().chain(
        std::fs::read_dir(source.join("000"))
            .expect("a directory")
            .map(|entry| entry.expect("an entry").path()),
    ) {
        all += put(&entry);
    }
    let part = cluster.path("part");
    cluster.nodes[0].ok(&["get", "s3://models/org", text(&part), "--include", "file-*"]);
    assert_same(&source.join("000"), &part.join("000"));
    assert!(read_bytes(&cluster) < 1 << 20 && !part.join("middle").exists(), "skipped files were read");
    let gets: Vec<_> = (0..3).map(|index| get(&cluster, index, "s3://models/org")).collect();
    for (mut get, dest) in gets {
        assert!(get.wait().expect("it ends").success(), "{}", cluster.nodes[0].log_tail());
        assert_same(&source, &dest);
    }
    let read = read_bytes(&cluster);
    // A second node checks 1 % of the data, and a node tries the bucket for a few pieces if its peers are slow. The speed of
    // the machine decides how many, so `simulation::cold_start` has the exact bound.
    assert!((all..all + all / 2).contains(&read), "{read} bytes read of {all}");
    // Later gets read nothing from the bucket. A single file keeps its name.
    let dir = cluster.path("dir");
    std::fs::create_dir(&dir).expect("a directory");
    cluster.nodes[1].ok(&["get", "s3://models/org/middle", text(&dir)]);
    assert!(same_file(&dir.join("middle"), &source.join("middle")));
    assert_eq!(read_bytes(&cluster), read);
    let none = cluster.nodes[0].run(&["get", "s3://models/nothing", text(&dir)]);
    assert_eq!(none.status.code(), Some(3), "{none:?}");
    let none = cluster.nodes[0].run(&["get", "s3://no-such-bucket/x", text(&dir)]);
    assert!(String::from_utf8_lossy(&none.stderr).contains("s3://no-such-bucket"), "{none:?}");
    assert_eq!(none.status.code(), Some(3), "{none:?}");
}

#[test]
fn a_web_server_is_read_once_also_when_a_reader_is_killed() {
    let scratch = tempfile::tempdir().expect("a directory");
    let folder = scratch.path().join("files");
    std::fs::create_dir(&folder).expect("a directory");
    let bytes = if full() { 2 << 30 } else { 400 << 20 };
    random_file(&folder.join("weights"), 1, bytes);
    // Slow enough for a kill in the middle.
    let Some(nginx) = nginx(&folder, scratch.path(), "limit_rate 12m;") else { return };
    let url = format!("{}/weights", nginx.url());
    let mut cluster = Cluster::start_with(4, &Settings::default());
    let gets: Vec<_> = (0..4).map(|index| get(&cluster, index, &url)).collect();
    wait_until("a third has been read", || nginx_sent_bytes(scratch.path()) > bytes / 3);
    cluster.nodes[3].kill();
    for (index, (mut get, dest)) in gets.into_iter().enumerate() {
        let done = get.wait().expect("it ends").success();
        if index < 3 {
            assert!(done, "{}", cluster.nodes[index].log_tail());
            assert!(same_file(&folder.join("weights"), &dest));
        }
    }
    // Only pieces that the killed node had not passed on are read again.
    let ratio = nginx_sent_bytes(scratch.path()) as f64 / bytes as f64;
    println!("read {ratio:.3} times");
    assert!(ratio < 1.6, "{ratio}");
}

#[test]
fn a_file_that_is_replaced_while_several_nodes_read_it_is_one_version_everywhere() {
    if !full() {
        return skip("a large file that is replaced while several nodes read it: only in the full run");
    }
    let scratch = tempfile::tempdir().expect("a directory");
    let folder = scratch.path().join("files");
    std::fs::create_dir(&folder).expect("a directory");
    let bytes = 400 << 20;
    let versions = [1, 2].map(|seed| {
        let path = scratch.path().join(seed.to_string());
        random_file(&path, seed, bytes);
        let day = std::time::SystemTime::UNIX_EPOCH + Duration::from_secs(86_400 * seed);
        let opened = std::fs::File::options().append(true).open(&path).expect("a file");
        opened.set_modified(day).expect("its date is set");
        path
    });
    let file = folder.join("weights");
    std::fs::hard_link(&versions[0], &file).expect("a link");
    // Only the date and the size tell the versions apart; slow enough for a change in the middle.
    let Some(nginx) = nginx(&folder, scratch.path(), "etag off; limit_rate 4m;") else { return };
    let cluster = Cluster::start_with(2, &Settings::default());
    let gets: Vec<_> =
        (0..2).map(|index| get(&cluster, index, &format!("{}/weights", nginx.url()))).collect();
    wait_until("some of it has been read", || nginx_sent_bytes(scratch.path()) > bytes / 20);
    std::fs::rename(&versions[1], &file).expect("it is replaced");
    for (index, (mut get, dest)) in gets.into_iter().enumerate() {
        assert!(get.wait().expect("it ends").success(), "{}", cluster.nodes[index].log_tail());
        // A node that requested all ranges before the change has the old version.
        let is_whole = same_file(&file, &dest) || same_file(&versions[0], &dest);
        assert!(is_whole, "node {index} has one version");
    }
}

#[test]
fn unreadable_objects_are_reported_and_the_rest_arrives() {
    let Some(s3) = s3() else { return };
    let cluster = Cluster::start_with(1, &with_s3(&s3));
    let put = |key: &str, class: &str, content: &[u8]| {
        let class = [("x-amz-storage-class", class)];
        assert_eq!(http("PUT", &format!("{}/models/{key}", s3.url()), &class, content).0, 200, "{key}");
    };
    put("m/sub/", "STANDARD", b"");
    put("m/sub/config.json", "STANDARD", b"{}");
    put("m/a%20name%3F", "STANDARD", b"odd");
    let dest = cluster.path("dest");
    cluster.nodes[0].ok(&["get", "s3://models/m", text(&dest)]);
    assert_eq!(std::fs::read(dest.join("sub/config.json")).expect("it arrives"), b"{}");
    assert_eq!(std::fs::read(dest.join("a name?")).expect("it arrives"), b"odd");

    put("m/old", "GLACIER", b"archived");
    let got = cluster.nodes[0].run(&["get", "s3://models/m", text(&dest)]);
    let message = String::from_utf8_lossy(&got.stderr).into_owned();
    assert_eq!(got.status.code(), Some(1), "{message}");
    assert!(message.contains("s3://models/m/old") && message.contains("InvalidObjectState"), "{message}");
    assert!(dest.join("sub/config.json").is_file() && !dest.join("old").exists());
}

#[test]
fn an_object_that_does_not_match_its_checksum_is_neither_delivered_nor_kept() {
    // One response, several ranges, and a cluster.
    for (bytes, nodes) in [(100_000, 1), (9 << 20, 1), (65 << 20, 2)] {
        let scratch = tempfile::tempdir().expect("a directory");
        let folder = scratch.path().join("files");
        std::fs::create_dir_all(folder.join("bucket")).expect("a directory");
        let object = folder.join("bucket/weights");
        random_file(&object, 1, bytes);
        let content = std::fs::read(&object).expect("a file");
        let checksum = BASE64_STANDARD.encode(digest(&SHA256, &content));
        // The date stays, so that the damage does not change the ETag.
        let set_byte = |byte: u8| {
            let file = std::fs::File::options().write(true).open(&object).expect("a file");
            file.write_all_at(&[byte], bytes / 2).expect("written");
            file.set_modified(std::time::UNIX_EPOCH + Duration::from_hours(24)).expect("its date is set");
        };
        let headers = format!(
            "if ($http_x_amz_checksum_mode) {{ add_header x-amz-checksum-sha256 {checksum}; \
             add_header x-amz-checksum-type FULL_OBJECT; }}"
        );
        let Some(nginx) = nginx(&folder, scratch.path(), &headers) else { return };
        let cluster = Cluster::start_with(nodes, &with_s3(&nginx));
        let dest = cluster.path("dest");
        let get = || cluster.nodes[0].run(&["get", "s3://bucket/weights", text(&dest)]);

        set_byte(!content[bytes as usize / 2]);
        let output = get();
        assert_eq!(output.status.code(), Some(5), "{bytes} bytes: {output:?}");
        assert!(!dest.exists());

        set_byte(content[bytes as usize / 2]);
        wait_until("the repaired object arrives", || get().status.success());
        assert!(same_file(&object, &dest));
    }
}

/// Returns the node that currently has a connection to the web server.
fn reader(cluster: &Cluster, port: u16) -> Option<usize> {
    let output = Command::new("ss")
        .args(["-Htnp", "state", "established", &format!("dport = :{port}")])
        .output()
        .expect("ss");
    let message = String::from_utf8_lossy(&output.stdout).into_owned();
    cluster.nodes.iter().position(|node| message.contains(&format!("pid={},", node.control_pid())))
}

#[test]
fn one_node_restarts_a_download_without_ranges_after_its_reader_is_killed() {
    if !full() {
        return skip("a web server without ranges whose reader is killed: only in the full run");
    }
    let scratch = tempfile::tempdir().expect("a directory");
    let folder = scratch.path().join("files");
    std::fs::create_dir(&folder).expect("a directory");
    let bytes = 120 << 20;
    random_file(&folder.join("weights"), 1, bytes);
    let Some(nginx) = nginx(&folder, scratch.path(), "max_ranges 0; limit_rate 12m;") else { return };
    let url = format!("{}/weights", nginx.url());
    let port = nginx.address.port();
    let mut cluster = Cluster::start_with(4, &Settings::default());
    let gets: Vec<_> = (0..4).map(|index| get(&cluster, index, &url)).collect();
    wait_until("somebody reads", || reader(&cluster, port).is_some());
    // Wait for about a third of the download, which takes ten seconds.
    std::thread::sleep(Duration::from_secs(3));
    let victim = reader(&cluster, port).expect("it still reads");
    cluster.nodes[victim].kill();
    for (index, (mut get, dest)) in gets.into_iter().enumerate() {
        let done = get.wait().expect("it ends").success();
        if index != victim {
            assert!(done, "{}", cluster.nodes[index].log_tail());
            assert!(same_file(&folder.join("weights"), &dest));
        }
    }
    let ratio = nginx_sent_bytes(scratch.path()) as f64 / bytes as f64;
    println!("read {ratio:.3} times");
    assert!((1.1..1.6).contains(&ratio), "{ratio}");
}
