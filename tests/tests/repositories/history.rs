//! Earlier states of a repository: restored backups, damage, returns and purges.

use std::fs;
use std::path::Path;
use std::process::Command;

use velo_tests::content::random_file;
use velo_tests::repository::{Author, assert_same_repository, git, refs, try_git};
use velo_tests::{Node, Settings, text, wait_until};

use crate::primaries::{begin, cluster, copy, stderr, wait_for_recorded};

/// Replaces a directory by a copy of another.
pub fn overwrite(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    assert!(Command::new("cp").arg("-a").args([from, to]).status().expect("cp").success());
}

fn without_hooks(repository: &Path, command: &str) {
    git(
        repository,
        &Vec::from_iter(["-c", "core.hooksPath=/dev/null"].into_iter().chain(command.split(' '))),
    );
}

fn has_object(repository: &Path, oid: &str) -> bool {
    try_git(repository, &["cat-file", "-e", oid]).status.success()
}

fn verify(node: &Node) {
    node.ok(&["repo", "verify", "project"]);
}

#[test]
fn a_restore_or_damage_is_repaired_and_a_deliberate_change_is_replicated() {
    let cluster = cluster(&["a", "a"], "");
    let (origin, mut author) = begin(&cluster, &["--ack", "zone"]);
    let replica = copy(&cluster.nodes[1]);
    author.write("gone", 1);
    git(author.dir(), &["push", "--quiet", text(&origin), "gone"]);
    let copies = [(&origin, &cluster.nodes[0]), (&replica, &cluster.nodes[1])];
    for (repository, node) in copies {
        verify(node);
        overwrite(repository, &node.dir.join("backup"));
    }
    author.write("main", 3);
    git(author.dir(), &["push", "--quiet", text(&origin), "main", ":gone", "main:refs/tags/new"]);
    let expected = refs(&origin);
    for (repository, node) in copies {
        let faults: [&dyn Fn() -> std::io::Result<()>; 5] = [
            &|| {
                fs::rename(repository, node.dir.join("aside"))
                    .and_then(|()| fs::rename(node.dir.join("backup"), repository))
            },
            &|| fs::write(repository.join("refs/heads/main"), [0; 41]),
            &|| fs::remove_file(repository.join("packed-refs")),
            &|| fs::write(repository.join("packed-refs"), "# pack-refs with: sorted \n1234"),
            &|| fs::remove_dir_all(repository.join("objects")),
        ];
        for (number, fault) in faults.into_iter().enumerate() {
            git(repository, &["pack-refs", "--all"]);
            verify(node);
            fault().expect("the test owns the files");
            verify(node);
            assert_eq!(refs(repository), expected, "fault {number}");
            assert_same_repository(&origin, &replica);
        }
        assert_eq!(node.metric("velo_repository_problems{kind=\"repaired\"}"), 1);
    }

    // A forge makes the changes of that backup on purpose.
    for command in ["update-ref refs/heads/main main~3", "tag -d new", "gc --quiet --prune=now"] {
        without_hooks(&origin, command);
    }
    let expected = refs(&origin);
    verify(&cluster.nodes[0]);
    wait_until("the change is replicated", || refs(&replica) == expected);
    assert_eq!(refs(&origin), expected);
}

