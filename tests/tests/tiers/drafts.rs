//! Downloads from a URL go straight to their destination, resume, skip what is there, and never mix versions.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::Ordering::SeqCst;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::{Pid, Signal, kill_process};
use velo_tests::content::{assert_same, listing, random_file};
use velo_tests::disk::{self, Disk};
use velo_tests::services::{http, s3, s3_endpoint};
use velo_tests::{Cluster, Node, full, skip, text, wait_until};

use super::changing_bucket::Bucket;

const MIB: u64 = 1 << 20;
const URL: &str = "s3://bucket/weights";

fn read_bytes(node: &Node) -> u64 {
    node.metric("velo_control_origin_read_bytes_total")
}

#[test]
fn a_file_that_is_larger_than_the_store_arrives_and_is_served_to_peers() {
    let (bucket, mut settings) = Bucket::start(1, 40 << 20);
    settings.extra += "[store]\ncapacity = \"16MiB\"\n";
    let cluster = Cluster::start_with(2, &settings);
    for (node, flags) in cluster.nodes.iter().zip([&[][..], &["--no-keep"]]) {
        let dest = node.dir.join("new/folder");
        node.ok(&[&["get", URL, &format!("{}/", text(&dest))], flags].concat());
        assert!(fs::read(dest.join("weights")).unwrap() == bucket.versions[0].content);
        assert_eq!(listing(&dest).len(), 1);
    }
    // The bucket also sends the pieces that the second node cross-checks, whose number is random.
    let needed = Vec::from_iter(
        cluster.nodes.iter().map(|node| node.metric("velo_control_origin_needed_bytes_total")),
    );
    assert_eq!(needed, [40 * MIB, 0]);
    assert!(bucket.sent_bytes.load(SeqCst) < 60 * MIB);
}

#[test]
fn a_url_is_pinned_and_removed_like_a_name() {
    let (bucket, settings) = Bucket::start(1, 2 << 20);
    let cluster = Cluster::start_with(1, &settings);
    let node = &cluster.nodes[0];
    let status = |command| node.command(&[command, URL]).output().unwrap().status.code();
    let first = node.json(&["pin", URL])["id"].clone();
    node.ok(&["prune", "--all"]);
    assert_eq!(node.json(&["unpin", URL])["id"], first);
    bucket.replaced_at.store(0, SeqCst);
    let second = node.json(&["pin", URL])["id"].clone();
    assert_eq!(status("rm"), Some(2), "two versions");
    for id in [&first, &second] {
        node.ok(&["ref", "set", "weights", id.as_str().unwrap()]);
    }
    node.ok(&["rm", first.as_str().unwrap()]);
    let log = node.ok(&["ref", "log", "weights"]);
    let gone =
        log.lines().filter(|line| line.contains("(gone)")).filter_map(|line| line.split_whitespace().next());
    assert_eq!(Vec::from_iter(gone), ["1"], "{log}");
    bucket.is_denied.store(true, SeqCst);
    assert_eq!(node.json(&["rm", URL])["removed"][0]["id"], second);
    assert_eq!(status("rm"), Some(3));
}

#[test]
fn a_download_resumes_after_the_node_was_killed() {
    for flags in [&[][..], &["--keep-copy"]] {
        let (bucket, settings) = Bucket::start(2, 64 << 20);
        bucket.held_from.store(48 * MIB, SeqCst);
        let mut cluster = Cluster::start_with(1, &settings);
        let dest = cluster.path("dest/weights");
        let arguments = [&["get", URL, text(&dest)], flags].concat();
        let mut get = cluster.nodes[0].command(&arguments).spawn().unwrap();
        wait_until("most pieces are written", || {
            cluster.nodes[0].metric("velo_control_origin_needed_bytes_total") >= 32 * MIB
        });
        cluster.nodes[0].kill();
        assert!(!get.wait().unwrap().success() && !dest.exists());
        bucket.held_from.store(u64::MAX, SeqCst);
        cluster.nodes[0].up(&[]);
        cluster.nodes[0].ok(&arguments);
        assert!(fs::read(&dest).unwrap() == bucket.versions[0].content);
        assert!(read_bytes(&cluster.nodes[0]) <= 48 * MIB, "{flags:?}");
        assert_eq!(listing(&cluster.path("dest")).len(), 1);
    }
}

