//! The steps that read content, one for each route. Every successful read is compared with the catalog.
//!
//! A `get` of intact pinned content must succeed, unless it needs space in a full store. All other reads may fail or time out.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use rand::RngExt as _;
use velo_tests::disk::Disk;
use velo_tests::guest::Guest;
use velo_tests::{TIMEOUT, skip, text, velo_executable, wait_until};

use crate::catalog::{Blob, Item};
use crate::commands;
use crate::sequence::Sequence;
use crate::statistics::Outcome;

/// Whether the program has `--delete`, `--checksum`, `--path` and `-`. Release 0.14.0 lacks them, and serves
/// to show that this test detects faults.
static HAS_UPDATE_OPTIONS: LazyLock<bool> = LazyLock::new(|| {
    let help = Command::new(velo_executable()).args(["get", "--help"]).output().expect("velo starts");
    String::from_utf8_lossy(&help.stdout).contains("--checksum")
});

/// Runs a `get` or `vm get`, and returns its outcome and standard output unless it fails.
fn run_get(sequence: &mut Sequence, item: &Item, command: &[&str]) -> Option<(Outcome, Vec<u8>)> {
    if !sequence.model.is_guaranteed(item.index) {
        let timeout = format!("{}ms", sequence.timeout_for(item).as_millis());
        let output = sequence.run(&[command, &["--wait", &timeout]].concat());
        return output.status.success().then_some((Outcome::Succeeded, output.stdout));
    }
    let start = Instant::now();
    let mut outcome = Outcome::Succeeded;
    let mut backoff = Duration::from_millis(100);
    loop {
        let output = sequence.run(&[command, &["--wait", "5s"]].concat());
        if output.status.success() {
            return Some((outcome, output.stdout));
        }
        let error = String::from_utf8_lossy(&output.stderr);
        if sequence.is_tight && error.contains("store.capacity") {
            return None;
        }
        // A peer that has sent silently damaged pieces of other content is quarantined for a minute or more.
        let is_usage_error = output.status.code() == Some(2);
        assert!(!is_usage_error && start.elapsed() < 3 * TIMEOUT, "PINNED CONTENT UNOBTAINABLE: {error}");
        // The documented remedy for a damaged base or delta.
        if output.status.code() == Some(5) && sequence.model.has_deltas(item.index) {
            commands::verify(sequence);
        }
        // A node sends silently damaged pieces until its next scrub, even if it also has an intact file.
        let peer = 1 - sequence.node;
        if sequence.model.is_silently_damaged(peer, item.index) {
            let requester = std::mem::replace(&mut sequence.node, peer);
            commands::verify(sequence);
            sequence.node = requester;
        }
        // Names and connections need time to reach the other node.
        std::thread::sleep(backoff);
        (outcome, backoff) = (Outcome::Retried, (backoff * 2).min(Duration::from_secs(10)));
    }
}

fn get_into(sequence: &mut Sequence, item: &Item, command: &[&str], dest: &Path) -> Outcome {
    let Some((outcome, _)) = run_get(sequence, item, &[command, &[text(dest)]].concat()) else {
        return Outcome::Failed;
    };
    for (path, blob) in item.files_at(dest) {
        assert!(blob.is_at(&path), "WRONG BYTES from get: {} is not {}", path.display(), blob.id);
    }
    outcome
}

fn get_with_random_options(sequence: &mut Sequence, clear_destination: bool) -> Option<Outcome> {
    let wants_image = sequence.chance(0.4);
    let (item, id) = sequence.choose_readable(|item| item.is_image() == wants_image)?;
    let dest = sequence.choose_path(&item);
    if clear_destination {
        item.files_at(&dest).for_each(|(path, _)| sequence.delete(&path));
    }
    let mut command = vec!["get", &id];
    if sequence.chance(0.6) {
        command.extend(sequence.choose(&["--link", "--no-keep", "--in-place", "--keep-copy", "--checksum"]));
    }
    if !item.is_image() && sequence.chance(0.5) {
        command.push("--delete");
    }
    command.retain(|option| *HAS_UPDATE_OPTIONS || !["--delete", "--checksum"].contains(option));
    Some(get_into(sequence, &item, &command, &dest))
}

pub fn get(sequence: &mut Sequence) -> Option<Outcome> {
    get_with_random_options(sequence, true)
}

pub fn update(sequence: &mut Sequence) -> Option<Outcome> {
    get_with_random_options(sequence, false)
}

