//! The work that follows a restore, or the return from an archive.

use std::collections::BTreeSet;
use std::process::Output;

use velo_tests::disk::{self, Disk};
use velo_tests::skip;

use super::*;

/// Restores everything, and releases the versions of the lost cluster.
fn take_over(node: &Node) {
    let old = node.json(&["backup", "restore"])["cluster"].as_str().expect("an id").to_owned();
    node.ok(&["backup", "forget", &old, "--yes"]);
    prune(node);
}

/// Returns a cluster that has lost a push to `code`, and has saved another. Also returns the tips of the cluster's branches,
/// and the lost ones.
fn lose_a_push(site: &Site) -> (Cluster, [BTreeSet<String>; 2]) {
    let mut cluster = site.cluster(1);
    let node = &mut cluster.nodes[0];
    let mut author = Author::new(&site.path("author.git"), 1);
    let primary = node.dir.join("code.git");
    author.write("main", 3);
    let work = author.dir().to_owned();
    let tip = |branch: &str| git(&work, &["rev-parse", branch]).trim().to_owned();
    let push = |node: &Node, branches: &[&str]| {
        git(&work, &[&["push", "--quiet", text(&primary)], branches].concat());
        node.ok(&["backup", "wait"]);
    };
    git(&work, &["clone", "--quiet", "--bare", "--no-hardlinks", ".", text(&primary)]);
    node.ok(&["backup", "add", "*"]);
    node.ok(&["repo", "add", text(&primary), "--name", "code"]);
    node.ok(&["backup", "wait"]);
    site.archive(node);
    let base = tip("main");
    author.write("main", 2);
    author.write("topic", 2);
    author.write("again", 2);
    push(node, &["main", "topic", "again"]);
    let lost = BTreeSet::from([tip("main"), tip("topic")]);

    site.go_back(node);
    git(&work, &["update-ref", "refs/heads/main", &base]);
    author.write("main", 1);
    author.write("again", 1);
    push(node, &["main", "again"]);
    wait_until("both histories are saved", || status(node, "repositories/code")["diverged"][0].is_object());
    (cluster, [BTreeSet::from([tip("main"), tip("again")]), lost])
}

#[test]
fn a_wait_on_any_node_includes_the_push_before_it() {
    let site = Site::new();
    let cluster = site.cluster(2);
    let mut author = Author::new(&site.path("author.git"), 1);
    let primary = site.path("code.git");
    author.write("main", 1);
    git(author.dir(), &["clone", "--quiet", "--bare", "--no-hardlinks", ".", text(&primary)]);
    cluster.nodes[0].ok(&["backup", "add", "*"]);
    cluster.nodes[0].ok(&["repo", "add", text(&primary), "--name", "code"]);
    wait_until("both know the repository", || {
        cluster.nodes[1].run(&["repo", "status", "code"]).status.success()
    });
    let wait =
        |node: &Node| node.json(&["backup", "wait", "repositories/code"])["saved"][0]["version"].as_u64();
    let mut before = wait(&cluster.nodes[0]);
    for node in cluster.nodes.iter().cycle().take(6) {
        author.write("main", 20);
        git(author.dir(), &["push", "--quiet", text(&primary), "main"]);
        let saved = wait(node);
        assert!(saved > before, "{saved:?} after {before:?}");
        before = saved;
    }
}

#[test]
fn a_restored_repository_has_the_pushes_that_the_old_cluster_had_lost() {
    let site = Site::new();
    let (cluster, [own, lost]) = lose_a_push(&site);
    drop(cluster);

    let new = site.cluster(1);
    let node = &new.nodes[0];
    take_over(node);
    let url = format!("http://velo:{}@{}/code.git", node.token(), node.git().expect("an endpoint"));
    git(site.0.path(), &["clone", "--quiet", "--mirror", &url, "clone.git"]);
    let tips = |prefix: &str| {
        let tips = git(&site.path("clone.git"), &["for-each-ref", "--format=%(objectname)", prefix]);
        BTreeSet::from_iter(tips.lines().map(str::to_owned))
    };
    assert_eq!(tips("refs/heads/"), own);
    assert_eq!(tips("refs/velo/conflict/"), lost);
    assert!(node.ok(&["repo", "status", "code"]).contains("refs/velo/conflict/restored/heads/topic"));
}