#[test]
fn an_earlier_update_returns_until_it_is_purged() {
    let mut cluster = cluster(&["a", "b", "c"], "");
    let (origin, mut author) = begin(&cluster, &[]);
    let copies = Vec::from_iter(cluster.nodes.iter().map(copy));
    let converge = |count| {
        wait_until("the replicas follow", || copies[..count].iter().all(|copy| refs(copy) == refs(&origin)))
    };
    // Packs without compression show the text of a commit.
    git(&origin, &["config", "core.compression", "0"]);
    author.write("main", 1);
    let secret = git(author.dir(), &["commit-tree", "-m", "the-password", "-p", "main", "main^{tree}"]);
    let push =
        |refspecs: &[&str]| git(author.dir(), &[&["push", "--quiet", text(&origin)], refspecs].concat());
    push(&[&format!("{secret}:main"), "main:refs/heads/topic"]);
    converge(3);
    let before = refs(&origin);
    let update = cluster.nodes[1].json(&["repo", "log", "project"])["updates"][0]["update"].to_string();
    push(&["+main", ":topic"]);
    push(&["main:refs/heads/topic/below"]);
    converge(3);
    git(&origin, &["gc", "--quiet", "--prune=now"]);
    assert!(!has_object(&origin, &secret));

    assert_eq!(
        cluster.nodes[0].json(&["repo", "revert", "project", &update, "--dry-run"])["changed_refs"],
        3
    );
    assert_ne!(refs(&origin), before);
    cluster.nodes[0].ok(&["repo", "revert", "project", &update]);
    assert_eq!(refs(&origin), before);
    converge(3);

    let stores_secret = |node: &Node| {
        Command::new("grep")
            .args(["-rqaF", "-D", "skip", "the-password"])
            .arg(&node.dir)
            .status()
            .expect("grep")
            .success()
    };
    assert!(cluster.nodes.iter().all(stores_secret));
    let lfs_file =
        origin.join("lfs/objects/ba/78/ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    fs::create_dir_all(lfs_file.parent().expect("a folder"))
        .and_then(|()| fs::write(&lfs_file, "abc"))
        .expect("written");
    verify(&cluster.nodes[0]);
    overwrite(&origin, &cluster.path("backup"));
    cluster.nodes[2].stop();
    push(&["+main"]);
    let purged = cluster.nodes[1].run(&["repo", "purge", "project", "--yes"]);
    assert_eq!(purged.status.code(), Some(4), "a node is away: {}", stderr(&purged));
    assert!(!cluster.nodes[..2].iter().any(stores_secret));
    cluster.nodes[2].up(&[]);
    wait_until("the node erases its copy", || !stores_secret(&cluster.nodes[2]));
    converge(3);
    for copy in &copies {
        wait_until("the commit is gone", || !has_object(copy, &secret));
        assert_same_repository(&origin, copy);
    }
    let refused = cluster.nodes[0].run(&["repo", "revert", "project", &update]);
    assert!(stderr(&refused).contains("it was purged"), "{}", stderr(&refused));

    cluster.nodes[0].stop();
    overwrite(&cluster.path("backup"), &origin);
    cluster.nodes[0].up(&[]);
    wait_until("the backup is purged too", || !has_object(&origin, &secret) && !lfs_file.exists());
}

#[test]
fn a_node_that_has_missed_a_removal_adds_nothing_to_the_next_repository() {
    let mut cluster = cluster(&["a", "a"], "");
    let (origin, _) = begin(&cluster, &[]);
    cluster.nodes[1].stop();
    cluster.nodes[0].ok(&["repo", "remove", "project"]);
    let mut next = Author::new(&cluster.path("next.git"), 6);
    next.write("main", 1);
    let expected = refs(next.dir());
    wait_until("the name is free", || {
        cluster.nodes[0].run(&["repo", "add", text(next.dir()), "--name", "project"]).status.success()
    });
    cluster.nodes[1].up(&[]);
    let replica = copy(&cluster.nodes[1]);
    let [old, new] = [&origin, next.dir()].map(|repository| git(repository, &["rev-parse", "main"]));
    wait_until("the copy is replaced", || has_object(&replica, &new) && !has_object(&replica, &old));
    assert_eq!(refs(&replica), expected);
}

#[test]
fn pushes_go_on_after_one_that_did_not_fit_and_after_the_loss_of_the_directory() {
    let mut cluster = cluster(&["a"], "[repositories]\nfailover_after_s = 1\n");
    cluster.join(&Settings {
        extra: "[node]\nzone = \"b\"\n[store]\ncapacity = \"16MiB\"\n".to_owned(),
        ..Settings::default()
    });
    cluster.wait_for_members();
    let (origin, mut author) = begin(&cluster, &["--ack", "quorum"]);
    wait_for_recorded(&cluster.nodes[0], 2);
    random_file(&cluster.path("large"), 1, 20 << 20);
    let large = git(author.dir(), &["hash-object", "-w", text(&cluster.path("large"))]);
    author.write("main", 1);
    let push =
        |refspec: &str| try_git(author.dir(), &["push", "--quiet", text(&origin), refspec]).status.success();
    assert!(!push(&format!("{large}:refs/tags/large")));
    assert_eq!(cluster.nodes[0].metric("velo_repository_problems{kind=\"no_quorum\"}"), 1);
    wait_until("a small push succeeds", || push("main"));

    let expected = refs(&origin);
    fs::rename(&origin, cluster.path("lost")).expect("renamed");
    let second = &cluster.nodes[1];
    wait_until("the replica takes over", || {
        second.json(&["repo", "ls"])["repositories"][0]["primary"] == second.id()
    });
    assert_eq!(refs(&copy(second)), expected);
}
