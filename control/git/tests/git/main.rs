//! Tests with the real Git: copies match their origin, and damaged or incomplete input changes nothing.

mod copies;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use velo_git::{
    CONFLICTS, DesiredRefs, FileBlob, Git, GitError, HookNode, ObjectFormat, ObjectIndex, ObjectLocation,
    ObjectStore, Oid, Quarantine, RefChange, Refs, Snapshot, Source, install, install_hook,
};
use velo_object::{BlobId, SizedBlob};

/// Runs Git as a user would, and returns its stdout.
fn git(dir: &Path, arguments: &[&str]) -> String {
    let mut command = Command::new("git");
    for (name, value) in [("NAME", "A"), ("EMAIL", "a@b"), ("DATE", "1700000000 +0000")] {
        command.env(format!("GIT_AUTHOR_{name}"), value).env(format!("GIT_COMMITTER_{name}"), value);
    }
    let output = command.arg("-C").arg(dir).args(arguments).output().expect("git is installed");
    assert!(output.status.success(), "git {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("UTF-8").trim().to_owned()
}

struct Scratch {
    dir: tempfile::TempDir,
}

impl Scratch {
    /// A bare repository with three commits on `main`, and a tag.
    fn new(format: ObjectFormat) -> Self {
        let scratch = Self { dir: tempfile::tempdir().expect("a folder") };
        let format = format!("--object-format={}", format.name());
        git(scratch.dir.path(), &["init", "-q", "--bare", "-b", "main", &format, "origin.git"]);
        for number in 0..3 {
            scratch.commit("main", number);
        }
        git(&scratch.path("origin.git"), &["tag", "-a", "-m", "first", "v1", "main"]);
        scratch
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A commit with a file of its own, on top of a branch.
    fn commit(&self, branch: &str, number: u32) -> Oid {
        let repository = self.path("origin.git");
        let file = self.path("file");
        fs::write(&file, format!("{number}\n").repeat(2000)).expect("written");
        let blob = git(&repository, &["hash-object", "-w", file.to_str().expect("UTF-8")]);
        let entry = self.path("tree");
        fs::write(&entry, format!("100644 blob {blob}\tfile\n")).expect("written");
        let tree = Command::new("git")
            .arg("-C")
            .arg(&repository)
            .arg("mktree")
            .stdin(File::open(&entry).expect("written"))
            .output()
            .expect("git is installed");
        let tree = String::from_utf8(tree.stdout).expect("UTF-8");
        let name = format!("refs/heads/{branch}");
        let parent = git(&repository, &["for-each-ref", "--format=%(objectname)", &name]);
        let message = number.to_string();
        let mut command = vec!["commit-tree", "-m", &message, tree.trim()];
        if !parent.is_empty() {
            command.extend(["-p", &parent]);
        }
        let commit = git(&repository, &command);
        git(&repository, &["update-ref", &name, &commit]);
        commit.parse().expect("a commit")
    }

    fn node(&self) -> HookNode {
        HookNode { program: self.path("velo"), data_dir: self.path("data") }
    }

    /// A copy of the repository as a replica gets it.
    fn replica(&self, name: &str) -> Git {
        let origin = Git::new(self.path("origin.git"));
        let refs = origin.refs(None).expect("refs");
        let tips: Vec<Oid> = refs.values().copied().collect();
        let files = ObjectStore::new(&origin).export_object_files(&tips).expect("packs");
        let content = |size_bytes| SizedBlob { blob: BlobId::of(b"not looked at here"), size_bytes };
        let snapshot = Snapshot {
            version: 2,
            cluster: [0; 32],
            repository: "team/project".parse().expect("a name"),
            sequence: 0,
            last: None,
            format: origin.object_format().expect("a bare repository"),
            head: origin.head(),
            refs: refs.into_iter().collect(),
            files: files
                .iter()
                .map(|file| FileBlob { path: file.path.clone(), content: content(file.size_bytes) })
                .collect(),
            lfs_files: Vec::new(),
        };
        snapshot.check().expect("a good snapshot");
        let sources: Vec<Source> =
            files.into_iter().map(|file| Source { file: file.file, offset_bytes: 0 }).collect();
        install(&self.path(name), &snapshot, &sources, &self.node(), true).expect("installed");
        Git::new(self.path(name))
    }

    /// Packs the objects that the replica lacks.
    fn pack(&self, replica: &Git) -> (File, u64) {
        let origin = Git::new(self.path("origin.git"));
        let tips = |git: &Git| git.refs(None).expect("refs").into_values().collect::<Vec<_>>();
        let pack = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(self.path("pack"))
            .expect("a file");
        assert!(
            ObjectStore::new(&origin).write_thin_pack(&tips(&origin), &tips(replica), &pack).expect("packed")
        );
        let size_bytes = pack.metadata().expect("a file").len();
        (pack, size_bytes)
    }
}

fn wanted<'a>(known: &'a Refs, target: &Refs, node: &'a str) -> DesiredRefs<'a> {
    let changes = RefChange::between(known, target).into_iter();
    let refs: BTreeMap<String, Option<Oid>> = changes.map(|change| (change.name, change.new)).collect();
    DesiredRefs { baseline: known, refs, head: "", node, stale_lock_age: Duration::from_hours(1) }
}

fn assert_same(one: &Git, other: &Git) {
    for command in
        [vec!["for-each-ref"], vec!["rev-list", "--all", "--objects"], vec!["symbolic-ref", "HEAD"]]
    {
        assert_eq!(git(one.dir(), &command), git(other.dir(), &command));
    }
    git(other.dir(), &["fsck", "--strict"]);
}

#[test]
fn a_replica_installs_a_snapshot_and_applies_updates() {
    for format in [ObjectFormat::Sha1, ObjectFormat::Sha256] {
        let scratch = Scratch::new(format);
        let origin = Git::new(scratch.path("origin.git"));
        // Packed and loose objects, and a commit-graph.
        git(origin.dir(), &["gc", "-q"]);
        scratch.commit("main", 10);
        let replica = scratch.replica("replica.git");
        assert_same(&origin, &replica);

        let known = replica.refs(None).expect("refs");
        scratch.commit("main", 11);
        scratch.commit("topic/one", 12);
        git(origin.dir(), &["tag", "-d", "v1"]);
        git(origin.dir(), &["notes", "add", "-m", "a note", "main"]);
        let (pack, size_bytes) = scratch.pack(&replica);
        let target = origin.refs(None).expect("refs");
        let quarantine = Quarantine::new(&replica).expect("a quarantine");
        let tips: Vec<Oid> = target.values().copied().collect();
        quarantine.check_connected(&tips).expect_err("the objects are not here yet");
        quarantine.index_pack(&pack, 0, size_bytes).expect("a good pack");
        quarantine.check_connected(&tips).expect("all is here");
        let kept = quarantine.migrate().expect("moved");
        let applied = replica.apply(&wanted(&known, &target, "n1")).expect("applied");
        assert_eq!((applied.changed, applied.conflicts.len()), (4, 0));
        drop(kept);
        assert_same(&origin, &replica);
        replica.fsck().expect("whole");

        // A branch is replaced by one that is named like its directory.
        let known = target;
        git(origin.dir(), &["branch", "-q", "-m", "topic/one", "spare"]);
        git(origin.dir(), &["branch", "topic", "spare"]);
        replica.apply(&wanted(&known, &origin.refs(None).expect("refs"), "n1")).expect("applied");
        assert_same(&origin, &replica);
    }
}

#[test]
fn a_replica_is_private_and_has_hooks() {
    let scratch = Scratch::new(ObjectFormat::Sha1);
    let replica = scratch.replica("replica.git");
    let mode = fs::metadata(replica.dir()).expect("there").permissions().mode();
    assert_eq!(mode & 0o7777, 0o750, "who may use the node may read it, and nobody else");
    let renewed = install_hook(&replica, &scratch.node(), &"team/project".parse().expect("a name"));
    assert!(!renewed.expect("checked"), "nothing is left to do");
    // This node does not run.
    let commit = scratch.commit("main", 10).to_string();
    let push = ["push", "-q", "../replica.git", &format!("{commit}:refs/heads/next")];
    let pushed = Command::new("git").arg("-C").arg(scratch.path("origin.git")).args(push).output();
    assert!(!pushed.expect("git is installed").status.success());
}

#[test]
fn the_index_locates_every_object() {
    for format in [ObjectFormat::Sha1, ObjectFormat::Sha256] {
        let scratch = Scratch::new(format);
        let origin = Git::new(scratch.path("origin.git"));
        let before = origin.refs(None).expect("refs")["refs/heads/main"];
        assert!(
            matches!(ObjectIndex::new(&origin).locate(&before), Ok(Some(ObjectLocation::Loose(_)))),
            "nothing is packed yet"
        );
        assert!(!ObjectIndex::new(&origin).refresh().expect("checked"), "nobody asked for one");
        git(origin.dir(), &["repack", "-q", "-d"]);
        scratch.commit("main", 10);
        git(origin.dir(), &["repack", "-q", "-d"]);
        let all = git(origin.dir(), &["rev-list", "--objects", "--no-object-names", "--all"]);
        assert_eq!(ObjectIndex::new(&origin).enable().expect("indexed"), all.lines().count() as u64);
        let check = || {
            for line in all.lines() {
                let oid: Oid = line.parse().expect("an object");
                let Ok(Some(ObjectLocation::Packed { pack, offset_bytes })) =
                    ObjectIndex::new(&origin).locate(&oid)
                else {
                    panic!("{oid} is not packed")
                };
                // Compare with `git show-index`.
                let index = File::open(origin.dir().join("objects/pack").join(pack.replace(".pack", ".idx")));
                let format = format!("--object-format={}", format.name());
                let listed = Command::new("git")
                    .args(["show-index", &format])
                    .stdin(index.expect("an index"))
                    .output();
                let listed = String::from_utf8(listed.expect("git is installed").stdout).expect("UTF-8");
                assert!(
                    listed.lines().any(|entry| entry.starts_with(&format!("{offset_bytes} {oid}"))),
                    "{oid}"
                );
            }
        };
        check();
        // A deleted index is rebuilt.
        fs::remove_file(origin.dir().join("objects/pack/multi-pack-index")).expect("it was there");
        assert!(ObjectIndex::new(&origin).refresh().expect("renewed"));
        check();
        git(origin.dir(), &["gc", "-q"]);
        assert!(ObjectIndex::new(&origin).refresh().expect("renewed"), "its packs are others");
        check();
        assert!(!ObjectIndex::new(&origin).refresh().expect("checked"));
        let absent = if format == ObjectFormat::Sha1 { Oid::Sha1([7; 20]) } else { Oid::Sha256([7; 32]) };
        assert_eq!(
            (
                ObjectIndex::new(&origin).locate(&absent).expect("checked"),
                ObjectIndex::new(&origin).object_info(&absent).expect("checked")
            ),
            (None, None)
        );
        assert_eq!(
            ObjectIndex::new(&origin).object_info(&before).expect("checked").expect("a commit").0,
            "commit"
        );
    }
}

#[test]
fn empty_repositories_and_alternates_are_copied() {
    let scratch = Scratch::new(ObjectFormat::Sha1);
    git(scratch.dir.path(), &["clone", "-q", "--mirror", "--shared", "origin.git", "borrows.git"]);
    fs::rename(scratch.path("origin.git"), scratch.path("lender.git")).expect("moved");
    fs::write(
        scratch.path("borrows.git/objects/info/alternates"),
        scratch.path("lender.git/objects").to_str().expect("UTF-8"),
    )
    .expect("written");
    fs::rename(scratch.path("borrows.git"), scratch.path("origin.git")).expect("moved");
    let replica = scratch.replica("replica.git");
    fs::remove_dir_all(scratch.path("lender.git")).expect("removed");
    git(replica.dir(), &["fsck", "--strict"]);
    assert_eq!(replica.refs(None).expect("refs").len(), 2);

    fs::remove_dir_all(scratch.path("origin.git")).expect("removed");
    git(scratch.dir.path(), &["init", "-q", "--bare", "-b", "trunk", "origin.git"]);
    let empty = scratch.replica("empty.git");
    assert_eq!((empty.refs(None).expect("refs").len(), empty.head().as_str()), (0, "refs/heads/trunk"));
}

#[test]
fn damaged_and_incomplete_packs_change_nothing() {
    let scratch = Scratch::new(ObjectFormat::Sha1);
    let replica = scratch.replica("replica.git");
    scratch.commit("main", 20);
    let (pack, size_bytes) = scratch.pack(&replica);
    let before = git(replica.dir(), &["count-objects", "-v"]);

    let mut bytes = fs::read(scratch.path("pack")).expect("a pack");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0x10;
    fs::write(scratch.path("damaged"), &bytes).expect("written");
    let damaged = File::open(scratch.path("damaged")).expect("a file");
    let error = Quarantine::new(&replica)
        .expect("a quarantine")
        .index_pack(&damaged, 0, size_bytes)
        .expect_err("damaged");
    assert!(
        matches!(&error, GitError::Failed { command, .. } if command.starts_with("index-pack")),
        "{error}"
    );

    // The delta bases are missing.
    git(scratch.dir.path(), &["init", "-q", "--bare", "other.git"]);
    let other = Git::new(scratch.path("other.git"));
    let quarantine = Quarantine::new(&other).expect("a quarantine");
    let taken = quarantine.index_pack(&pack, 0, size_bytes);
    let tips: Vec<Oid> =
        Git::new(scratch.path("origin.git")).refs(None).expect("refs").into_values().collect();
    assert!(taken.is_err() || quarantine.check_connected(&tips).is_err(), "its bases are missing");
    drop(quarantine);
    assert_eq!(git(replica.dir(), &["count-objects", "-v"]), before);
    for dir in [replica.dir(), other.dir()] {
        let left = fs::read_dir(dir.join("objects")).expect("a folder").flatten();
        assert!(
            left.into_iter().all(|entry| !entry.file_name().to_string_lossy().starts_with("tmp_")),
            "nothing is left"
        );
    }
}

#[test]
fn changes_that_bypassed_the_log_become_conflict_refs() {
    let scratch = Scratch::new(ObjectFormat::Sha1);
    let origin = Git::new(scratch.path("origin.git"));
    let known = origin.refs(None).expect("refs");
    let main = "refs/heads/main".to_owned();
    // A local change diverges from the log.
    let here = scratch.commit("main", 30);
    let there = known[&main];
    git(origin.dir(), &["branch", "-q", "side", &there.to_string()]);
    let elsewhere = scratch.commit("side", 31);
    let refs = BTreeMap::from([(main.clone(), Some(elsewhere))]);
    let wanted = DesiredRefs {
        baseline: &known,
        refs,
        head: "refs/heads/side",
        node: "n2",
        stale_lock_age: Duration::ZERO,
    };

    // A stale lock is removed.
    fs::write(origin.dir().join("refs/heads/main.lock"), "").expect("written");
    let applied = origin.apply(&wanted).expect("applied");
    let kept = format!("{CONFLICTS}n2/heads/main-{here}");
    assert_eq!(applied.conflicts.join(" "), kept);
    let refs = origin.refs(None).expect("refs");
    assert_eq!((refs[&main], refs[&kept], origin.head().as_str()), (elsewhere, here, "refs/heads/side"));
    assert_eq!(origin.apply(&wanted).expect("again").changed, 0);

    fs::write(origin.dir().join("refs/heads/main.lock"), "").expect("written");
    let back = DesiredRefs {
        refs: BTreeMap::from([(main, Some(there))]),
        stale_lock_age: Duration::from_secs(60),
        ..wanted
    };
    let error = origin.apply(&back).expect_err("somebody may hold it");
    assert!(error.to_string().contains("main.lock"), "{error}");
}

#[test]
fn unsupported_repositories_are_rejected() {
    let scratch = Scratch::new(ObjectFormat::Sha1);
    git(scratch.dir.path(), &["clone", "-q", "origin.git", "worktree"]);
    let error = Git::new(scratch.path("worktree/.git")).object_format().expect_err("it has a working tree");
    assert!(error.to_string().contains("--mirror"), "{error}");
    let origin = format!("file://{}", scratch.path("origin.git").display());
    git(scratch.dir.path(), &["clone", "-q", "--bare", "--depth=1", &origin, "shallow.git"]);
    assert!(
        Git::new(scratch.path("shallow.git"))
            .object_format()
            .expect_err("shallow")
            .to_string()
            .contains("unshallow")
    );
    assert!(Git::new(scratch.dir.path()).object_format().is_err());
    assert!(Git::new(scratch.path("nothing")).object_format().is_err());
}