#[test]
fn an_interrupted_download_is_shown_before_it_is_pruned() {
    let (bucket, settings) = Bucket::start(2, 16 << 20);
    bucket.held_from.store(12 * MIB, SeqCst);
    let mut cluster = Cluster::start_with(1, &settings);
    let dest = cluster.path("dest");
    let node = &mut cluster.nodes[0];
    let mut get = node.command(&["get", URL, text(&dest), "--keep-copy"]).spawn().unwrap();
    wait_until("pieces are written", || node.metric("velo_control_origin_needed_bytes_total") >= 8 * MIB);
    node.kill();
    assert!(!get.wait().unwrap().success());
    node.up(&[]);
    let shown = node.json(&["du"])["reasons"]["partial"].clone();
    assert!(shown.as_u64() >= Some(8 * MIB), "{shown}");
    assert_eq!(node.json(&["prune", "--dry-run"])["bytes"], shown);
    assert_eq!(node.json(&["prune"])["bytes"], shown);
    assert_eq!(node.json(&["prune", "--dry-run"])["bytes"], 0);
}

#[test]
fn a_large_file_arrives_on_another_disk_while_that_of_the_node_is_full() {
    let scratch = tempfile::tempdir().unwrap();
    let disk = match Disk::ext4(&scratch.path().join("disk"), 64 * MIB) {
        Ok(disk) => disk,
        Err(error) => return skip(&format!("a test of disks needs root and loop devices: {error}")),
    };
    let (bucket, mut settings) = Bucket::start(3, 8 << 20);
    settings.within = Some(disk.dir().to_owned());
    let cluster = Cluster::start_with(1, &settings);
    disk.fill();
    let dest = scratch.path().join("weights");
    cluster.nodes[0].ok(&["get", URL, text(&dest)]);
    assert!(fs::read(&dest).unwrap() == bucket.versions[0].content);
}

#[test]
fn a_frozen_destination_does_not_block_its_url() {
    for is_killed in [true, false] {
        let (bucket, settings) = Bucket::start(4, 64 << 20);
        bucket.held_from.store(48 * MIB, SeqCst);
        let cluster = Cluster::start_with(1, &settings);
        let volume = match Disk::ext4(&cluster.path("volume"), 512 * MIB) {
            Ok(volume) => volume,
            Err(error) => return skip(&format!("a test of disks needs root and loop devices: {error}")),
        };
        let node = &cluster.nodes[0];
        let stuck = volume.dir().join("weights");
        let healthy = cluster.path("weights");
        let mut first = node.command(&["get", URL, text(&stuck)]).spawn().unwrap();
        wait_until("pieces are written", || {
            node.metric("velo_control_origin_needed_bytes_total") >= 32 * MIB
        });
        volume.freeze(true);
        bucket.held_from.store(u64::MAX, SeqCst);
        wait_until("the download stalls", || node.log().contains("waits for the volume"));
        if is_killed {
            first.kill().unwrap();
        } else {
            wait_until("the status warns", || {
                let status = node.command(&["--json", "status"]).output().unwrap();
                String::from_utf8_lossy(&status.stdout).contains("a volume is stuck")
            });
        }
        let mut second = node.command(&["get", URL, text(&healthy)]).spawn().unwrap();
        wait_until("the second download ends", || second.try_wait().unwrap().is_some());
        assert!(second.wait().unwrap().success());
        assert!(fs::read(&healthy).unwrap() == bucket.versions[0].content);
        volume.freeze(false);
        assert_eq!(first.wait().unwrap().success(), !is_killed);
        assert!(is_killed || fs::read(&stuck).unwrap() == bucket.versions[0].content);
    }
}

