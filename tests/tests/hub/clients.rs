//! The hub's own client and `datasets` download through a node.

use std::path::Path;
use std::sync::atomic::Ordering;

use velo_tests::services::{http, python, python_in};
use velo_tests::{full, skip};

use super::compressed::Compressed;
use super::upstream::{Content, Files, Hub};
use super::{Protocol, assert_has, cluster, cut, hub, model, text, with_client};

/// Downloads a model, reads its weights and prints its path.
const DOWNLOAD: &str = "
from huggingface_hub import snapshot_download
from safetensors.numpy import load_file
path = snapshot_download('org/model')
weight = load_file(path + '/model.safetensors')['weight']
assert weight[-1] == len(weight) - 1
print(path)
";

/// Limits plain HTTP to 10 MB, so that larger files can only arrive by Xet.
pub const XET_ONLY: &str = "
from huggingface_hub import constants
constants.MAX_HTTP_DOWNLOAD_SIZE = 10_000_000
";

/// Loads a dataset with a subfolder, and browses it with `HfFileSystem`.
const DATASET: &str = "
from datasets import load_dataset
rows = load_dataset('org/set')
assert rows['train']['number'] == list(range(6)), rows
assert rows['test']['number'] == [9], rows
from huggingface_hub import HfFileSystem
files = HfFileSystem()
assert [entry['name'] for entry in files.ls('datasets/org/set')] == ['datasets/org/set/README.md', 'datasets/org/set/data'] or \\
    sorted(files.ls('datasets/org/set', detail=False)) == ['datasets/org/set/README.md', 'datasets/org/set/data']
assert len(files.glob('datasets/org/set/data/train-*')) == 2
assert files.isdir('datasets/org/set/data') and files.isfile('datasets/org/set/README.md')
assert b'number' in files.cat_file('datasets/org/set/data/test-00000.csv')
";

#[test]
fn the_hubs_own_client_downloads_through_any_node_and_the_hub_is_read_once() {
    let Some(python) = python(&["huggingface_hub", "safetensors", "numpy"]) else { return };
    let (upstream, cluster) = model(&python, 2);
    let files = || upstream.files("models/org/model");
    let download = |at: usize, home: &str, protocol| {
        let hub = hub(&cluster.nodes[at]);
        let script =
            if protocol == Protocol::Xet { format!("{XET_ONLY}{DOWNLOAD}") } else { DOWNLOAD.to_owned() };
        let output = with_client(&python, &["-c", &script], hub, &cluster.path(home), protocol);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        (output.status.success(), String::from_utf8_lossy(&output.stdout).trim().to_owned(), stderr)
    };
    let (success, path, stderr) = download(0, "first", Protocol::Http);
    assert!(success, "{stderr}\n{}", cluster.nodes[0].log_tail());
    assert_has(&files(), Path::new(&path));
    let sent = || upstream.sent_bytes.load(Ordering::Relaxed);
    let all: u64 = files().values().map(|content| content.size).sum();
    assert_eq!(sent(), all, "each byte once");

    let api_requests = upstream.api_requests.load(Ordering::Relaxed);
    let (success, path, stderr) = download(1, "second", Protocol::Http);
    assert!(success, "{stderr}\n{}", cluster.nodes[1].log_tail());
    assert_has(&files(), Path::new(&path));
    assert_eq!(sent(), all, "the second node reads nothing there");
    assert!(upstream.api_requests.load(Ordering::Relaxed) > api_requests, "but revalidates the branch");

    let (success, path, stderr) = download(1, "by xet", Protocol::Xet);
    assert!(success, "{stderr}\n{}", cluster.nodes[1].log_tail());
    assert_has(&files(), Path::new(&path));
    assert_eq!(sent(), all);

    // The client's command line resumes after a broken connection.
    let hf = python.with_file_name("hf");
    let (cutting_proxy, cut) = cut::cutting_proxy(hub(&cluster.nodes[1]));
    let output =
        with_client(&hf, &["download", "org/model"], cutting_proxy, &cluster.path("third"), Protocol::Http);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success() && cut.load(Ordering::Relaxed), "{stderr}");
    assert!(stderr.contains("Trying to resume download"), "{stderr}");
    let url = format!("http://{}/org/model/resolve/main/deep%20er/more.bin", hub(&cluster.nodes[1]));
    let (status, head, rest) = http("GET", &url, &[("Range", "bytes=1000000-")], b"");
    let more = &files()["deep er/more.bin"];
    assert!(status == 206 && rest == more.read(1_000_000..more.size), "{head}");
    assert!(head.to_ascii_lowercase().contains("x-xet-hash"), "{head}");

    // Only the changed file of a new commit is downloaded.
    upstream.put("config.json", b"{\"model_type\": \"gpt2\"}".to_vec());
    upstream.commit.fetch_add(1, Ordering::Relaxed);
    let (success, path, stderr) = download(0, "first", Protocol::Http);
    assert!(success, "{stderr}");
    assert_has(&files(), Path::new(&path));
    assert_eq!(sent(), all + 22);

    // The error for a corrupt download names the file.
    upstream.put("bad.bin", vec![7; 9 << 20]);
    *upstream.corrupt.lock() = Some("bad.bin".to_owned());
    upstream.commit.fetch_add(1, Ordering::Relaxed);
    let (success, _, stderr) = download(1, "second", Protocol::Http);
    assert!(!success && stderr.contains("bad.bin") && stderr.contains("damaged"), "{stderr}");
}

