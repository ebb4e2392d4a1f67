//! Copies of repositories with unusual packs and refs.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use velo_git::{DesiredRefs, Git, ObjectFormat, ObjectStore, Oid, RefChange, Refs};

use crate::{Scratch, assert_same, git};

/// Updates the refs of a replica to those of its origin, as following a log would.
fn follow(origin: &Git, replica: &Git, known: &Refs) -> Refs {
    let target = origin.refs(None).expect("refs");
    let here = replica.refs(None).expect("refs");
    let names = known.keys().chain(here.keys()).chain(target.keys());
    let refs: BTreeMap<String, Option<Oid>> =
        names.map(|name| (name.clone(), target.get(name).copied())).collect();
    let wanted =
        DesiredRefs { baseline: known, refs, head: "", node: "n1", stale_lock_age: Duration::from_hours(1) };
    let applied = replica.apply(&wanted).expect("applied");
    assert_eq!(applied.conflicts, Vec::<String>::new());
    assert_eq!(replica.refs(None).expect("refs"), target);
    let again = replica.apply(&DesiredRefs { baseline: &target, ..wanted }).expect("applied again");
    assert_eq!(again.changed, 0, "nothing is left to do");
    target
}

/// Returns the raw output of `git for-each-ref`.
fn listed(git: &Git) -> Vec<u8> {
    let command = ["for-each-ref", "--format=%(objectname) %(refname) %(symref)"];
    Command::new("git").arg("-C").arg(git.dir()).args(command).output().expect("git is installed").stdout
}

/// Many hosts have their folder for temporary files in memory, or the node may not write to the repository.
#[test]
fn a_repository_may_be_on_another_file_system_than_temporary_files() {
    let Ok(elsewhere) = tempfile::tempdir_in("/dev/shm") else {
        return velo_skip::skip("there is no second file system at /dev/shm");
    };
    let scratch = Scratch::new(ObjectFormat::Sha1);
    scratch.commit("loose", 12);
    let copy = elsewhere.path().join("copy.git");
    let copied = Command::new("cp").arg("-r").arg(scratch.path("origin.git")).arg(&copy).status();
    assert!(copied.expect("a program").success());
    let packs = copy.join("objects/pack");
    let count = || fs::read_dir(&packs).map_or(0, Iterator::count);
    let before = count();
    let copy = Git::new(copy);
    let tips: Vec<Oid> = copy.refs(None).expect("refs").into_values().collect();
    assert!(!ObjectStore::new(&copy).export_object_files(&tips).expect("they are packed").is_empty());
    assert_eq!(count(), before, "nothing is written there");
}