#[test]
fn only_the_files_that_differ_at_the_destination_are_downloaded() {
    let Some(s3) = s3() else { return };
    let cluster = Cluster::start_with(1, &s3_endpoint(&s3, "any_signature = true"));
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    [&source, &dest].into_iter().for_each(|dir| fs::create_dir(dir).unwrap());
    for (seed, name, bytes) in [(1, "same", 9 * MIB), (2, "small", MIB / 2), (3, "other", 5 * MIB)] {
        random_file(&source.join(name), seed, bytes);
        random_file(&dest.join(name), if name == "other" { 4 } else { seed }, bytes);
        let url = format!("{}/models/m/{name}", s3.url());
        assert_eq!(http("PUT", &url, &[], &fs::read(source.join(name)).unwrap()).0, 200);
    }
    let result = cluster.nodes[0].json(&["get", "s3://models/m", text(&dest)]);
    assert_same(&source, &dest);
    assert_eq!((result["written_entries"].as_u64(), read_bytes(&cluster.nodes[0])), (Some(1), 5 * MIB));
}

/// A lazy mount of a URL, and its directory. Its log is beside that.
struct Mount(Child, PathBuf);

impl Mount {
    fn start(node: &Node, dir: &Path) -> Option<Self> {
        Self::with_arguments(node, dir, &[URL])
    }

    fn with_arguments(node: &Node, dir: &Path, arguments: &[&str]) -> Option<Self> {
        if fs::File::options().write(true).open("/dev/fuse").is_err() {
            skip("mounts: /dev/fuse cannot be opened");
            return None;
        }
        fs::create_dir(dir).unwrap();
        let mut command = node.command(&["--json", "mount", "--lazy", "--no-id"]);
        command.args(arguments).arg(dir).stderr(fs::File::create(dir.with_extension("log")).unwrap());
        let mut mount = Self(command.stdout(Stdio::piped()).spawn().unwrap(), dir.to_owned());
        let mut line = String::new();
        BufReader::new(mount.0.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        assert!(dir.join("weights").is_file(), "{line}");
        Some(mount)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
        // The standby may have taken over.
        let _ = Command::new("fusermount3").arg("-uzq").arg(&self.1).status();
    }
}

fn read_range(file: &Path, offset: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; 65_536];
    fs::File::open(file).and_then(|file| file.read_exact_at(&mut bytes, offset as u64)).ok().map(|()| bytes)
}

#[test]
fn a_lazy_mount_downloads_only_the_ranges_that_are_read_also_after_a_restart() {
    let (bucket, settings) = Bucket::start(3, 96 << 20);
    let mut cluster = Cluster::start_with(1, &settings);
    let content = &bucket.versions[0].content;
    let Some(_mount) = Mount::start(&cluster.nodes[0], &cluster.path("mount")) else { return };
    let file = cluster.path("mount/weights");
    assert!(content[50_000_000..].starts_with(&read_range(&file, 50_000_000).unwrap()));
    assert!(bucket.sent_bytes.load(SeqCst) <= 16 * MIB, "{:?}", bucket.sent_bytes);
    cluster.nodes[0].stop();
    cluster.nodes[0].up(&[]);
    assert!(content[7..].starts_with(&read_range(&file, 7).unwrap()));
    assert!(fs::read(&file).unwrap() == *content);
}

