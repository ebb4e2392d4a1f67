//! Replication of pushes: refs of all kinds, LFS files, hooks, and forwarding from replicas.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use velo_tests::repository::{Author, assert_same_repository, git, git_command, refs, try_git};
use velo_tests::{Cluster, Node, Settings, has_program, skip, text, velo_executable, wait_until};

/// Returns the path of a node's copy of `team/project`.
fn copy(node: &Node) -> PathBuf {
    node.dir.join("data/repositories/team/project.git")
}

/// Adds a repository on the first node. Returns its path, and an author with a separate clone.
fn begin(cluster: &Cluster, commits: u64) -> (PathBuf, Author) {
    let origin = cluster.path("origin.git");
    let mut author = Author::new(&cluster.path("work.git"), 1);
    author.write("main", commits);
    git(author.dir(), &["clone", "--quiet", "--mirror", text(author.dir()), text(&origin)]);
    // A symbolic ref, which must be replicated as such.
    git(&origin, &["symbolic-ref", "refs/heads/master", "refs/heads/main"]);
    cluster.nodes[0].ok(&["repo", "add", text(&origin), "--name", "team/project"]);
    (origin, author)
}

fn wait_for_all(cluster: &Cluster, origin: &Path) {
    for node in &cluster.nodes {
        let here = copy(node);
        wait_until("all have what the primary has", || here.is_dir() && refs(&here) == refs(origin));
        assert_same_repository(origin, &here);
    }
}

#[test]
fn pushes_arrive_everywhere() {
    let cluster = Cluster::start(3);
    let (origin, mut author) = begin(&cluster, 60);
    wait_for_all(&cluster, &origin);
    let push = |author: &Author, refspecs: &[&str]| {
        git(author.dir(), &[&["push", "--quiet", text(&origin)], refspecs].concat());
        wait_for_all(&cluster, &origin);
    };

    author.write("main", 5);
    author.write("topic/one", 3);
    push(&author, &["main", "topic/one"]);
    git(author.dir(), &["notes", "add", "-m", "a note", "main"]);
    git(author.dir(), &["tag", "light", "main~2"]);
    push(&author, &["refs/notes/*:refs/notes/*", "light"]);
    // A forced push and deletions, with `git gc` on both sides in between.
    git(author.dir(), &["branch", "--force", "topic/one", "main~3"]);
    push(&author, &["+topic/one", ":refs/tags/light"]);
    git(&origin, &["gc", "--quiet", "--prune=now"]);
    git(&copy(&cluster.nodes[1]), &["gc", "--quiet", "--prune=now"]);
    author.write("main", 4);
    push(&author, &["main", ":topic/one"]);

    // A name that is not UTF-8.
    let latin1 = OsString::from_vec(b"main:refs/heads/caf\xe9".to_vec());
    let mut push = git_command(author.dir());
    let pushed =
        push.args(["push", "--quiet", text(&origin)]).arg(latin1).output().expect("git is installed");
    assert!(pushed.status.success(), "{}", String::from_utf8_lossy(&pushed.stderr));
    wait_for_all(&cluster, &origin);
    assert_eq!(git(&copy(&cluster.nodes[1]), &["symbolic-ref", "refs/heads/master"]), "refs/heads/main");

    // A replica rejects pushes and names the primary.
    author.write("main", 1);
    let refused = try_git(author.dir(), &["push", text(&copy(&cluster.nodes[1])), "main"]);
    let message = String::from_utf8_lossy(&refused.stderr).into_owned();
    let primary = &cluster.nodes[0].id()[..12];
    assert!(!refused.status.success() && message.contains(primary), "{message}");
    assert!(message.contains("velo repo promote"), "{message}");

    wait_until("all copies have recorded the last update", || {
        let status = cluster.nodes[2].json(&["repo", "status", "team/project"]);
        let copies = status["repository"]["copies"].as_array().expect("a list");
        copies.len() == 3
            && copies[0]["node"] == cluster.nodes[0].id()
            && copies.iter().all(|copy| copy["sequence"] == copies[0]["sequence"])
    });
    cluster.nodes.iter().for_each(|node| drop(node.ok(&["repo", "verify", "team/project"])));

    cluster.nodes[1].ok(&["repo", "remove", "team/project"]);
    for node in &cluster.nodes {
        wait_until("replicas are gone", || copy(node).symlink_metadata().is_err());
    }
    push_freely(&author, &origin);
}

