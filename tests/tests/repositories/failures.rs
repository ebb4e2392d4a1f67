//! Repositories under kills and partitions. No ref lacks its objects, no acknowledged push is lost, and a
//! split brain keeps both histories.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use velo_tests::namespaces::Hub;
use velo_tests::repository::{Author, assert_same_repository, git, git_command, refs, try_git};
use velo_tests::{Cluster, Node, Settings, full, skip, text, wait_until};

fn copy(node: &Node) -> PathBuf {
    node.dir.join("data/repositories/project.git")
}

fn kill(process: i32) {
    let _ = Pid::from_raw(process).map(|pid| kill_process(pid, Signal::KILL));
}

/// Returns the process id in a daemon's run file.
fn daemon(node: &Node, file: &str) -> Option<i32> {
    let ready = std::fs::read(node.dir.join("data/run").join(file)).ok()?;
    let ready: serde_json::Value = serde_json::from_slice(&ready).ok()?;
    i32::try_from(ready["pid"].as_i64()?).ok()
}

/// Returns the id of a git process whose working directory is `repository`.
fn git_at_work(repository: &Path) -> Option<i32> {
    let processes = std::fs::read_dir("/proc").ok()?.flatten();
    processes.filter_map(|process| process.file_name().to_str()?.parse::<i32>().ok()).find(|pid| {
        let dir = std::fs::read_link(format!("/proc/{pid}/cwd"));
        let name = std::fs::read_to_string(format!("/proc/{pid}/comm"));
        dir.is_ok_and(|dir| dir == repository) && name.is_ok_and(|name| name.starts_with("git"))
    })
}