#[test]
fn a_lazy_mount_and_its_standby_outlive_a_presigned_link() {
    let (bucket, settings) = Bucket::start(9, 24 << 20);
    let content = &bucket.versions[0].content;
    let mut cluster = Cluster::start_with(1, &settings);
    let link = format!("http://{}/weights?Expires=1&Signature=x", bucket.address);
    bucket.held_from.store(12 * MIB, SeqCst);
    let Some(mut mount) = Mount::with_arguments(&cluster.nodes[0], &cluster.path("mount"), &[&link]) else {
        return;
    };
    let file = cluster.path("mount/weights");
    assert!(content.starts_with(&read_range(&file, 0).unwrap()), "reads do not wait for the download");
    bucket.held_from.store(u64::MAX, SeqCst);
    wait_until("the file is downloaded", || {
        fs::read_to_string(cluster.path("mount.log")).unwrap().contains("no longer needs its link")
    });
    bucket.is_denied.store(true, SeqCst);
    cluster.nodes[0].stop();
    cluster.nodes[0].up(&[]);
    let held = velo_socket::Request::Held(vec![velo_object::BlobId::of(content)]);
    wait_until("the mount holds its file again", || {
        let (response, _) = cluster.nodes[0].socket().call(&held, &[]).unwrap();
        matches!(response, velo_socket::Response::Ids(ids) if !ids.is_empty())
    });
    cluster.nodes[0].ok(&["prune", "--all"]);
    assert!(content[20_000_000..].starts_with(&read_range(&file, 20_000_000).unwrap()));

    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", mount.0.id()));
    if children.unwrap_or_default().is_empty() {
        return skip("velo mount: this kernel does not repeat requests to a process that takes over");
    }
    mount.0.kill().unwrap();
    wait_until("the standby serves the file", || {
        let status = fs::read_to_string(format!("/proc/{}/status", mount.0.id())).unwrap();
        status.contains("zombie") && fs::read(&file).is_ok_and(|read| read == *content)
    });
}

#[test]
fn a_link_that_lasts_long_or_may_expire_is_read_only_in_ranges() {
    for (expiry, flags) in [(u32::MAX, &[][..]), (1, &["--let-expire"])] {
        let (bucket, settings) = Bucket::start(10, 48 << 20);
        let cluster = Cluster::start_with(1, &settings);
        let link = format!("http://{}/weights?Expires={expiry}&Signature=x", bucket.address);
        let arguments = [flags, &[&link]].concat();
        let Some(mount) = Mount::with_arguments(&cluster.nodes[0], &cluster.path("mount"), &arguments) else {
            return;
        };
        let read = read_range(&cluster.path("mount/weights"), 47 << 20).unwrap();
        assert!(bucket.versions[0].content[47 << 20..].starts_with(&read));
        drop(mount);
        assert!(bucket.sent_bytes.load(SeqCst) <= 16 * MIB, "{flags:?}: {:?}", bucket.sent_bytes);
    }
}

#[test]
fn a_lazy_mount_fails_instead_of_reading_a_second_version() {
    let (bucket, settings) = Bucket::start(6, 64 << 20);
    let cluster = Cluster::start_with(1, &settings);
    let content = &bucket.versions[0].content;
    let Some(_mount) = Mount::start(&cluster.nodes[0], &cluster.path("mount")) else { return };
    let file = cluster.path("mount/weights");
    assert!(content.starts_with(&read_range(&file, 0).unwrap()));
    bucket.replaced_at.store(0, SeqCst);
    assert!(read_range(&file, 50_000_000).is_none());
}

#[test]
fn a_destination_that_is_too_small_or_read_only_is_named_and_costs_no_second_download() {
    let (bucket, settings) = Bucket::start(7, 48 << 20);
    let cluster = Cluster::start_with(1, &settings);
    let Ok(disk) = Disk::ext4(&cluster.path("disk"), 32 * MIB) else {
        return skip("a small disk needs root and loop devices");
    };
    let dest = disk.dir().join("dest");
    fs::create_dir(&dest).unwrap();
    for (cause, flags) in [("are needed", &[][..]), ("Read-only", &["--force"])] {
        let output = cluster.nodes[0].run(&[&["get", URL, text(&dest)], flags].concat());
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && stderr.contains(cause) && stderr.contains(text(&dest)),
            "{stderr}"
        );
        assert_eq!(listing(&dest).into_keys().next(), None);
        wait_until("the disk is read-only", || {
            disk::run(Command::new("mount").args(["-o", "remount,ro"]).arg(disk.dir())).is_ok()
        });
    }
    cluster.nodes[0].ok(&["get", URL, text(&cluster.path("weights"))]);
    assert!(fs::read(cluster.path("weights")).unwrap() == bucket.versions[0].content);
    assert!(read_bytes(&cluster.nodes[0]) < 96 * MIB);
}

