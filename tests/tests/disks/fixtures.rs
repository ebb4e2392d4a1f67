//! Content and repositories whose bytes the tests know.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Output;

use velo_object::{BlobId, ObjectId};
use velo_socket::Client;
use velo_tests::content::{assert_same, many_files, random_file};
use velo_tests::repository::{Author, assert_same_repository, git, try_git};
use velo_tests::{Cluster, Node, local, wait_until};

use crate::text;

/// A tree with a pack of small files, a large file and a sparse file.
pub struct Tree {
    pub source: PathBuf,
    pub id: String,
}

impl Tree {
    /// Writes the files of a tree. They take about `bytes`.
    pub fn write(source: &Path, seed: u64, bytes: u64) {
        many_files(source, seed, 40, 3000);
        random_file(&source.join("large"), seed, bytes);
        let sparse = File::create(source.join("sparse")).expect("a new file");
        sparse.write_all_at(&seed.to_le_bytes(), 3 << 20).expect("the file is written");
    }

    /// Puts a new tree on a node.
    pub fn put(cluster: &Cluster, at: usize, seed: u64, bytes: u64, options: &[&str]) -> Self {
        let source = cluster.path(&format!("source-{seed}"));
        Self::write(&source, seed, bytes);
        let response = cluster.nodes[at].json(&[&["put", text(&source)], options].concat());
        Self { source, id: response["id"].as_str().expect("an id").to_owned() }
    }

    fn copy(&self) -> PathBuf {
        self.source.with_extension("copy")
    }

    /// Builds a `velo get` that keeps the tree in the store.
    pub fn get(&self, node: &Node) -> std::process::Command {
        node.command(&["get", "--keep-copy", &self.id, text(&self.copy())])
    }

    /// Asserts that a [`get`](Self::get) has succeeded with the right bytes, and deletes its destination.
    #[track_caller]
    pub fn assert_got(&self, output: &Output) {
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        assert_same(&self.source, &self.copy());
        fs::remove_dir_all(self.copy()).expect("the copy is deleted");
    }

    /// Asserts that the node delivers the right bytes.
    #[track_caller]
    pub fn assert_readable(&self, node: &Node) {
        self.assert_got(&self.get(node).output().expect("velo starts"));
    }

    /// Whether the store of the node has all blobs of the tree.
    pub fn is_on(&self, node: &Node) -> bool {
        let mut socket = node.socket();
        let root = self.root();
        let is_complete = |socket: &mut Client, blob| {
            socket.stat_one(blob).expect("velod responds").is_some_and(|stat| stat.complete)
        };
        if !is_complete(&mut socket, root) {
            return false;
        }
        let table = velo_object::Tree::parse(local::read(&mut socket, root)).expect("a table");
        table.packs().chain(table.blobs()).all(|part| is_complete(&mut socket, part.blob))
    }

    pub fn is_pinned_on(&self, node: &Node) -> bool {
        node.socket().stat_one(self.root()).expect("velod responds").is_some_and(|stat| stat.pinned)
    }

    fn root(&self) -> BlobId {
        self.id.parse::<ObjectId>().expect("an id").blob
    }
}

/// The id to which a name refers on this node.
pub fn resolve_name(node: &Node, name: &str) -> Option<String> {
    let listed = node.json(&["ref", "ls"]);
    let entry = listed["refs"].as_array()?.iter().find(|entry| entry["name"] == name)?;
    entry["id"].as_str().map(str::to_owned)
}

/// A replicated Git repository, and its author.
pub struct Repository {
    name: &'static str,
    pub author: Author,
    /// The repository at its primary.
    pub origin: PathBuf,
}

impl Repository {
    pub fn add(cluster: &Cluster, primary: usize, name: &'static str) -> Self {
        let mut author = Author::new(&cluster.path(&format!("{name}-work.git")), 1);
        let origin = cluster.path(&format!("{name}.git"));
        author.write("main", 5);
        git(author.dir(), &["clone", "--quiet", "--mirror", text(author.dir()), text(&origin)]);
        cluster.nodes[primary].ok(&["repo", "add", text(&origin), "--name", name]);
        let repository = Self { name, author, origin };
        repository.assert_replicated(cluster);
        repository
    }

    /// Pushes a new commit. A primary that has just started may refuse it for a moment.
    pub fn push(&mut self, branch: &str) {
        self.author.write(branch, 1);
        wait_until("the primary accepts a push", || {
            let output = try_git(self.author.dir(), &["push", "--quiet", text(&self.origin), branch]);
            eprint!("{}", String::from_utf8_lossy(&output.stderr));
            output.status.success()
        });
    }

    pub fn on(&self, node: &Node) -> PathBuf {
        node.dir.join(format!("data/repositories/{}.git", self.name))
    }

    /// Waits until all nodes have the author's branches, and compares their objects.
    pub fn assert_replicated(&self, cluster: &Cluster) {
        let branches = |dir: &Path| try_git(dir, &["for-each-ref", "refs/heads"]).stdout;
        for node in &cluster.nodes {
            wait_until("the node has all pushes", || branches(&self.on(node)) == branches(self.author.dir()));
            assert_same_repository(&self.origin, &self.on(node));
        }
    }
}
