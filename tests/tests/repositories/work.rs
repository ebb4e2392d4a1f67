//! A cluster with Git ports, and a developer's working copy.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Output;

use velo_tests::repository::git_command;
use velo_tests::{Cluster, Settings, velo_executable};

pub struct Site {
    pub cluster: Cluster,
}

impl Site {
    /// Starts nodes with these `[repositories]` keys, and creates `forge/team/app.git` with its clone `work`.
    /// `velo://` leads to the last node.
    pub fn start(nodes: usize, keys: &str) -> Self {
        let extra = format!(
            "[repositories]\nlisten = \"127.0.0.1:0\"\npack_cache = \"64MiB\"\nmirror_wait_s = 60\n{keys}"
        );
        let site = Self { cluster: Cluster::start_with(nodes, &Settings { extra, ..Settings::default() }) };
        let helper = site.cluster.path("git-remote-velo");
        let data = site.cluster.nodes[nodes - 1].dir.join("data");
        let script = format!(
            "#!/bin/sh\nexec {:?} --data-dir {data:?} repo remote-helper \"$@\"\n",
            velo_executable()
        );
        fs::write(&helper, script)
            .and_then(|()| fs::set_permissions(&helper, PermissionsExt::from_mode(0o755)))
            .expect("written");
        site.git("init --bare -b main forge/team/app.git");
        site.git(&format!("clone file://{} work", site.path("forge/team/app.git")));
        site.push("file", b"first");
        site
    }

    pub fn path(&self, name: &str) -> String {
        self.cluster.path(name).display().to_string()
    }

    pub fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.path(name)).expect(name)
    }

    /// Returns the URL of `team/app`. `user` is empty, or `NAME:PASSWORD@`.
    pub fn url(&self, node: usize, user: &str) -> String {
        format!("http://{user}{}/team/app.git", self.cluster.nodes[node].git().expect("a Git port"))
    }

    pub fn try_git(&self, arguments: &str) -> Output {
        let mut command = git_command(self.cluster.scratch.path());
        command.env("PATH", format!("{}:{}", self.path(""), std::env::var("PATH").expect("a PATH")));
        command.env("GIT_CONFIG_GLOBAL", self.path("gitconfig")).env_remove("GIT_SSL_CAINFO");
        command.args(arguments.split(' ')).output().expect("git is installed")
    }

    /// Runs a command that must succeed, and returns both its outputs.
    pub fn git(&self, arguments: &str) -> String {
        let output = self.try_git(arguments);
        assert!(output.status.success(), "git {arguments}: {output:?}\n{}", self.cluster.nodes[0].log_tail());
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned()
    }

    pub fn can_read(&self, url: &str) -> bool {
        self.try_git(&format!("ls-remote {url}")).status.success()
    }

    /// Commits a file in `work`, pushes it to `origin`, and returns the commit.
    pub fn push(&self, name: &str, content: &[u8]) -> String {
        fs::write(self.path(&format!("work/{name}")), content).expect("written");
        for command in ["add .", "commit -m change", "push origin HEAD:main"] {
            self.git(&format!("-C work {command}"));
        }
        self.git("-C work rev-parse HEAD")
    }

    /// Makes `*.bin` Git LFS files. Reports a skip if that is impossible.
    pub fn track_lfs(&self) -> bool {
        if !velo_tests::has_program("git-lfs") {
            velo_tests::skip("git-lfs is missing (the Debian package of that name)");
            return false;
        }
        self.git("-C work lfs install");
        self.git("-C work lfs track *.bin");
        true
    }
}
