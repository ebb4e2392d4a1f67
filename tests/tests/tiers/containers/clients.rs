//! containerd and plain HTTP as clients of a mirror.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use velo_peers::mirror::Checksum;
use velo_tests::registry::Registry;
use velo_tests::services::{Service, debian_program, http};
use velo_tests::{Node, skip, text, wait_until};

/// A containerd with its own files and mount namespace, which `velo oci setup` has configured for a node.
pub struct Containerd {
    dir: PathBuf,
    ctr: PathBuf,
    _service: Service,
}

impl Containerd {
    pub fn start(node: &Node) -> Option<Self> {
        if !rustix::process::getuid().is_root() {
            skip("containerd needs root");
            return None;
        }
        let program = debian_program("containerd")?;
        let ctr = debian_program("ctr")?;
        let dir = node.dir.join("containerd");
        node.ok(&["oci", "setup", "containerd", "--write", "--path", text(&dir.join("hosts"))]);
        let service = Service::start(|port| {
            let config = format!(
                "version = 2\nroot = '{0}/root'\nstate = '{0}/state'\n\
                 disabled_plugins = ['io.containerd.grpc.v1.cri', 'io.containerd.internal.v1.opt', \
                 'io.containerd.snapshotter.v1.aufs', 'io.containerd.nri.v1.nri']\n\
                 [grpc]\naddress = '{0}/socket'\n[metrics]\naddress = '127.0.0.1:{port}'\n",
                dir.display()
            );
            fs::write(dir.join("config.toml"), config).expect("written");
            let mut command = Command::new("unshare");
            command.arg("--mount").arg(&program).arg("--config").arg(dir.join("config.toml"));
            command
        });
        wait_until("containerd listens", || dir.join("socket").exists());
        Some(Self { dir, ctr, _service: service })
    }

    /// Returns a command that pulls and unpacks all platforms of an image.
    pub fn pull(&self, image: &str, options: &[&str]) -> Command {
        let mut command = Command::new(&self.ctr);
        command.arg("--address").arg(self.dir.join("socket"));
        command.args(["images", "pull", "--all-platforms", "--snapshotter=native", "--hosts-dir"]);
        command.arg(self.dir.join("hosts")).args(options).arg(image);
        command
    }
}

/// Requests a path below `/v2/` from a node, as containerd does.
pub fn get(registry: &Registry, node: &Node, path: &str, headers: &[(&str, &str)]) -> (u16, String, Vec<u8>) {
    http(
        "GET",
        &format!("http://{}/v2/{path}?ns={}", node.oci().expect("a mirror"), registry.address),
        headers,
        b"",
    )
}

pub fn blob_path(name: &str, content: &[u8]) -> String {
    format!("{name}/blobs/{}", Checksum::of(content))
}

/// Runs a command that must fail, and checks its message. Returns its exit status.
#[track_caller]
pub fn fails_with(command: &mut Command, expected: &str) -> Option<i32> {
    let output = command.output().expect("the program starts");
    let message = String::from_utf8_lossy(&output.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(!output.status.success() && message.contains(expected), "{command:?}: {message}");
    output.status.code()
}