#[test]
fn velo_get_fetches_a_model_by_its_url() {
    let Some(python) = python(&["huggingface_hub", "safetensors", "numpy"]) else { return };
    let (upstream, cluster) = model(&python, 2);
    let dest = cluster.path("dest");
    let again = cluster.path("again");
    let one = cluster.path("one");
    cluster.nodes[0].ok(&["get", "hf://org/model@main", text(&dest)]);
    assert_has(&upstream.files("models/org/model"), &dest);
    let sent = upstream.sent_bytes.load(Ordering::Relaxed);
    let first = cluster.nodes[0].json(&["get", "hf://org/model", text(&dest)]);
    let second = cluster.nodes[1].json(&["get", "hf://org/model", text(&again)]);
    assert_eq!(first["id"], second["id"], "all make the same tree");
    assert_has(&upstream.files("models/org/model"), &again);
    cluster.nodes[1].ok(&["get", "hf://org/model/config.json", text(&one)]);
    assert_eq!(upstream.sent_bytes.load(Ordering::Relaxed), sent, "it is read once");
    let output = cluster.nodes[0].run(&["get", "hf://org/none", text(&one)]);
    assert_eq!(output.status.code(), Some(3), "{output:?}");
}

/// Adds a dataset with the usual layout, whose listing has several pages.
fn dataset(upstream: &Hub) {
    let csv = |numbers: std::ops::Range<u32>| {
        let lines: String = numbers.map(|number| format!("{number},{}\n", number * 2)).collect();
        Content::from(format!("number,twice\n{lines}").into_bytes())
    };
    let files = [
        ("README.md", Content::from(b"# A dataset of numbers\n".to_vec())),
        ("data/train-00000.csv", csv(0..3)),
        ("data/train-00001.csv", csv(3..6)),
        ("data/test-00000.csv", csv(9..10)),
    ];
    upstream.set("datasets/org/set", files.map(|(path, content)| (path.to_owned(), content)).into());
}

#[test]
fn two_major_versions_of_the_client_download_models_and_datasets() {
    if !full() {
        return skip("datasets and a second version of huggingface_hub are only installed in the full run");
    }
    let packages = ["datasets", "safetensors", "numpy", "hf_xet"];
    for (environment, client) in [("python-1", "huggingface_hub==1.20.1"), ("python-2", "huggingface_hub>=2")]
    {
        let Some(python) = python_in(environment, &[&[client], &packages[..]].concat()) else { return };
        let (upstream, cluster) = model(&python, 2);
        dataset(&upstream);
        for (number, protocol) in [Protocol::Http, Protocol::Xet].into_iter().enumerate() {
            let home = cluster.path(&format!("home{number}"));
            let node = &cluster.nodes[number];
            if protocol == Protocol::Xet {
                // A node offers Xet for files that have been imported.
                node.ok(&["get", "hf://org/model", text(&cluster.path("known"))]);
            }
            let script =
                if protocol == Protocol::Xet { format!("{XET_ONLY}{DOWNLOAD}") } else { DOWNLOAD.to_owned() };
            let run = |program: &Path, arguments: &[&str]| {
                let output = with_client(program, arguments, hub(node), &home, protocol);
                let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
                assert!(output.status.success(), "{client} {protocol:?}: {stderr}\n{}", node.log_tail());
                String::from_utf8_lossy(&output.stdout).trim().to_owned()
            };
            let path = run(&python, &["-c", &script]);
            assert_has(&upstream.files("models/org/model"), Path::new(&path));
            run(&python, &["-c", DATASET]);
            let local_dir = cluster.path(&format!("there{number}"));
            run(&python.with_file_name("hf"), &["download", "org/model", "--local-dir", text(&local_dir)]);
            assert_has(&upstream.files("models/org/model"), &local_dir);
        }
    }
}

/// Downloads a large file, checks its size and prints its path.
const SPARSE: &str = "
import os, sys
from huggingface_hub import hf_hub_download
path = hf_hub_download('org/model', 'sparse.bin')
assert os.path.getsize(path) == int(sys.argv[1]), os.path.getsize(path)
print(path)
";

fn free_bytes(path: &Path) -> u64 {
    let free = rustix::fs::statvfs(path).expect("a file system");
    free.f_bavail * free.f_frsize
}

#[test]
fn a_sparse_file_of_60_gb_comes_by_xet() {
    if !full() {
        return skip("a file of 60 GB is only downloaded in the full run");
    }
    let Some(python) = python(&["huggingface_hub", "safetensors", "numpy"]) else { return };
    let size = 60_000_000_000;
    let upstream = Hub::with_model(Files::new());
    let cluster = cluster(&upstream, 1);
    let compressed = Compressed::new(cluster.scratch.path(), size + (10 << 30));
    if compressed.is_none() && free_bytes(cluster.scratch.path()) < size + (2 << 30) {
        return skip(
            "a file of 60 GB: the disk has too little space for its zeros, and no compressed file system can be mounted (needs root and btrfs-progs)",
        );
    }
    // 200 MB in eight places.
    let part = |number: u64| (number * (size / 8) + 12_345, vec![number as u8 + 1; 25_000_000]);
    let content = Content::sparse(size, (0..8).map(part).collect());
    // Hash in advance, so that the listing does not time out.
    content.digest();
    upstream.put("sparse.bin", content);
    let home = compressed.as_ref().map_or(cluster.path("home"), |folder| folder.path.join("home"));
    let node = &cluster.nodes[0];
    let output = with_client(&python, &["-c", SPARSE, &size.to_string()], hub(node), &home, Protocol::Xet);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}\n{}", node.log_tail());
    let file = std::fs::File::open(String::from_utf8_lossy(&output.stdout).trim()).expect("it is there");
    for (start, bytes) in (0..8).map(part) {
        let mut got = vec![0; bytes.len() + 2];
        std::os::unix::fs::FileExt::read_exact_at(&file, &mut got, start - 1).expect("read");
        assert!(got == [&[0], &bytes[..], &[0]].concat(), "at {start}");
    }
}