#[test]
fn damage_to_lost_pushes_and_their_release_are_reported() {
    let site = Site::new();
    let (cluster, _) = lose_a_push(&site);
    let old = &cluster.nodes[0];
    let head = status(old, "repositories/code")["diverged"][0]["id"].as_str().expect("an id").to_owned();
    let digits = &head[head.len() - 40..];
    let objects = site.files().into_iter().filter(|path| text(path).ends_with(digits));
    assert!(objects.map(|path| fs::remove_file(path).expect("an object")).count() > 0);

    assert_eq!(old.run(&["backup", "verify"]).status.code(), Some(5));
    assert_eq!(status(old, "repositories/code")["state"], "damaged");
    let records =
        site.files().into_iter().filter(|path| text(path).contains(digits) && text(path).ends_with(".json"));
    assert!(records.map(|path| fs::remove_file(path).expect("a record")).count() > 0);

    let new = site.cluster(1);
    let node = &new.nodes[0];
    for arguments in [&["backup", "restore", "--dry-run"][..], &["backup", "restore"]] {
        let output = node.run(arguments);
        assert!(
            !output.status.success() && format!("{output:?}").contains("of the lost pushes"),
            "{output:?}"
        );
    }
    node.ok(&["repo", "status", "code"]);

    let warns = |node: &Node, arguments: &[&str]| {
        String::from_utf8_lossy(&node.run(arguments).stderr).contains("that only the backup has")
    };
    fs::rename(site.path("origin"), site.path("away")).expect("a folder");
    let output = old.run(&["repo", "purge", "code"]);
    assert!(String::from_utf8_lossy(&output.stderr).contains("the backup cannot be read"), "{output:?}");
    fs::rename(site.path("away"), site.path("origin")).expect("a folder");
    assert!(warns(old, &["repo", "purge", "code"]) && warns(old, &["repo", "rm", "code"]));
    assert!(!warns(node, &["repo", "rm", "code"]));
}

#[test]
fn a_prune_spares_the_files_that_a_name_without_a_backup_shares() {
    let site = Site::new();
    let cluster = site.cluster(1);
    let node = &cluster.nodes[0];
    node.ok(&["backup", "add", "saved", "--ack"]);
    site.put(node, "saved", 1);
    site.put(node, "other", 2);
    node.ok(&["ref", "rm", "saved"]);
    prune(node);
    assert!(site.object(1, "own").is_none() && site.object(1, "shared").is_some());
    node.ok(&["ref", "rm", "other"]);
    prune(node);
    assert!(site.object(1, "shared").is_none());
}

#[test]
fn a_prune_goes_by_the_earlier_versions_of_a_name_whose_node_is_down() {
    let site = Site::new();
    let mut cluster = site.cluster(3);
    cluster.nodes[0].ok(&["backup", "add", "saved/", "--ack"]);
    site.put(&cluster.nodes[0], "saved/base", 1);
    site.put(&cluster.nodes[0], "saved/other", 2);
    cluster.nodes[0].ok(&["ref", "set", "derived", "saved/base"]);
    cluster.wait_for_names("");
    site.put(&cluster.nodes[2], "derived", 3);
    cluster.wait_for_names("");
    cluster.nodes[2].stop();
    ["saved/base", "saved/other"].iter().for_each(|name| _ = cluster.nodes[0].ok(&["ref", "rm", name]));
    wait_until("the prune has a quorum", || {
        cluster.nodes[0].run(&["backup", "prune", "--older-than", "0s"]).status.success()
    });
    assert!(site.object(1, "own").is_some() && site.object(2, "own").is_none());
}

#[test]
fn a_rollback_saves_the_versions_again_that_only_the_backup_lists() {
    let site = Site::new();
    let lost = site.cluster(1);
    lost.nodes[0].ok(&["backup", "add", "long", "--ack"]);
    for version in 1..=12 {
        random_file(&site.image(version), version, 1000);
        lost.nodes[0].ok(&["put", text(&site.image(version)), "--name", "long"]);
    }
    drop(lost);

    let new = site.cluster(1);
    let node = &new.nodes[0];
    take_over(node);
    node.ok(&["ref", "rm", "long"]);
    wait_until("all are released", || saved_versions(node, "long").is_empty());
    node.ok(&["ref", "rollback", "long"]);
    wait_until("all are saved again", || saved_versions(node, "long").len() == 13);
    prune(node);
    assert_gets(node, "long@1", &site.image(1));
}