#[test]
fn whatever_is_killed_no_push_is_lost_and_no_ref_lacks_its_objects() {
    // Nodes whose addresses change while others are down would not find each other again.
    let hub = match Hub::new(3) {
        Ok(hub) => hub,
        Err(error) => {
            return skip(&format!("killed pushes: network namespaces cannot be made here: {error}"));
        }
    };
    let cluster = Cluster::within(&hub.ends, &Settings::default());
    let origin = cluster.path("origin.git");
    let mut author = Author::new(&cluster.path("work.git"), 2);
    author.write("main", 20);
    git(author.dir(), &["clone", "--quiet", "--mirror", text(author.dir()), text(&origin)]);
    cluster.nodes[0].ok(&["repo", "add", text(&origin), "--name", "project"]);
    let replicas: Vec<PathBuf> = cluster.nodes[1..].iter().map(copy).collect();
    wait_until("the replicas are there", || replicas.iter().all(|replica| replica.is_dir()));

    let seed: u64 =
        std::env::var("VELO_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or_else(rand::random);
    println!("VELO_SEED={seed}");
    let mut random = SmallRng::seed_from_u64(seed);
    let mut acknowledged = Vec::new();
    for round in 0..if full() { 200 } else { 20 } {
        // A push needs the process that the last round killed.
        wait_until("velo-control is back", || cluster.nodes[0].run(&["repo", "ls"]).status.success());
        author.write("main", random.random_range(1..4));
        // Each round has its own branch, because a killed git can leave a ref locked.
        let branch = format!("round{round}");
        let mut push = git_command(author.dir());
        let refspec = format!("main:refs/heads/{branch}");
        push.args(["push", "--quiet", text(&origin), &refspec]).process_group(0);
        // The hook connects to velo-control, so git must run in the node's namespace.
        let mut push = hub.ends[0].run(|| push.spawn()).expect("git");
        std::thread::sleep(Duration::from_millis(random.random_range(0..150)));
        let victim = random.random_range(0..6);
        let at = random.random_range(0..3);
        match victim {
            0 => _ = Pid::from_raw(push.id() as i32).map(|group| kill_process_group(group, Signal::KILL)),
            1 | 2 => _ = daemon(&cluster.nodes[at], "control.json").map(kill),
            3 | 4 => _ = daemon(&cluster.nodes[at], "velod.json").map(kill),
            _ => _ = git_at_work(&if at == 0 { origin.clone() } else { copy(&cluster.nodes[at]) }).map(kill),
        }
        if push.wait().expect("ours").success() {
            acknowledged.push((branch, git(author.dir(), &["rev-parse", "main"])));
        }
        for replica in &replicas {
            git(replica, &["fsck", "--connectivity-only", "--no-dangling"]);
        }
    }
    println!("{} pushes were acknowledged", acknowledged.len());
    assert!(!acknowledged.is_empty());
    let verified = || cluster.nodes[0].run(&["repo", "verify", "project"]).status.success();
    wait_until("the primary is well again", verified);
    for (branch, commit) in &acknowledged {
        assert_eq!(&git(&origin, &["rev-parse", branch]), commit, "{branch} was acknowledged");
    }
    for (replica, node) in replicas.iter().zip(&cluster.nodes[1..]) {
        // After many crashes, `velo up` backs off for half a minute.
        wait_until("the replica's node is up again", || node.run(&["repo", "ls"]).status.success());
        let started_at = Instant::now();
        while refs(replica) != refs(&origin) {
            assert!(
                started_at.elapsed() < Duration::from_secs(60),
                "a replica is behind: {}",
                node.log_tail()
            );
            std::thread::sleep(Duration::from_millis(50));
        }
        assert_same_repository(&origin, replica);
    }
}

#[test]
fn a_push_is_one_update_and_no_git_setting_bypasses_the_hook() {
    let mut cluster = Cluster::start(2);
    let origin = cluster.path("origin.git");
    let mut author = Author::new(&cluster.path("work.git"), 4);
    author.write("main", 5);
    git(author.dir(), &["clone", "--quiet", "--mirror", text(author.dir()), text(&origin)]);
    cluster.nodes[0].ok(&["repo", "add", text(&origin), "--name", "project", "--ack", "zone"]);
    let replica = copy(&cluster.nodes[1]);
    wait_until("the replica is there", || replica.is_dir());
    let updates = |cluster: &Cluster| {
        let status = cluster.nodes[0].json(&["repo", "status", "project"]);
        status["repository"]["copies"][0]["sequence"].as_u64().expect("a number")
    };

    let before = updates(&cluster);
    let main = git(author.dir(), &["rev-parse", "main"]);
    let tags = (0..300).map(|tag| format!("create refs/tags/t{tag} {main}\n"));
    let list = cluster.path("tags");
    std::fs::write(&list, tags.collect::<String>()).expect("written");
    let mut command = git_command(author.dir());
    command.args(["update-ref", "--stdin"]).stdin(std::fs::File::open(&list).expect("written"));
    assert!(command.status().expect("git is installed").success());
    git(author.dir(), &["push", "--quiet", text(&origin), "--tags"]);
    assert_eq!(updates(&cluster), before + 1, "all refs are one update");
    assert_eq!(refs(&replica), refs(&origin), "another node has it when the push returns");

    // The pusher's global configuration sets another hooks directory.
    let settings = cluster.path("gitconfig");
    std::fs::write(&settings, format!("[core]\n\thooksPath = {}\n", cluster.path("none").display()))
        .expect("written");
    author.write("main", 1);
    let push = |to: &Path| {
        let mut command = git_command(author.dir());
        command.env("GIT_CONFIG_GLOBAL", &settings).args(["push", text(to), "main"]);
        let pushed = command.output().expect("git is installed");
        (pushed.status.success(), String::from_utf8_lossy(&pushed.stderr).into_owned())
    };
    let (done, message) = push(&replica);
    assert!(!done && message.contains(&cluster.nodes[0].id()[..12]), "{message}");
    cluster.nodes[1].stop();
    let (done, message) = push(&origin);
    assert!(!done && message.contains("velo repo ack"), "no other node has it: {message}");

    // Removing one of a repository's two names keeps the hooks.
    cluster.nodes[0].ok(&["repo", "add", text(&origin), "--name", "second"]);
    cluster.nodes[0].ok(&["repo", "remove", "second"]);

    cluster.nodes[0].stop();
    assert!(!push(&origin).0);
}

#[test]
fn git_maintenance_works_without_the_node() {
    let mut cluster = Cluster::start(1);
    let origin = cluster.path("origin.git");
    let mut author = Author::new(&cluster.path("work.git"), 5);
    author.write("main", 5);
    git(author.dir(), &["clone", "--quiet", "--mirror", text(author.dir()), text(&origin)]);
    cluster.nodes[0].ok(&["repo", "add", text(&origin), "--name", "project"]);
    cluster.nodes[0].stop();
    git(&origin, &["gc", "--quiet"]);
    git(&origin, &["pack-refs", "--all"]);
    git(&origin, &["worktree", "add", "--quiet", "--detach", text(&cluster.path("tree")), "main"]);
    assert!(!try_git(&origin, &["branch", "new", "main"]).status.success(), "a new ref is reported");
}

#[test]
fn a_split_brain_keeps_both_histories() {
    let description = "a primary that is cut off";
    let hub = match Hub::new(3) {
        Ok(hub) => hub,
        Err(error) => {
            return skip(&format!("{description}: network namespaces cannot be made here: {error}"));
        }
    };
    let cluster = Cluster::within(&hub.ends, &Settings::default());
    let origin = cluster.path("origin.git");
    let mut author = Author::new(&cluster.path("work.git"), 3);
    author.write("main", 10);
    git(author.dir(), &["clone", "--quiet", "--mirror", text(author.dir()), text(&origin)]);
    cluster.nodes[0].ok(&["repo", "add", text(&origin), "--name", "project"]);
    let second = copy(&cluster.nodes[1]);
    let third = copy(&cluster.nodes[2]);
    wait_until("the replicas are there", || {
        [&second, &third].iter().all(|copy| copy.is_dir() && refs(copy) == refs(&origin))
    });
    // The hook connects to velo-control, so git must run in the node's namespace.
    let work = author.dir().to_owned();
    let push = |at: usize, to: &Path, refspec: &str| {
        let words = [
            "netns",
            "exec",
            hub.ends[at].name(),
            "git",
            "-C",
            text(&work),
            "push",
            "--quiet",
            text(to),
            refspec,
        ];
        Command::new("ip").args(words).output().expect("ip")
    };

    hub.set_disconnected(0, true).expect("cut off");
    let refused = cluster.nodes[1].run(&["repo", "promote", "project"]);
    let message = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && message.contains("--force"), "{message}");
    cluster.nodes[1].ok(&["repo", "promote", "--force", "project"]);
    git(author.dir(), &["branch", "--force", "there", "main"]);
    author.write("there", 2);
    author.write("here", 2);
    let there = git(author.dir(), &["rev-parse", "there"]);
    let here = git(author.dir(), &["rev-parse", "here"]);
    for (at, to, refspec) in
        [(0, &origin, "+here:main"), (1, &second, "there:main"), (0, &origin, "here:alone")]
    {
        let pushed = push(at, to, refspec);
        assert!(pushed.status.success(), "{}", String::from_utf8_lossy(&pushed.stderr));
    }
    wait_until("the others go on", || git(&third, &["rev-parse", "main"]) == there);

    hub.set_disconnected(0, false).expect("joined");
    let kept = format!("refs/velo/conflict/{}/heads/main-{here}", &cluster.nodes[0].id()[..12]);
    for repository in [&origin, &second, &third] {
        wait_until("both histories are everywhere", || {
            let found = try_git(repository, &["rev-parse", "--verify", "--quiet", &kept]);
            String::from_utf8_lossy(&found.stdout).trim() == here
                && git(repository, &["rev-parse", "main"]) == there
        });
    }
    wait_until("all are the same", || refs(&origin) == refs(&second) && refs(&third) == refs(&second));
    assert_same_repository(&second, &origin);
    let message = cluster.nodes[2].ok(&["repo", "status", "project"]);
    assert!(message.contains(&kept), "{message}");
    // The former primary rejects pushes and names its successor.
    let refused = push(0, &origin, "main:refs/heads/late");
    let message = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && message.contains(&cluster.nodes[1].id()[..12]), "{message}");
}

