//! Acknowledgement levels of pushes, and failover of the primary.

use std::path::PathBuf;
use std::process::Output;

use velo_tests::repository::{Author, assert_same_repository, git, refs, try_git};
use velo_tests::services::etcd;
use velo_tests::{Cluster, Node, Settings, text, wait_until};

pub fn copy(node: &Node) -> PathBuf {
    node.dir.join("data/repositories/project.git")
}

pub fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// A node in each of these zones.
pub fn cluster(zones: &[&str], extra: &str) -> Cluster {
    let settings = |zone: &&str| Settings {
        extra: extra.to_owned(),
        environment: vec![("VELO_NODE_ZONE", (*zone).to_owned())],
        ..Settings::default()
    };
    let mut cluster = Cluster::start_with(1, &settings(&zones[0]));
    zones[1..].iter().for_each(|zone| _ = cluster.join(&settings(zone)));
    cluster.wait_for_members();
    cluster
}

/// Adds a repository on the first node and waits for its replicas. Returns its path and an author.
pub fn begin(cluster: &Cluster, add: &[&str]) -> (PathBuf, Author) {
    let origin = cluster.path("origin.git");
    let mut author = Author::new(&cluster.path("work.git"), 5);
    author.write("main", 10);
    git(author.dir(), &["clone", "--quiet", "--mirror", text(author.dir()), text(&origin)]);
    cluster.nodes[0].ok(&[&["repo", "add", text(&origin), "--name", "project"], add].concat());
    for node in &cluster.nodes[1..] {
        wait_until("the replicas are there", || copy(node).is_dir() && refs(&copy(node)) == refs(&origin));
    }
    (origin, author)
}

#[test]
fn a_push_waits_for_its_acknowledgement_level() {
    let mut cluster = cluster(&["a", "a", "b", "c"], "[repositories]\nack_timeout_s = 10\n");
    let (origin, mut author) = begin(&cluster, &["--ack", "quorum"]);
    let push = |author: &mut Author, branch: &str| {
        author.write(branch, 2);
        (
            try_git(author.dir(), &["push", "--quiet", text(&origin), branch]),
            git(author.dir(), &["rev-parse", branch]),
        )
    };
    let has = |node: &Node, branch: &str, commit: &str| {
        String::from_utf8_lossy(&try_git(&copy(node), &["rev-parse", branch]).stdout).trim() == commit
    };
    // Another zone must have the commit as soon as the push returns.
    for branch in ["main", "one", "two"] {
        let (pushed, commit) = push(&mut author, branch);
        assert!(pushed.status.success(), "{}", stderr(&pushed));
        let there = cluster.nodes[2..].iter().filter(|node| has(node, branch, &commit)).count();
        assert!(there >= 1, "{branch} is in no other zone");
    }
    cluster.nodes[3].kill();
    let (pushed, commit) = push(&mut author, "main");
    assert!(
        pushed.status.success() && has(&cluster.nodes[2], "main", &commit),
        "two of three: {}",
        stderr(&pushed)
    );

    cluster.nodes[2].kill();
    let before = refs(&origin);
    let (refused, _) = push(&mut author, "late");
    assert!(
        !refused.status.success() && stderr(&refused).contains("a majority of zones"),
        "{}",
        stderr(&refused)
    );
    assert!(stderr(&refused).contains("b, c"), "the zones are named: {}", stderr(&refused));
    assert_eq!(refs(&origin), before);
    wait_until("the refused push is rolled back", || refs(&copy(&cluster.nodes[1])) == before);

    // The level `zone` needs only the second node, until that fails too.
    cluster.nodes[1].ok(&["repo", "ack", "project", "zone"]);
    let (pushed, commit) = push(&mut author, "near");
    assert!(pushed.status.success() && has(&cluster.nodes[1], "near", &commit), "{}", stderr(&pushed));
    cluster.nodes[1].kill();
    let (refused, _) = push(&mut author, "main");
    assert!(
        !refused.status.success() && stderr(&refused).contains("another node of this zone"),
        "{}",
        stderr(&refused)
    );
    cluster.nodes[0].ok(&["repo", "ack", "project", "local"]);
    let (pushed, _) = push(&mut author, "main");
    assert!(pushed.status.success(), "{}", stderr(&pushed));
    let status = cluster.nodes[0].ok(&["repo", "status", "project"]);
    assert!(status.contains("A push succeeds when the primary has it"), "{status}");

    cluster.nodes[1..].iter_mut().for_each(|node| node.up(&[]));
    for node in &cluster.nodes[1..] {
        wait_until("all converge", || refs(&copy(node)) == refs(&origin));
        assert_same_repository(&origin, &copy(node));
    }
}

