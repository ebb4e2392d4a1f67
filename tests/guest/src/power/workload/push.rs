//! The phase of Git pushes. The tested node is the primary or a replica.

use std::path::Path;

use velo_tests::repository::{Author, git};
use velo_tests::wait_until;

use super::{Work, data_dir, flush_disk, now};
use crate::power::host::{disk, scratch, text};
use crate::power::inspect::REPOSITORY;
use crate::power::promises::Subject;

/// Adds a repository, and pushes loose objects, a pack, new refs and a deletion.
pub fn push(work: &mut Work<'_>) {
    let run = work.run;
    let mut author = Author::new(&scratch("author.git"), run.seed);
    author.write("main", 3);
    let origin = if run.tests_primary() { disk().join("origin.git") } else { scratch("origin.git") };
    git(author.dir(), &["clone", "--quiet", "--bare", "--no-local", "--template=", ".", text(&origin)]);
    flush_disk();
    let peer = work.start_with_peer();
    work.begin_phase();

    let started_at = now();
    let primary = if run.tests_primary() { &work.node } else { &peer };
    primary.ok(&["repo", "add", text(&origin), "--name", "pushed", "--ack", run.acknowledgement()]);
    let main = Subject::GitRef("refs/heads/main".to_owned());
    let first = git(&origin, &["rev-parse", "main"]);
    if run.tests_primary() {
        work.promise(main, Some(&first), started_at);
    } else {
        work.permit(main, Some(&first), started_at);
    }
    for data in [data_dir(), peer.dir.join("data")] {
        wait_until("both nodes have the repository", || data.join(REPOSITORY).is_dir());
    }

    let push = |author: &Author, options: &[&str], refs: &[(&str, &str)]| {
        push_refs(work, author.dir(), &origin, options, refs);
    };
    author.write("main", 1);
    push(&author, &[], &[("main", "refs/heads/main")]);
    author.write("side", 2);
    push(&author, &[], &[("side", "refs/heads/topic/deep/side"), ("main", "refs/tags/first")]);
    // Git keeps a push of more than 100 objects as a pack.
    author.write("main", 20);
    push(&author, &[], &[("main", "refs/heads/main")]);
    // Git changes the refs of an atomic push itself.
    author.write("side", 1);
    push(&author, &["--atomic"], &[("side", "refs/heads/topic/deep/side"), ("main", "refs/tags/second")]);
    push(&author, &[], &[("", "refs/heads/topic/deep/side")]);
    author.write("main", 1);
    push(&author, &[], &[("main", "refs/heads/main")]);
}

/// Pushes branches of the author to refs of the origin. An empty branch deletes the ref.
fn push_refs(work: &Work<'_>, author: &Path, origin: &Path, options: &[&str], refs: &[(&str, &str)]) {
    let object = |branch: &str| (!branch.is_empty()).then(|| git(author, &["rev-parse", branch]));
    let objects: Vec<_> = refs.iter().map(|(branch, _)| object(branch)).collect();
    let specs: Vec<String> = refs.iter().map(|(branch, name)| format!("{branch}:{name}")).collect();
    let specs: Vec<&str> = specs.iter().map(String::as_str).collect();
    let started_at = now();
    git(author, &[&["push", "--quiet"], options, &[text(origin)], &specs].concat());
    for ((_, name), object) in refs.iter().zip(objects) {
        work.promise(Subject::GitRef((*name).to_owned()), object.as_deref(), started_at);
    }
}