pub fn vm_get(sequence: &mut Sequence) -> Option<Outcome> {
    let (item, id) = sequence.choose_readable(Item::is_image)?;
    let dest = sequence.choose_path(&item);
    Some(get_into(sequence, &item, &["vm", "get", &id], &dest))
}

pub fn get_to_stdout(sequence: &mut Sequence) -> Option<Outcome> {
    let (item, id) = sequence.choose_readable(|_| *HAS_UPDATE_OPTIONS)?;
    let (path, blob) = sequence.choose(&item.files)?;
    let mut command = vec!["get", &id, "-"];
    if !item.is_image() {
        command.extend(["--path", path]);
    }
    let Some((outcome, bytes)) = run_get(sequence, &item, &command) else { return Some(Outcome::Failed) };
    assert!(bytes == blob.bytes, "WRONG BYTES from get: the output is not {}", blob.id);
    Some(outcome)
}

/// Ends a sequence: gets each intact pinned item into a new destination on a random node.
pub fn get_all_pinned(sequence: &mut Sequence) {
    for item in sequence.catalog.clone() {
        if let Some(id) = sequence.model.id(item.index).filter(|_| sequence.model.is_guaranteed(item.index)) {
            sequence.begin_step(sequence.step + 1);
            let dest = sequence.current_node().dir.join(format!("final{}", item.index));
            get_into(sequence, &item, &["get", &id.to_string()], &dest);
        }
    }
}

/// Judges the result of a route other than `get`. `actual` is `None` if the route reported an error.
fn judge(
    sequence: &mut Sequence,
    route: &str,
    item: &Item,
    expected: &[u8],
    actual: Option<Vec<u8>>,
) -> Outcome {
    let outcome = match actual {
        None => Outcome::Failed,
        Some(bytes) if bytes == expected => Outcome::Succeeded,
        Some(_) if sequence.model.is_silently_damaged(sequence.node, item.index) => Outcome::Exempt,
        Some(bytes) => {
            let offset = bytes.iter().zip(expected).take_while(|(left, right)| left == right).count();
            panic!("WRONG BYTES on node {} from {route}, at {offset} of {}", sequence.node, bytes.len())
        }
    };
    sequence.log(format!("{route}: {outcome:?}"));
    outcome
}

/// Sends an HTTP request, and returns the body if the response is successful and complete.
fn send_request(address: SocketAddr, request: &str, timeout: Duration) -> Option<Vec<u8>> {
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(timeout)).ok()?;
    stream.write_all(request.as_bytes()).ok()?;
    let mut response = Vec::with_capacity(2 << 20);
    stream.read_to_end(&mut response).ok()?;
    let head_len = response.windows(4).position(|window| window == b"\r\n\r\n")? + 4;
    let head = String::from_utf8_lossy(&response[..head_len]).to_lowercase();
    let length: usize = head.lines().find_map(|line| line.strip_prefix("content-length: "))?.parse().ok()?;
    response.drain(..head_len);
    (head.starts_with("http/1.1 20") && response.len() >= length).then_some(response)
}

/// Downloads a file or a random range of it.
fn download(
    sequence: &mut Sequence,
    (item, blob): (&Item, &Blob),
    address: SocketAddr,
    target: &str,
    mut headers: String,
) -> Outcome {
    let mut range = 0..blob.bytes.len();
    if sequence.chance(0.3) {
        range.start = sequence.random.random_range(range.clone());
        headers += &format!("Range: bytes={}-\r\n", range.start);
    }
    let request = format!("GET {target} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n{headers}\r\n");
    let body = send_request(address, &request, sequence.timeout_for(item));
    judge(sequence, &format!("GET {target} {range:?} ({})", blob.id), item, &blob.bytes[range], body)
}

pub fn http(sequence: &mut Sequence) -> Option<Outcome> {
    let (item, id) = sequence.choose_readable(|_| true)?;
    let (path, blob) = sequence.choose(&item.files)?;
    let target = if item.is_image() { format!("/v1/blobs/{id}") } else { format!("/v1/trees/{id}/{path}") };
    let node = sequence.current_node();
    let address = node.http()?;
    let headers = format!("Authorization: Bearer {}\r\n", node.token());
    Some(download(sequence, (&item, &blob), address, &target, headers))
}

