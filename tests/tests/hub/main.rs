//! Downloads from a mock hub through Velo, with the hub's own clients and with `velo get hf://…`.

mod cache;
mod clients;
mod compressed;
mod cut;
mod differential;
mod large;
mod limits;
mod llama_cpp;
mod names;
mod offline;
mod pretrained;
mod private;
mod real_model;
mod revocation;
mod upstream;
mod warm;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use velo_tests::content::random_file;
use velo_tests::{Cluster, Node, Settings, full};

use clients::XET_ONLY;
use upstream::{Files, Hub};

/// Writes a safetensors file.
const MAKE: &str = "
import sys, numpy
from safetensors.numpy import save_file
save_file({'weight': numpy.arange(int(sys.argv[2]), dtype=numpy.float32)}, sys.argv[1])
";

fn text(path: &Path) -> &str {
    path.to_str().expect("a path in UTF-8")
}

/// Starts nodes with a hub endpoint for this mock hub.
fn cluster(upstream: &Arc<Hub>, nodes: usize) -> Cluster {
    cluster_with(upstream, nodes, "")
}

/// Like [`cluster`], with more lines in the section `[hub]`.
fn cluster_with(upstream: &Arc<Hub>, nodes: usize, more: &str) -> Cluster {
    let hub = upstream.serve();
    let extra =
        format!("[hub]\nlisten = \"127.0.0.1:0\"\nupstream = \"http://{hub}\"\nrevalidate_s = 0\n{more}");
    Cluster::start_with(nodes, &Settings { extra, ..Settings::default() })
}

/// A repository with a card, a configuration, two large files of equal size, and `many` tiny files.
fn sample(config: &str, many: usize) -> Files {
    let large =
        |number: u8| (format!("{number}.bin"), format!("{config}{}", number.to_string().repeat(150_000)));
    let small = [("README.md", "card"), ("sub/config.json", config)]
        .map(|(path, text)| (path.to_owned(), text.to_owned()));
    let tiny = (0..many).map(|number| (format!("many/{number}"), number.to_string()));
    tiny.chain(small).chain([1, 2].map(large)).map(|(path, text)| (path, text.into_bytes().into())).collect()
}

/// Requests a path from the first node. Returns the body, or the status and the error code.
fn get(cluster: &Cluster, path: &str, token: &str) -> String {
    private::get_url(&format!("http://{}/{path}", hub(&cluster.nodes[0])), token)
}

/// Stops the hub, and restarts the first node so that only its stored records remain.
fn go_offline(upstream: &Hub, cluster: &mut Cluster) {
    upstream.down.store(true, Ordering::Relaxed);
    restart(cluster);
}

/// Restarts the first node, which empties its memory caches.
fn restart(cluster: &mut Cluster) {
    cluster.nodes[0].stop();
    cluster.nodes[0].up(&[]);
    cluster.wait_for_members();
}

/// The output of a program that must have succeeded.
#[track_caller]
fn succeeded(output: &Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// Starts a mock hub with one model, and a cluster that uses it.
fn model(python: &Path, nodes: usize) -> (Arc<Hub>, Cluster) {
    let upstream = Hub::with_model(Files::new());
    let cluster = cluster(&upstream, nodes);
    let weights = cluster.path("weights");
    let more = cluster.path("more");
    let floats = if full() { 100_000_000 } else { 5_000_000 };
    let made = Command::new(python).args(["-c", MAKE, text(&weights), &floats.to_string()]).status();
    assert!(made.expect("python starts").success());
    random_file(&more, 1, 11 << 20);
    let read = |path: &PathBuf| std::fs::read(path).expect("a file");
    let files = [
        ("config.json", b"{\"model_type\": \"bert\"}".to_vec()),
        ("model.safetensors", read(&weights)),
        ("deep er/more.bin", read(&more)),
        ("empty", Vec::new()),
    ];
    let files = files.into_iter().map(|(path, content)| (path.to_owned(), content.into()));
    upstream.set("models/org/model", files.collect());
    (upstream, cluster)
}

fn hub(node: &Node) -> SocketAddr {
    node.hub().expect("the endpoint is enabled")
}

/// The protocol with which a client downloads large files.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Protocol {
    Xet,
    Http,
}

fn with_client(
    program: &Path,
    arguments: &[&str],
    hub: SocketAddr,
    home: &Path,
    protocol: Protocol,
) -> Output {
    let mut command = Command::new(program);
    match protocol {
        Protocol::Xet => command.env_remove("HF_HUB_DISABLE_XET"),
        Protocol::Http => command.env("HF_HUB_DISABLE_XET", "1"),
    };
    command.args(arguments).env("HF_ENDPOINT", format!("http://{hub}")).env("HF_HOME", home);
    // Prevent requests to the public hub and PyPI.
    for (name, value) in [
        ("HF_HUB_DISABLE_TELEMETRY", "1"),
        ("HF_HUB_DISABLE_UPDATE_CHECK", "1"),
        ("HF_UPDATE_DOWNLOAD_COUNTS", "0"),
    ] {
        command.env(name, value);
    }
    // The host's timeout is for another server, and the client fails on one of many days.
    command.env_remove("HF_HUB_ETAG_TIMEOUT");
    command.env_remove("HF_TOKEN").output().expect("the client starts")
}

fn assert_has(files: &Files, dir: &Path) {
    for (path, content) in files {
        let got = std::fs::read(dir.join(path)).unwrap_or_else(|error| panic!("{path}: {error}"));
        assert!(got == content.read(0..content.size), "{path} in {}", dir.display());
    }
}
