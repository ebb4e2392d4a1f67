//! A client that pushes to a Git repository on the first node, and compares the replicas with it.

use std::fs;
use std::path::PathBuf;

use velo_tests::repository::{Author, assert_same_repository, git, git_command};
use velo_tests::text;

use super::steps::{NOT_YET, eventually, remove, run, velo};
use super::world::{NODES, World};

const NAME: &str = "soak";

pub struct Pushes<'a> {
    world: &'a World,
    author: Author,
    origin: PathBuf,
}

impl<'a> Pushes<'a> {
    /// Replicates a new repository.
    pub fn new(world: &'a World, seed: u64) -> Self {
        let work = world.path("work.git");
        let origin = world.path("origin.git");
        for dir in [&work, &origin] {
            let _ = fs::remove_dir_all(dir);
        }
        let mut author = Author::new(&work, seed);
        author.write("main", 5);
        git(&work, &["clone", "--quiet", "--mirror", text(&work), text(&origin)]);
        velo(world, 0, &["repo", "add", text(&origin), "--name", NAME]);
        Self { world, author, origin }
    }

    fn replica(&self, node_index: usize) -> PathBuf {
        self.world.disks[node_index].dir().join(format!("repositories/{NAME}.git"))
    }

    /// Pushes a commit, and waits until all replicas have it.
    pub fn push(&mut self) {
        let world = self.world;
        world.journal.count("Push");
        self.author.write("main", 1);
        let work = self.author.dir();
        let arguments = ["push", "--quiet", text(&self.origin), "main"];
        // The hook of the repository connects to the node's loopback address.
        let push = || world.hub.ends[0].run(|| run(world, git_command(work).args(arguments), None));
        if eventually(world, "a push", push).is_none() {
            return;
        }
        let commit = git(self.author.dir(), &["rev-parse", "main"]);
        for node_index in 1..NODES {
            eventually(world, &format!("the update of the replica on node {node_index}"), || {
                let found =
                    run(world, git_command(&self.replica(node_index)).args(["rev-parse", "main"]), None)?;
                (found == commit).then_some(()).ok_or_else(|| NOT_YET.to_owned())
            });
        }
    }

    /// Compares all objects of the replicas, and ends the replication.
    pub fn finish(mut self) {
        self.push();
        for node_index in 1..NODES {
            super::guarded(self.world, || assert_same_repository(&self.origin, &self.replica(node_index)));
        }
        remove(self.world, 0, &["repo", "remove", NAME]);
        for node_index in 1..NODES {
            eventually(self.world, &format!("the removal of the replica on node {node_index}"), || {
                (!self.replica(node_index).exists()).then_some(()).ok_or_else(|| NOT_YET.to_owned())
            });
        }
    }
}