#[test]
fn a_name_that_is_added_again_is_not_cleaned_up_as_removed() {
    let cluster = Cluster::start(2);
    let mut author = Author::new(&cluster.path("work.git"), 1);
    let origin = cluster.path("origin.git");
    author.write("main", 5);
    git(author.dir(), &["clone", "--quiet", "--mirror", text(author.dir()), text(&origin)]);
    let node = &cluster.nodes[0];
    let id = node.json(&["put", text(&origin.join("HEAD"))])["id"].as_str().expect("an id").to_owned();
    let replica = cluster.nodes[1].dir.join("data/repositories/again.git");
    let mut changes = 0;
    for _ in 0..4 {
        // The command fails while the cleanup of the last removal is still running.
        wait_until("the repository is added", || {
            let mut add = node.command(&["repo", "add", text(&origin), "--name", "again"]);
            let mut add = add.stdout(std::process::Stdio::null()).spawn().expect("velo starts");
            // Each change of a name makes the node look for removed repositories.
            while add.try_wait().expect("a child").is_none() {
                changes += 1;
                cluster.nodes[1].ok(&["ref", "set", &format!("other/{changes}"), &id]);
            }
            add.wait().expect("a child").success()
        });
        author.write("main", 1);
        git(author.dir(), &["push", "--quiet", text(&origin), "main"]);
        wait_until("the push is replicated", || replica.is_dir() && refs(&replica) == refs(&origin));
        node.ok(&["repo", "remove", "again"]);
        wait_until("the replica is deleted", || !replica.exists());
    }
}