/// Waits until so many copies count for the quorum.
pub fn wait_for_recorded(node: &Node, count: usize) {
    wait_until("the replicas are recorded", || {
        let status = node.json(&["repo", "status", "project"]);
        let copies = status["repository"]["copies"].as_array().expect("a list");
        copies.iter().filter(|copy| copy["counts"] == true).count() == count
    });
}

#[test]
fn only_a_decision_changes_the_replicas_that_count() {
    let mut cluster = cluster(&["a", "b", "c", "d"], "");
    let (origin, mut author) = begin(&cluster, &["--ack", "quorum"]);
    let mut push = |to: &std::path::Path| {
        author.write("main", 1);
        try_git(author.dir(), &["push", "--quiet", text(to), "main"])
    };
    wait_for_recorded(&cluster.nodes[0], 4);
    cluster.nodes[3].ok(&["drain", "--move", "--for-good"]);
    cluster.nodes[3].stop();
    wait_for_recorded(&cluster.nodes[0], 3);
    cluster.nodes[1].stop();
    assert!(push(&origin).status.success());
    let acknowledged = refs(&origin);

    // The replica that takes over has missed the push.
    cluster.nodes[0].stop();
    cluster.nodes[1].up(&[]);
    wait_until("a quorum needs no force", || {
        cluster.nodes[1].run(&["repo", "promote", "project"]).status.success()
    });
    assert_eq!(refs(&copy(&cluster.nodes[1])), acknowledged);

    cluster.nodes[1].stop();
    let last = &cluster.nodes[2];
    for kind in ["no_quorum", "no_primary"] {
        wait_until(kind, || last.metric(&format!("velo_repository_problems{{kind=\"{kind}\"}}")) == 1);
    }
    assert!(!last.ok(&["repo", "status", "project"]).contains("current"));
    let refused = last.run(&["repo", "promote", "project"]);
    assert!(!refused.status.success() && stderr(&refused).contains("has no quorum"), "{}", stderr(&refused));
    let forced = last.run(&["repo", "promote", "--force", "project"]);
    assert!(
        forced.status.success() && stderr(&forced).contains("even acknowledged ones"),
        "{}",
        stderr(&forced)
    );
    assert!(!push(&copy(last)).status.success(), "stopped zones still count");
    last.ok(&["repo", "ack", "project", "local"]);
    assert!(push(&copy(last)).status.success());
}

#[test]
fn a_replica_takes_over_when_the_primary_fails() {
    let scratch = tempfile::tempdir().expect("a directory");
    let service = etcd(scratch.path());
    let urls = service.iter().map(|service| format!("\"{}\"", service.url())).collect::<String>();
    let mut cluster =
        cluster(&["a", "b", "c"], &format!("[repositories]\nfailover_after_s = 1\netcd = [{urls}]\n"));
    let (origin, mut author) = begin(&cluster, &[]);
    author.write("main", 2);
    git(author.dir(), &["push", "--quiet", text(&origin), "main"]);
    for node in &cluster.nodes[1..] {
        wait_until("the replicas have it", || refs(&copy(node)) == refs(&origin));
    }
    let first = cluster.nodes[0].id();
    cluster.nodes[0].kill();
    let primary = |node: &Node| {
        let status = node.json(&["repo", "status", "project"]);
        status["repository"]["primary"].as_str().expect("an id").to_owned()
    };
    wait_until("another one is the primary", || primary(&cluster.nodes[1]) != first);
    wait_until("both agree", || primary(&cluster.nodes[1]) == primary(&cluster.nodes[2]));
    let next = primary(&cluster.nodes[1]);
    let next = cluster.nodes[1..].iter().position(|node| node.id() == next).expect("one of them") + 1;
    let there = copy(&cluster.nodes[next]);
    author.write("main", 2);
    wait_until("it takes pushes", || {
        try_git(author.dir(), &["push", "--quiet", text(&there), "main"]).status.success()
    });

    // The former primary becomes a replica and rejects pushes.
    cluster.nodes[0].up(&[]);
    for node in &cluster.nodes {
        wait_until("all converge", || refs(&copy(node)) == refs(&there));
        assert_same_repository(&there, &copy(node));
    }
    let refused = try_git(author.dir(), &["push", "--quiet", text(&origin), "main:refs/heads/late"]);
    assert!(!refused.status.success() && stderr(&refused).contains("repo promote"), "{}", stderr(&refused));

    // While etcd is down, no node accepts pushes.
    if let Some(mut service) = service {
        service.kill();
        let before = refs(&there);
        author.write("main", 1);
        let refused = try_git(author.dir(), &["push", "--quiet", text(&there), "main"]);
        assert!(!refused.status.success() && stderr(&refused).contains("etcd"), "{}", stderr(&refused));
        assert_eq!(refs(&there), before);
    }
}