fn copied_versions(node: &Node, name: &str) -> BTreeSet<u64> {
    let usage = node.json(&["du", name]);
    let items = usage["items"].as_array().into_iter().flatten().filter(|item| item["reason"] == "policy");
    items.filter_map(|item| item["version"].as_u64()).collect()
}

/// Saves the versions of `long` from a cluster that is then lost. Its rule keeps all but the first.
fn save_long_name(site: &Site, versions: u64) {
    let lost = site.cluster(1);
    lost.nodes[0].ok(&["backup", "add", "long", "--ack"]);
    lost.nodes[0].ok(&["ref", "keep", "long", "--versions", &(versions - 1).to_string()]);
    for version in 1..=versions {
        random_file(&site.image(version), version, 1000);
        lost.nodes[0].ok(&["put", text(&site.image(version)), "--name", "long"]);
    }
}

#[test]
fn a_policy_copies_the_kept_versions_that_only_the_backup_lists() {
    let site = Site::new();
    save_long_name(&site, 13);
    let mut new = site.cluster(2);
    new.nodes[0].ok(&["backup", "restore"]);
    let fifth = velo_object::BlobId::of(&fs::read(site.image(5)).expect("a file")).to_hex();
    assert_gets(&new.nodes[0], &fifth[..12], &site.image(5));
    new.nodes[0].ok(&["replicate", "long", "--follow", "--copies", "2"]);
    for node in &new.nodes {
        wait_until("the node has all kept versions", || {
            copied_versions(node, "long") == BTreeSet::from_iter(2..=13)
        });
    }
    new.nodes[0].stop();
    fs::remove_dir_all(site.path("origin")).expect("a directory");
    assert_gets(&new.nodes[1], "long@2", &site.image(2));
}

#[test]
fn versions_that_the_origin_has_lost_do_not_block_the_copies_of_older_ones() {
    let site = Site::new();
    save_long_name(&site, 24);
    let new = site.cluster(2);
    new.nodes[0].ok(&["backup", "restore"]);
    for version in 4..=14 {
        fs::remove_file(site.object_of(&site.image(version)).expect("an object")).expect("a file");
    }
    new.nodes[0].ok(&["replicate", "long", "--follow", "--copies", "2"]);
    let intact = BTreeSet::from_iter((2..=3).chain(15..=24));
    for node in &new.nodes {
        wait_until("the node has all intact versions", || copied_versions(node, "long") == intact);
    }
}

#[test]
fn the_origin_tells_the_kind_of_an_id_that_no_node_has() {
    let site = Site::new();
    let lost = site.cluster(1);
    let id = lost.nodes[0].json(&["put", text(&site.model(1)), "--origin"])["id"].clone();
    let digits = &id.as_str().expect("an id")["tree:".len()..];
    drop(lost);

    let new = site.cluster(1);
    let node = &new.nodes[0];
    node.ok(&["put", text(&site.model(2)), "--origin"]);
    fs::rename(site.path("origin"), site.path("away")).expect("a directory");
    fs::create_dir(site.path("origin")).expect("a mount point");
    let refused = node.run(&["purge", digits, "--yes"]);
    assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("`tree:`"));
    fs::rename(site.path("away"), site.path("origin")).expect("a directory");

    assert_eq!(node.json(&["purge", digits, "--dry-run"])["ids"][0], id);
    assert_gets(node, digits, &site.model(1));
}

/// Runs a command with the digits of a directory that appears in the origin only while the command waits.
fn run_with_late_directory(site: &Site, node: &Node, command: &[&str]) -> (String, Output) {
    let lost = site.cluster(1);
    let id = lost.nodes[0].json(&["put", text(&site.model(1)), "--origin"])["id"].clone();
    let id = id.as_str().expect("an id");
    drop(lost);
    fs::rename(site.path("origin/velo-1"), site.path("away")).expect("a directory");
    let arguments = [&command[..1], &[&id["tree:".len()..]], &command[1..]].concat();
    std::thread::scope(|scope| {
        let running = scope.spawn(|| node.run(&arguments));
        wait_until("the command waits", || node.json(&["status"])["jobs"][0].is_object());
        fs::rename(site.path("away"), site.path("origin/velo-1")).expect("a directory");
        (id.to_owned(), running.join().expect("no panic"))
    })
}