#[test]
fn every_pack_that_git_reads_is_copied() {
    for format in [ObjectFormat::Sha1, ObjectFormat::Sha256] {
        let scratch = Scratch::new(format);
        let origin = Git::new(scratch.path("origin.git"));
        let packs = origin.dir().join("objects/pack");
        // The first run packs loose objects, and the second one removes them.
        for _ in 0..2 {
            git(origin.dir(), &["maintenance", "run", "--task=loose-objects"]);
        }
        let of_maintenance = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().starts_with("loose-");
        let found = fs::read_dir(&packs).expect("a folder").flatten().filter(of_maintenance);
        assert!(found.count() > 0, "`git maintenance` calls its packs so");
        // A pack with an arbitrary name.
        scratch.commit("other", 10);
        git(origin.dir(), &["repack", "-q", "-d"]);
        let entries: Vec<_> = fs::read_dir(&packs).expect("a folder").flatten().collect();
        for entry in entries.iter().filter(|entry| entry.file_name().to_string_lossy().starts_with("pack-")) {
            let kind = entry.path().extension().expect("a kind").to_string_lossy().into_owned();
            fs::rename(entry.path(), packs.join(format!("from-backup.{kind}"))).expect("renamed");
        }
        // Git ignores an index without its pack.
        fs::copy(packs.join("from-backup.idx"), packs.join("pack-gone.idx")).expect("copied");
        // A packed commit with a loose tree and blob. The batch limit of `git maintenance` can cause this.
        let last = scratch.commit("loose", 11);
        let mut pack = Command::new("git")
            .arg("-C")
            .arg(origin.dir())
            .args(["pack-objects", "-q", "objects/pack/loose"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .expect("git is installed");
        writeln!(pack.stdin.take().expect("a pipe"), "{last}").expect("written");
        assert!(pack.wait().expect("ours").success());
        git(origin.dir(), &["prune-packed"]);

        let replica = scratch.replica("replica.git");
        assert_same(&origin, &replica);
    }
}

#[test]
fn symbolic_refs_are_symbolic_in_copies_and_follow_their_target() {
    let scratch = Scratch::new(ObjectFormat::Sha1);
    let origin = Git::new(scratch.path("origin.git"));
    git(origin.dir(), &["symbolic-ref", "refs/heads/master", "refs/heads/main"]);
    // Its target does not exist yet.
    git(origin.dir(), &["symbolic-ref", "refs/heads/next", "refs/heads/later"]);
    origin.fsck().expect("no object is missing for that");
    let replica = scratch.replica("replica.git");
    let known = follow(&origin, &replica, &replica.refs(None).expect("refs"));
    assert_eq!(git(replica.dir(), &["symbolic-ref", "refs/heads/master"]), "refs/heads/main");
    assert_eq!(listed(&origin), listed(&replica));

    // The next update changes both refs, and the symbolic one stays symbolic.
    let old = known["refs/heads/main"];
    let new = scratch.commit("main", 5);
    let moved = vec![RefChange { name: "refs/heads/main".to_owned(), old: Some(old), new: Some(new) }];
    let moved = velo_git::with_symbolic(&known, moved);
    let names: Vec<&str> = moved.iter().map(|change| change.name.as_str()).collect();
    assert_eq!(names, ["refs/heads/main", "refs/heads/master"]);
    copy_objects(origin.dir(), replica.dir());
    let refs = moved.into_iter().map(|change| (change.name, change.new)).collect();
    let wanted =
        DesiredRefs { baseline: &known, refs, head: "", node: "n1", stale_lock_age: Duration::from_hours(1) };
    replica.apply(&wanted).expect("applied");
    assert_eq!(listed(&origin), listed(&replica));

    // Another target, then an ordinary branch, then none.
    let known = origin.refs(None).expect("refs");
    git(origin.dir(), &["branch", "side", "main~1"]);
    git(origin.dir(), &["symbolic-ref", "refs/heads/master", "refs/heads/side"]);
    let known = follow(&origin, &replica, &known);
    assert_eq!(listed(&origin), listed(&replica));
    git(origin.dir(), &["update-ref", "--no-deref", "refs/heads/master", "side"]);
    git(origin.dir(), &["branch", "-f", "side", "main"]);
    let known = follow(&origin, &replica, &known);
    assert_eq!(listed(&origin), listed(&replica));
    git(origin.dir(), &["symbolic-ref", "refs/heads/master", "refs/heads/side"]);
    let known = follow(&origin, &replica, &known);
    git(origin.dir(), &["update-ref", "-d", "refs/heads/side"]);
    follow(&origin, &replica, &known);
    assert_eq!(listed(&origin), listed(&replica));
    replica.fsck().expect("sound");
}

#[test]
fn names_that_are_not_utf8_are_the_same_in_copies() {
    let scratch = Scratch::new(ObjectFormat::Sha1);
    let origin = Git::new(scratch.path("origin.git"));
    let branch = |name: &[u8], to: &str| {
        let mut command = Command::new("git");
        command.arg("-C").arg(origin.dir()).arg("branch").arg("-f").arg(OsStr::from_bytes(name)).arg(to);
        assert!(command.status().expect("git is installed").success());
    };
    branch(b"caf\xe9", "main");
    branch(b"caf\xc3\xa9", "main~1");
    branch(b"old/50%\xff", "main");
    let replica = scratch.replica("replica.git");
    let known = follow(&origin, &replica, &replica.refs(None).expect("refs"));
    assert_eq!(listed(&origin), listed(&replica));
    assert!(listed(&replica).windows(4).any(|bytes| bytes == b"caf\xe9"));
    assert_eq!(known.len(), 5);

    branch(b"caf\xe9", "main~2");
    git(origin.dir(), &["update-ref", "-d", "refs/heads/café"]);
    // A branch is replaced by one below it whose name is not UTF-8.
    let known = follow(&origin, &replica, &known);
    branch(b"top", "main");
    let known = follow(&origin, &replica, &known);
    git(origin.dir(), &["branch", "-D", "top"]);
    branch(b"top/\xe9", "main");
    follow(&origin, &replica, &known);
    assert_eq!(listed(&origin), listed(&replica));
}

#[test]
fn fsck_accepts_old_objects_and_reports_missing_ones() {
    let scratch = Scratch::new(ObjectFormat::Sha1);
    let origin = Git::new(scratch.path("origin.git"));
    let tree = git(origin.dir(), &["rev-parse", "main^{tree}"]);
    let commit = scratch.path("commit");
    let text =
        format!("tree {tree}\nauthor A <a@b>1700000000 +0000\ncommitter A a@b 01700000000 +0000\n\nx\n");
    fs::write(&commit, text).expect("written");
    let file = commit.to_str().expect("UTF-8");
    let old = git(origin.dir(), &["hash-object", "-w", "-t", "commit", "--literally", file]);
    git(origin.dir(), &["update-ref", "refs/heads/old", &old]);
    origin.fsck().expect("its objects are what their names say");
    let blob = git(origin.dir(), &["rev-parse", "main:file"]);
    fs::remove_file(origin.dir().join("objects").join(&blob[..2]).join(&blob[2..])).expect("it is loose");
    let error = origin.fsck().expect_err("a file is missing").to_string();
    assert!(error.contains(&format!("missing blob {blob}")), "{error}");
}

fn copy_objects(from: &Path, to: &Path) {
    let objects = |dir: &Path| dir.join("objects").to_str().expect("UTF-8").to_owned();
    let copied = Command::new("cp").args(["-rn", &format!("{}/.", objects(from)), &objects(to)]).status();
    assert!(copied.expect("cp").success());
}