#[test]
fn the_json_result_of_a_lazy_mount_has_the_id() {
    if fs::File::options().write(true).open("/dev/fuse").is_err() {
        return skip("mounts: /dev/fuse cannot be opened");
    }
    let (bucket, settings) = Bucket::start(8, 6 << 20);
    let cluster = Cluster::start_with(1, &settings);
    fs::create_dir(cluster.path("mount")).unwrap();
    let result =
        cluster.nodes[0].json(&["mount", "--lazy", "--background", URL, text(&cluster.path("mount"))]);
    kill_process(Pid::from_raw(result["pid"].as_i64().unwrap() as i32).unwrap(), Signal::TERM).unwrap();
    assert_eq!(result["id"], velo_object::BlobId::of(&bucket.versions[0].content).to_string());
    wait_until("the mount ends", || fs::read_dir(cluster.path("mount")).is_ok_and(|dir| dir.count() == 0));
}

#[test]
fn a_directory_in_the_way_leaves_no_temporary_file() {
    let (_, settings) = Bucket::start(5, 6 << 20);
    let cluster = Cluster::start_with(1, &settings);
    let dest = cluster.path("dest");
    fs::create_dir_all(dest.join("weights/kept")).unwrap();
    assert!(!cluster.nodes[0].run(&["get", URL, text(&dest)]).status.success());
    assert_eq!(fs::read_dir(&dest).unwrap().count(), 1);
}

#[test]
fn no_read_succeeds_with_a_wrong_byte_when_readers_die_and_the_file_changes_or_is_damaged() {
    read_with_faults(None, &[]);
}

#[test]
fn no_wrong_byte_stays_in_the_memory_tier_when_readers_die_and_the_file_changes_or_is_damaged() {
    read_with_faults(Some("128MiB"), &["--keep-copy"]);
}

fn read_with_faults(memory: Option<&'static str>, flags: &[&str]) {
    const SIZE: u64 = 24 * MIB + 5;
    let (bucket, mut settings) = Bucket::start(4, SIZE as usize);
    settings.memory = memory;
    let mut rng = StdRng::seed_from_u64(4);
    let mut cluster = Cluster::start_with(3, &settings);
    for round in 0..if full() { 30 } else { 5 } {
        let url = format!("{URL}-{round}");
        let dests = [0, 1, 2].map(|node| cluster.path(&format!("{round}-{node}")));
        bucket.sent_bytes.store(0, SeqCst);
        bucket.replaced_at.store(rng.random_range(0..2 * SIZE), SeqCst);
        bucket.fault_percent.store(rng.random_range(0..12), SeqCst);
        let get = |node: &Node, dest: &Path| node.command(&[&["get", &url, text(dest)], flags].concat());
        let mut gets = [0, 1, 2].map(|node| get(&cluster.nodes[node], &dests[node]).spawn().unwrap());
        let victim = rng.random_range(0..3);
        let killed_at = rng.random_range(0..SIZE);
        wait_until("the time of the kill", || {
            bucket.sent_bytes.load(SeqCst) >= killed_at || gets[victim].try_wait().unwrap().is_some()
        });
        cluster.nodes[victim].kill();
        for (get, dest) in gets.iter_mut().zip(&dests) {
            let succeeded = get.wait().unwrap().success();
            let content = fs::read(dest).ok();
            let is_whole = bucket.versions.iter().any(|version| Some(&version.content) == content.as_ref());
            assert!(is_whole || (content.is_none() && !succeeded), "round {round}: {}", dest.display());
        }
        bucket.replaced_at.store(0, SeqCst);
        bucket.fault_percent.store(0, SeqCst);
        cluster.nodes[victim].up(&[]);
        cluster.wait_for_members();
        for (node, dest) in cluster.nodes.iter().zip(&dests) {
            wait_until("the repaired object arrives", || get(node, dest).output().unwrap().status.success());
            assert!(fs::read(dest).unwrap() == bucket.versions[1].content, "round {round}");
            assert_eq!(node.counter("store_memory_used_bytes") >= SIZE, memory.is_some());
        }
    }
}