#[test]
fn a_get_fails_if_an_id_without_a_kind_turns_out_to_be_a_directory() {
    let site = Site::new();
    let new = site.cluster(1);
    let copy = site.path("copy");
    let (id, got) = run_with_late_directory(&site, &new.nodes[0], &["get", text(&copy), "--wait", "2m"]);
    let messages = String::from_utf8_lossy(&got.stderr);
    assert!(!got.status.success() && messages.contains(&id), "{messages}");
}

#[test]
fn a_pin_takes_the_files_if_an_id_without_a_kind_turns_out_to_be_a_directory() {
    let site = Site::new();
    let new = site.cluster(1);
    let node = &new.nodes[0];
    let (id, pinned) = run_with_late_directory(&site, node, &["pin", "--json"]);
    assert_eq!(serde_json::from_slice::<Value>(&pinned.stdout).expect("JSON")["id"], id);
    fs::remove_dir_all(site.path("origin")).expect("a directory");
    node.ok(&["prune", "--all"]);
    assert_gets(node, &id, &site.model(1));
}

fn remount(disk: &Disk, mode: &str) -> std::io::Result<()> {
    disk::run(Command::new("mount").args(["-o", &format!("remount,{mode}")]).arg(disk.dir()))
}

#[test]
fn a_rule_that_cannot_be_saved_shows_and_is_saved_later() {
    let site = Site::new();
    let Ok(disk) = Disk::ext4(&site.path("origin"), 64 << 20) else {
        return skip("a file system needs root and loop devices");
    };
    let cluster = site.cluster(1);
    let node = &cluster.nodes[0];
    node.ok(&["backup", "add", "model", "--ack"]);
    site.put(node, "model", 1);
    assert!(node.json(&["backup", "status"])["settings_error"].is_null());
    wait_until("the folder is read-only", || remount(&disk, "ro").is_ok());
    node.ok(&["ref", "keep", "another-name", "--versions", "50"]);
    wait_until("the first attempt fails", || node.log().contains("cannot back up the rules"));
    let messages = String::from_utf8(node.run(&["backup", "status"]).stderr).expect("text");
    assert!(messages.contains("earlier rules") && messages.contains("read-only"), "{messages}");

    remount(&disk, "rw").expect("a mount");
    let has_rule = |path: &PathBuf| fs::read_to_string(path).is_ok_and(|text| text.contains("another-name"));
    wait_until("the rule is saved without a command", || site.files().iter().any(has_rule));
}

#[test]
fn a_folder_that_is_mounted_read_only_can_be_restored() {
    let site = Site::new();
    let Ok(disk) = Disk::ext4(&site.path("origin"), 64 << 20) else {
        return skip("a file system needs root and loop devices");
    };
    let lost = site.cluster(1);
    lost.nodes[0].ok(&["backup", "add", "model", "--ack"]);
    site.put(&lost.nodes[0], "model", 1);
    drop(lost);
    wait_until("the folder is read-only", || remount(&disk, "ro").is_ok());

    let new = site.cluster(1);
    let restored = new.nodes[0].run(&["backup", "restore"]);
    let messages = String::from_utf8_lossy(&restored.stderr);
    assert!(restored.status.success() && messages.contains("may not write"), "{messages}");
    assert_gets(&new.nodes[0], "model", &site.model(1));
}

/// Restores a name with this many kept versions into a node of 10 MiB, whose policy follows it.
fn restore_into_small_node(site: &Site, versions: u64, size_bytes: u64) -> Cluster {
    let lost = site.cluster(1);
    lost.nodes[0].ok(&["backup", "add", "long", "--ack"]);
    lost.nodes[0].ok(&["ref", "keep", "long", "--versions", "99"]);
    for version in 1..=versions {
        random_file(&site.image(version), version, size_bytes);
        lost.nodes[0].ok(&["put", text(&site.image(version)), "--name", "long"]);
    }
    drop(lost);

    let origin = site.path("origin");
    let extra = format!("[store]\ncapacity = '10MiB'\n[origin]\nurl = 'file://{}'\n", origin.display());
    let new = Cluster::start_with(1, &Settings { extra, ..Settings::default() });
    new.nodes[0].ok(&["backup", "restore"]);
    new.nodes[0].ok(&["replicate", "long", "--follow", "--copies", "1"]);
    new
}

