//! The commands of docs/operation/backup.md for backups, restoring and a lost authority, each as it is written
//! there.

use std::path::Path;
use std::process::Command;

use velo_tests::content::{assert_same, many_files, random_file};
use velo_tests::{Cluster, Node, Settings, wait_until};

use crate::text;

/// Marks the blocks that are run here.
const OWN: &str = "```sh tests/tests/releases";

/// The commands in the block that begins with these words.
fn block(begins: &str) -> String {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operation/backup.md");
    let page = std::fs::read_to_string(page).expect("the page");
    let blocks = page.split(OWN).skip(1).filter_map(|rest| rest.trim_start().split("```").next());
    let found: Vec<&str> = blocks.filter(|code| code.starts_with(begins)).collect();
    assert_eq!(found.len(), 1, "docs/operation/backup.md has one block that begins with `{begins}`");
    found[0].to_owned()
}

/// Runs such a block as somebody who works on this node would, in the folder `within`.
fn run(node: &Node, within: &Path, begins: &str) {
    let velo = node.executable.clone().unwrap_or_else(velo_tests::velo_executable);
    let bin = within.join("bin");
    std::fs::create_dir_all(&bin).expect("a folder");
    let _ = std::fs::remove_file(bin.join("velo"));
    std::os::unix::fs::symlink(velo, bin.join("velo")).expect("a link");
    let path = std::env::var("PATH").unwrap_or_default();
    let mut shell = Command::new("bash");
    shell.args(["-euc", &block(begins)]).current_dir(within);
    shell.env("PATH", format!("{}:{path}", text(&bin)));
    shell.env("VELO_CONFIG", node.dir.join("velo.toml")).env("VELO_DATA_DIR", node.dir.join("data"));
    let output = shell.output().expect("bash starts");
    assert!(output.status.success(), "{begins}: {}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn backups_and_a_lost_authority() {
    let mut cluster = Cluster::start(2);
    let scratch = cluster.scratch.path().to_owned();
    std::fs::write(scratch.join("passphrase"), "correct horse").expect("written");
    let source = scratch.join("source");
    let dest = scratch.join("dest");
    many_files(&source.join("small"), 1, 20, 1000);
    random_file(&source.join("large"), 1, 3 << 20);
    let put = cluster.nodes[1].json(&["put", text(&source), "--name", "models/m:1"]);
    let id = put["id"].as_str().expect("an id").to_owned();
    run(&cluster.nodes[0], &scratch, "velo cluster export");

    // A node comes back from its backup, and hears what has changed since.
    let data = cluster.nodes[1].dir.join("data");
    cluster.nodes[1].stop();
    run(&cluster.nodes[1], &scratch, "tar --create");
    std::fs::remove_dir_all(&data).expect("lost");
    cluster.nodes[0].ok(&["ref", "set", "models/later", &id]);
    run(&cluster.nodes[1], &scratch, "mkdir -p");
    cluster.nodes[1].up(&[]);
    cluster.wait_for_members();
    cluster.nodes[1].ok(&["get", "models/m:1", text(&dest)]);
    assert_same(&source, &dest);
    assert_eq!(cluster.nodes[1].counter("pieces_received_total"), 0, "all of it was in the backup");
    wait_until("newer names arrive", || {
        cluster.nodes[1].run(&["ref", "log", "models/later"]).status.success()
    });

    // The authority's node is gone for good; another member has the backup.
    cluster.nodes[0].kill();
    std::fs::remove_dir_all(cluster.nodes[0].dir.join("data")).expect("lost");
    let mut rest = cluster.nodes.remove(1);
    run(&rest, &scratch, "velo cluster import");
    rest.stop();
    rest.up(&[]);
    let token = rest.json(&["cluster", "token"])["token"].as_str().expect("a token").to_owned();
    let mut newcomer = Node::new(&scratch.join("newcomer"), &Settings::default());
    newcomer.up(&["--join", &rest.listen().expect("it listens").to_string(), "--token", &token]);
    let copy = scratch.join("copy");
    wait_until("names arrive", || newcomer.run(&["ref", "log", "models/m:1"]).status.success());
    newcomer.ok(&["get", "models/m:1", text(&copy)]);
    assert_same(&source, &copy);

    // As if there had been no backup: a new cluster begins with the content of the old one.
    newcomer.stop();
    run(&rest, &scratch, "velo --json ref ls");
    let names = std::fs::read_to_string(scratch.join("names.json")).expect("written");
    assert!(names.contains(&id) && names.contains("models/m:1"), "{names}");
    rest.stop();
    run(&rest, &scratch, "mv ");
    rest.ok(&["cluster", "init"]);
    rest.up(&[]);
    let again = scratch.join("again");
    rest.ok(&["get", &id, text(&again)]);
    assert_same(&source, &again);
    rest.ok(&["ref", "set", "models/m:1", &id]);
    rest.ok(&["replicate", "models/m:1", "--copies", "1"]);
    assert_eq!(
        rest.json(&["peers"])["peers"].as_array().map(Vec::len),
        Some(1),
        "no member of the old cluster"
    );
}