pub fn s3(sequence: &mut Sequence) -> Option<Outcome> {
    let names = sequence.model.nodes[sequence.node].names.clone();
    let (item, _) = sequence.choose_readable(|item| names.values().any(|index| *index == item.index))?;
    let (name, _) = names.iter().find(|(_, index)| **index == item.index)?;
    let (path, blob) = sequence.choose(&item.files)?;
    let address = sequence.current_node().s3()?;
    let target = format!("/velo/{name}/{path}");
    Some(download(sequence, (&item, &blob), address, target.trim_end_matches('/'), String::new()))
}

/// Reads from a file descriptor that velod passes over its socket. Memory mappings use this route.
pub fn descriptor(sequence: &mut Sequence) -> Option<Outcome> {
    let (item, _) = sequence.choose_readable(|_| true)?;
    let (_, blob) = sequence.choose(&item.files)?;
    let opened = sequence.current_node().socket().open(blob.id, false).ok();
    let bytes = opened.and_then(|(descriptor, offset, size, complete)| {
        let mut bytes = vec![0; size as usize];
        File::from(descriptor).read_exact_at(&mut bytes, offset).ok()?;
        complete.then_some(bytes)
    });
    Some(judge(sequence, &format!("descriptor of {}", blob.id), &item, &blob.bytes, bytes))
}

static CAN_MOUNT: LazyLock<bool> = LazyLock::new(|| {
    let can_unshare = velo_tests::disk::run(Command::new("unshare").args(["--mount", "true"]));
    let can_mount = can_unshare.is_ok() && File::open("/dev/fuse").is_ok();
    if !can_mount {
        skip("mounts in the model test: they need CAP_SYS_ADMIN and /dev/fuse");
    }
    can_mount
});

/// Reads a file through the node's mount. A mount lasts for many steps, so that its caches meet faults.
pub fn mount(sequence: &mut Sequence) -> Option<Outcome> {
    let node = sequence.node;
    if *CAN_MOUNT && (sequence.mounts[node].is_none() || sequence.chance(0.15)) {
        let (item, id) = sequence.choose_item(|model, item| model.is_guaranteed(item.index))?;
        sequence.mounts[node] = None;
        let dir = sequence.current_node().dir.join(format!("mount{}", sequence.step));
        fs::create_dir(&dir).expect("a mount point");
        let mut command = vec!["mount", &id, text(&dir), "--background", "--no-profile", "--timeout", "1s"];
        command.extend(["--lazy", "--no-passthrough"].into_iter().filter(|_| sequence.chance(0.4)));
        let mount = Disk::mounted_at(&dir).expect("sh starts");
        if !sequence.run(&command).status.success() {
            return Some(Outcome::Failed);
        }
        sequence.mounts[node] = Some((item, mount));
    }
    let (item, dir) =
        sequence.mounts[node].as_ref().map(|(item, disk)| (item.clone(), disk.dir().to_owned()))?;
    let (path, blob) = sequence.choose(&item.files)?;
    // A read of lost content takes the whole timeout.
    if !sequence.model.is_available(item.index) && sequence.chance(0.7) {
        return None;
    }
    let path = if item.is_image() { fs::read_dir(dir).ok()?.next()?.ok()?.path() } else { dir.join(path) };
    Some(judge(sequence, &format!("mounted {}", blob.id), &item, &blob.bytes, fs::read(path).ok()))
}

static HAS_USERFAULTFD: LazyLock<bool> = LazyLock::new(|| {
    let available = Guest::new(4096).is_some();
    if !available {
        skip("velo vm serve in the model test: the kernel has no userfaultfd for this user");
    }
    available
});

pub fn vm_serve(sequence: &mut Sequence) -> Option<Outcome> {
    let (item, id) = sequence.choose_readable(Item::is_image).filter(|_| *HAS_USERFAULTFD)?;
    let expected = &item.files[0].1.bytes;
    let guest = Guest::new(expected.len())?;
    let socket = sequence.current_node().dir.join(format!("uffd{}", sequence.step));
    let mut child = sequence.spawn(&["vm", "serve", &id, "--uffd", text(&socket)]);
    let deadline = Instant::now() + sequence.timeout_for(&item);
    let mut connection = None;
    wait_until("velo vm serve listens, exits or times out", || {
        connection = guest.connect(&socket).ok();
        connection.is_some() || Instant::now() > deadline || child.try_wait().expect("a child").is_some()
    });
    // Reading a page that was never filled would block forever.
    let filled = sequence.finish(child, deadline - Instant::now()).status.success();
    let memory = filled.then(|| guest.read(0, expected.len()));
    Some(judge(sequence, &format!("memory of {id}"), &item, expected, memory))
}
