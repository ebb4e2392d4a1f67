//! Runs the command `velo` on a host without a node.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use serde_json::Value;
use velo_tests::{Cluster, velo_executable};

/// A user without a node.
pub(super) struct Laptop {
    pub(super) home: PathBuf,
    environment: Vec<(&'static str, String)>,
}

impl Laptop {
    /// Returns a job with a token for a server.
    pub(super) fn job(cluster: &Cluster, server: Option<SocketAddr>, bearer: &str) -> Self {
        let server = format!("http://{}", server.expect("an address"));
        Self::new(cluster, vec![("VELO_SERVER", server), ("VELO_ACCESS_TOKEN", bearer.to_owned())])
    }

    pub(super) fn new(cluster: &Cluster, environment: Vec<(&'static str, String)>) -> Self {
        Self { home: cluster.path("home"), environment }
    }

    pub(super) fn run_with_input(&self, arguments: &[&str], input: &str) -> Output {
        let mut command = Command::new(velo_executable());
        command.env_clear().env("HOME", &self.home).env("XDG_DATA_HOME", self.home.join("share"));
        command.envs(self.environment.clone()).arg("--json").args(arguments);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("it starts");
        let _ = child.stdin.take().expect("a pipe").write_all(input.as_bytes());
        child.wait_with_output().expect("it ends")
    }

    pub(super) fn json(&self, arguments: &[&str]) -> Value {
        let output = self.run_with_input(arguments, "");
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).expect("JSON")
    }

    /// Runs a command that must fail with this status and these words.
    pub(super) fn fails(&self, arguments: &[&str], status: i32, words: &str) {
        let output = self.run_with_input(arguments, "");
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(status) && message.contains(words),
            "{arguments:?}: {}: {message}",
            output.status
        );
    }
}
