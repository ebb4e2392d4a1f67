//! Starts a real node on a crash image and uses it. Each failure is a panic, as in the harness of the nodes.

use std::fs;

use velo_tests::content::random_file;
use velo_tests::repository::git;
use velo_tests::wait_until;

use super::host::{scratch, text};
use super::inspect::REPOSITORY;
use super::promises::{Allowed, Subject};
use super::run::Run;
use super::workload::{DAMAGED, UNLIMITED, data_dir, tested_node};

/// The node must start without help, deliver all acknowledged content, find no damage, and accept new
/// content. Its peer does not run.
pub fn restart(run: &Run, allowed: &Allowed<'_>) {
    // In a full store, the put below would evict cache that the image must have.
    let mut node = tested_node(run, UNLIMITED);
    node.up(&[]);
    let work = tempfile::tempdir_in(scratch("")).expect("a directory");
    let required = allowed.contents().filter(|id| allowed.requires(&Subject::Content((*id).to_owned())));
    for (number, id) in required.enumerate() {
        // With a copy in the store, the destination does not become the node's copy.
        node.ok(&["get", "--keep-copy", id, text(&work.path().join(number.to_string()))]);
    }
    let verified = node.run(&["verify"]);
    // The status also reports pins that lack content, such as a quarantined file. The required content was
    // read above.
    let is_sound = String::from_utf8_lossy(&verified.stdout).contains("no damage.");
    assert!(
        verified.status.success()
            || (is_sound || allowed.tolerates_damage()) && verified.status.code() == Some(DAMAGED),
        "velo verify fails: {verified:?}"
    );
    if run.tests_primary() && allowed.requires(&Subject::GitRef("refs/heads/main".to_owned())) {
        // The log can lack the last push, or have one that was not acknowledged. The node settles that after
        // its start.
        let agrees = || node.run(&["repo", "verify", "pushed"]).status.success();
        wait_until("the repository agrees with its log", agrees);
        if run.acknowledgement() == "local" {
            let repository = data_dir().join(REPOSITORY);
            git(&repository, &["push", "--quiet", ".", "main:refs/heads/after"]);
            git(&repository, &["push", "--quiet", ".", ":refs/heads/after"]);
        }
    }
    let new = work.path().join("new");
    random_file(&new, run.seed, 200_000);
    let id = node.json(&["put", text(&new)])["id"].as_str().expect("an id").to_owned();
    node.ok(&["rm", &id]);
    node.stop();
    fs::remove_dir_all(&node.dir).expect("the node's log and configuration are removed");
}