/// Asserts that the former primary accepts pushes without Velo's hook.
fn push_freely(author: &Author, origin: &Path) {
    wait_until("the hook is gone", || {
        try_git(author.dir(), &["push", "--quiet", text(origin), "main"]).status.success()
    });
    assert!(!origin.join("hooks/reference-transaction").exists());
}

#[test]
fn objects_are_found_by_id_and_lfs_files_are_replicated() {
    let cluster = Cluster::start(2);
    let (origin, _) = begin(&cluster, 10);
    wait_for_all(&cluster, &origin);
    let replica = &cluster.nodes[1];
    let blob =
        git(&origin, &["rev-list", "--objects", "--no-object-names", "--filter=object:type=blob", "main"]);
    let blob = blob.lines().last().expect("a file").to_owned();
    assert!(replica.ok(&["repo", "index", "team/project"]).contains("packed objects"));
    let found = replica.json(&["repo", "cat", &blob]);
    assert_eq!((found["kind"].as_str(), found["repository"].as_str()), (Some("blob"), Some("team/project")));
    assert!(found["offset_bytes"].as_u64().is_some_and(|offset| offset > 0), "{found}");
    assert_eq!(replica.ok(&["repo", "cat", &blob]).trim_end(), git(&origin, &["cat-file", "-p", &blob]));
    let absent = replica.run(&["repo", "cat", &"0123456789".repeat(4)]);
    assert_eq!(absent.status.code(), Some(3), "{absent:?}");

    if !has_program("git-lfs") {
        return skip("git-lfs is missing (the Debian package of that name)");
    }
    // As a user does: `git lfs` puts the content beside the repository that it pushes to.
    let work = cluster.path("clone");
    git(cluster.scratch.path(), &["clone", "--quiet", &format!("file://{}", origin.display()), text(&work)]);
    git(&work, &["lfs", "install", "--local"]);
    git(&work, &["lfs", "track", "*.bin"]);
    let content: Vec<u8> =
        (0..3_000_000_u32).map(|number| (number.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    std::fs::write(work.join("large.bin"), &content).expect("written");
    git(&work, &["add", "."]);
    git(&work, &["commit", "--quiet", "-m", "a large file"]);
    git(&work, &["push", "--quiet", "origin", "HEAD:refs/heads/large"]);
    wait_until("the replica has it", || refs(&copy(replica)) == refs(&origin));
    let from_replica = cluster.path("from-replica");
    let url = format!("file://{}", copy(replica).display());
    git(cluster.scratch.path(), &["clone", "--quiet", "--no-checkout", &url, text(&from_replica)]);
    git(&from_replica, &["lfs", "install", "--local"]);
    git(&from_replica, &["checkout", "--quiet", "large"]);
    assert!(std::fs::read(from_replica.join("large.bin")).expect("checked out") == content);
    // A node that joins later gets the LFS file with its first copy.
    let mut cluster = cluster;
    let late = copy(cluster.join(&Settings::default()));
    wait_until("a third node has all", || late.is_dir() && refs(&late) == refs(&origin));
    let large = |repository: &Path| {
        let listed = std::process::Command::new("find")
            .arg(repository.join("lfs/objects"))
            .args(["-type", "f", "-printf", "%f %s\n"])
            .output();
        String::from_utf8_lossy(&listed.expect("find").stdout).into_owned()
    };
    assert_eq!(large(&late), large(&origin));
    assert!(large(&late).contains(" 3000000"), "{}", large(&late));
}

#[test]
fn without_velo_control_nothing_is_pushed_and_nothing_is_lost() {
    let mut cluster = Cluster::start(2);
    let (origin, mut author) = begin(&cluster, 10);
    // An existing hook can still reject a push.
    let before = origin.join("hooks/reference-transaction.before-velo");
    std::fs::write(&before, "#!/bin/sh\nif [ \"$1\" = prepared ] && grep -q refs/heads/secret; then echo not this one >&2; exit 1; fi\n")
        .expect("written");
    std::fs::set_permissions(&before, std::os::unix::fs::PermissionsExt::from_mode(0o755)).expect("ours");
    author.write("secret", 1);
    let refused = try_git(author.dir(), &["push", text(&origin), "secret"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("not this one"), "{refused:?}");

    let before = git(&origin, &["rev-parse", "main"]);
    author.write("main", 1);
    cluster.nodes[0].stop();
    let refused = try_git(author.dir(), &["push", "--quiet", text(&origin), "main"]);
    assert!(!refused.status.success() && git(&origin, &["rev-parse", "main"]) == before, "{refused:?}");
    cluster.nodes[0].up(&[]);
    git(author.dir(), &["push", "--quiet", text(&origin), "main"]);
    wait_for_all(&cluster, &origin);
    assert_eq!(git(author.dir(), &["rev-parse", "main"]), git(&origin, &["rev-parse", "main"]));

    // `repo verify` finds a change that bypassed the hook.
    author.write("main", 1);
    git(author.dir(), &["push", "--quiet", text(&origin), "main:refs/heads/next"]);
    git(&origin, &["-c", "core.hooksPath=/dev/null", "update-ref", "refs/heads/quiet", "refs/heads/next"]);
    cluster.nodes[0].ok(&["repo", "verify", "team/project"]);
    wait_for_all(&cluster, &origin);
}

#[test]
fn pushes_to_a_replica_are_forwarded_and_velo_urls_lead_to_it() {
    let extra = "[repositories]\nforward_pushes = true\nlisten = \"127.0.0.1:0\"\n".to_owned();
    let cluster = Cluster::start_with(2, &Settings { extra, ..Settings::default() });
    let (origin, _) = begin(&cluster, 10);
    wait_for_all(&cluster, &origin);
    // As `git-remote-velo` on the PATH, for the second node.
    let helper = cluster.path("bin/git-remote-velo");
    let replica = &cluster.nodes[1];
    std::fs::create_dir(cluster.path("bin")).expect("a directory");
    let velo = velo_executable();
    let data = replica.dir.join("data");
    let script = format!("#!/bin/sh\nexec {velo:?} --data-dir {data:?} repo remote-helper \"$@\"\n");
    std::fs::write(&helper, script).expect("written");
    std::fs::set_permissions(&helper, std::os::unix::fs::PermissionsExt::from_mode(0o755)).expect("ours");
    let path = format!("{}:{}", cluster.path("bin").display(), std::env::var("PATH").expect("a PATH"));
    let run = |dir: &Path, arguments: &[&str]| {
        git_command(dir).env("PATH", &path).args(arguments).output().expect("git is installed")
    };

    let cloned = run(cluster.scratch.path(), &["clone", "--quiet", "velo://team/project", "clone"]);
    assert!(cloned.status.success(), "{}", String::from_utf8_lossy(&cloned.stderr));
    let clone = cluster.path("clone");
    for branch in ["main", "new"] {
        git(&clone, &["commit", "--quiet", "--allow-empty", "-m", branch]);
        let pushed = run(&clone, &["push", "--quiet", "origin", &format!("HEAD:{branch}")]);
        assert!(pushed.status.success(), "{}", String::from_utf8_lossy(&pushed.stderr));
        // The primary has it when the push returns.
        assert_eq!(git(&origin, &["rev-parse", branch]), git(&clone, &["rev-parse", "HEAD"]));
    }
    wait_for_all(&cluster, &origin);
    // A push that is not a fast-forward is rejected.
    git(&clone, &["commit", "--quiet", "--amend", "--allow-empty", "-m", "other"]);
    assert!(!run(&clone, &["push", "--quiet", "origin", "HEAD:new"]).status.success());
    // Over HTTP, from the replica.
    let ready = std::fs::read_to_string(data.join("run/control.json")).expect("velo-control runs");
    let ready: serde_json::Value = serde_json::from_str(&ready).expect("JSON");
    let url = format!("http://{}/team/project.git", ready["git"].as_str().expect("it listens"));
    git(cluster.scratch.path(), &["clone", "--quiet", "--mirror", &url, "over-http.git"]);
    assert_same_repository(&origin, &cluster.path("over-http.git"));
    assert!(!try_git(&clone, &["push", "--quiet", &url, "HEAD:refs/heads/more"]).status.success());
    let missing = run(cluster.scratch.path(), &["clone", "velo://nothing", "nothing"]);
    assert!(String::from_utf8_lossy(&missing.stderr).contains("no repository `nothing`"), "{missing:?}");
    wait_for_all(&cluster, &origin);
}