#[test]
fn restored_versions_leave_space_for_the_next_one() {
    let site = Site::new();
    let new = restore_into_small_node(&site, 2, 4 << 20);
    let node = &new.nodes[0];
    wait_until("the earlier version is refused", || node.log().contains("no spare space"));
    random_file(&site.image(3), 3, 4 << 20);
    node.ok(&["put", text(&site.image(3)), "--name", "long"]);
}

#[test]
fn the_last_copies_of_old_versions_in_the_backup_give_way() {
    let site = Site::new();
    let new = restore_into_small_node(&site, 24, 300_000);
    let node = &new.nodes[0];
    wait_until("the node has all versions", || copied_versions(node, "long").len() == 24);
    random_file(&site.image(0), 0, 5 << 20);
    node.ok(&["put", text(&site.image(0)), "--name", "other"]);
    assert!(copied_versions(node, "long").is_superset(&(15..=24).collect()));
    assert_gets(node, "long@1", &site.image(1));
}

#[test]
fn the_rule_of_an_archive_releases_nothing_that_a_later_rule_keeps() {
    let site = Site::new();
    let mut cluster = site.cluster(1);
    let node = &mut cluster.nodes[0];
    node.ok(&["backup", "add", "m", "--ack"]);
    node.ok(&["ref", "keep", "m", "--versions", "1"]);
    site.put(node, "m", 1);
    site.archive(node);
    node.ok(&["ref", "keep", "m", "--versions", "30"]);
    site.put(node, "m", 2);
    site.go_back(node);

    (3..=4).for_each(|seed| site.put(node, "m", seed));
    prune(node);
    assert!((1..=4).all(|seed| site.object(seed, "own").is_some()));
    let warns = || String::from_utf8_lossy(&node.run(&["status"]).stdout).contains("the rule for `m`");
    assert!(warns());
    node.ok(&["ref", "keep", "m", "--versions", "1"]);
    prune(node);
    assert!(site.object(3, "own").is_none() && !warns());
}

#[test]
fn a_rule_comes_back_with_its_exceptions() {
    let site = Site::new();
    let lost = site.cluster(1);
    lost.nodes[0].ok(&["ref", "keep", "m/", "--versions", "1"]);
    lost.nodes[0].ok(&["ref", "keep", "m/gold/", "--versions", "50"]);
    lost.nodes[0].ok(&["backup", "add", "m/", "--ack"]);
    site.put(&lost.nodes[0], "m/urgent", 1);
    (2..=3).for_each(|seed| site.put(&lost.nodes[0], "m/gold/x", seed));
    drop(lost);

    let new = site.cluster(1);
    let node = &new.nodes[0];
    node.ok(&["backup", "restore", "m/urgent"]);
    (4..=5).for_each(|seed| site.put(node, "m/gold/new", seed));
    take_over(node);
    assert_eq!([saved_versions(node, "m/gold/x"), saved_versions(node, "m/gold/new")], [[2, 1], [2, 1]]);
}

#[test]
fn a_missing_record_hides_no_version() {
    let site = Site::new();
    let lost = site.cluster(1);
    lost.nodes[0].ok(&["backup", "add", "*", "--ack"]);
    (1..=2).for_each(|seed| site.put(&lost.nodes[0], "m", seed));
    site.put_images(&lost.nodes[0]);
    drop(lost);
    let is_newest = |path: &&PathBuf| ["/m/@2-", "/vm/@3-"].iter().any(|key| text(path).contains(key));
    for record in site.files().iter().filter(is_newest).filter(|path| text(path).ends_with(".json")) {
        fs::remove_file(record).expect("a file");
    }

    let new = site.cluster(1);
    let node = &new.nodes[0];
    node.ok(&["backup", "restore", "m"]);
    assert_gets(node, "m", &site.model(2));
    assert!(!node.run(&["backup", "restore", "vm"]).status.success(), "only the record had the chain");
}
