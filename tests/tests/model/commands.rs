//! The steps that add, pin or remove content, and their effects on the model.

use std::fs;
use std::path::Path;

use velo_socket::{Request, Response};
use velo_tests::{Node, TIMEOUT, text, wait_at_most};

use crate::catalog::{Item, PATHS};
use crate::model::Pin;
use crate::sequence::Sequence;
use crate::statistics::Outcome;

/// Writes an item to `root` as a user would. Files that are correct already stay untouched.
fn write_source(sequence: &mut Sequence, item: &Item, root: &Path) {
    if !item.is_image() && item.files.iter().all(|(path, _)| *path != PATHS[1]) {
        sequence.delete(&root.join(PATHS[1]));
    }
    for (path, blob) in item.files_at(root) {
        if path.is_symlink() || !blob.is_at(&path) {
            sequence.delete(&path);
            fs::write(&path, &blob.bytes).expect("free space");
        }
    }
}

/// Stores a random item with `put`, `vm put` or `vm watch`.
fn put(sequence: &mut Sequence, command: &[&str], with_base: bool) -> Option<Outcome> {
    // Each node sets only its own names, so the model need not know when a name reaches the other node.
    let tag = if command.contains(&"watch") { "live" } else { sequence.choose(&["a", "b", "c", "d"])? };
    put_as(sequence, command, with_base, format!("node{}:{tag}", sequence.node))
}

pub fn put_as(sequence: &mut Sequence, command: &[&str], with_base: bool, name: String) -> Option<Outcome> {
    let node = sequence.node;
    let is_watch = command.contains(&"watch");
    let wants_image = command[0] == "vm" || sequence.chance(0.3);
    let mut items = sequence.catalog.clone();
    items.retain(|item| item.is_image() == wants_image);
    let item = sequence.choose(&items)?;
    let base =
        if with_base { Some(sequence.choose_readable(|base| base.is_image() == wants_image)?) } else { None };
    let source = sequence.choose_path(&item);
    write_source(sequence, &item, &source);

    let mut arguments = [command, &[text(&source), if is_watch { "--to" } else { "--name" }, &name]].concat();
    arguments.extend(base.iter().flat_map(|(_, id)| ["--base", id]));
    let timeout = base.as_ref().map_or(TIMEOUT, |(base, _)| sequence.timeout_for(base));
    let response = sequence.json(&arguments, timeout);

    sequence.model.nodes[node].names.remove(&name);
    if is_watch {
        sequence.model.unpin(node, |_, pin| pin == Pin::Watch);
    }
    if with_base || is_watch {
        sequence.model.discover_deltas(node);
    }
    let Some(response) = response else { return Some(Outcome::Failed) };
    let id = response["id"].as_str().and_then(|id| id.parse().ok()).expect("an id");
    let files: Vec<_> = item.files.iter().map(|(path, blob)| format!("{path} {}", blob.id)).collect();
    sequence.log(format!("    {id} ({}), delta {}", files.join(", "), response["delta"]));
    let model = &mut sequence.model;
    model.record_put(node, &item, id);
    if command.contains(&"--in-place") {
        model.record_in_place(node, &item, &source);
    }
    model.pin(node, item.index, if is_watch { Pin::Watch } else { Pin::User });
    model.nodes[node].names.insert(name, item.index);
    Some(Outcome::Succeeded)
}

pub fn put_copy(sequence: &mut Sequence) -> Option<Outcome> {
    put(sequence, &["put"], false)
}

pub fn put_in_place(sequence: &mut Sequence) -> Option<Outcome> {
    put(sequence, &["put", "--in-place"], false)
}

pub fn put_with_base(sequence: &mut Sequence) -> Option<Outcome> {
    put(sequence, &["put"], true)
}

pub fn vm_put(sequence: &mut Sequence) -> Option<Outcome> {
    put(sequence, &["vm", "put"], false)
}

pub fn vm_put_with_base(sequence: &mut Sequence) -> Option<Outcome> {
    put(sequence, &["vm", "put"], true)
}

pub fn vm_watch(sequence: &mut Sequence) -> Option<Outcome> {
    put(sequence, &["vm", "watch", "--stop-and-copy"], false)
}

pub fn vm_squash(sequence: &mut Sequence) -> Option<Outcome> {
    let (item, id) = sequence.choose_item(|model, item| model.has_deltas(item.index))?;
    let response = sequence.json(&["vm", "squash", &id], sequence.timeout_for(&item));
    sequence.model.discover_deltas(sequence.node);
    if response.as_ref().is_some_and(|response| response["deltas"].as_u64() > Some(1)) {
        sequence.model.pin(sequence.node, item.index, Pin::User);
    }
    Some(Outcome::of(response.is_some()))
}

pub fn pin(sequence: &mut Sequence) -> Option<Outcome> {
    let (item, id) = sequence.choose_readable(|_| true)?;
    let succeeded = sequence.json(&["pin", &id], sequence.timeout_for(&item)).is_some();
    if succeeded {
        sequence.model.pin(sequence.node, item.index, Pin::User);
    }
    Some(Outcome::of(succeeded))
}

/// Runs a command that releases the user's pin of an item.
fn release(sequence: &mut Sequence, command: &[&str], item: &Item) -> Option<Outcome> {
    let id = sequence.model.id(item.index)?;
    let succeeded = sequence.run(&[command, &[&id.to_string()]].concat()).status.success();
    // The command can also fail after it has released the pin.
    if succeeded || !sequence.current_node().socket().pins().expect("velod responds").contains(&id) {
        sequence.model.unpin(sequence.node, |index, pin| index == item.index && pin.is_of_user());
    }
    Some(Outcome::of(succeeded))
}

pub fn unpin(sequence: &mut Sequence) -> Option<Outcome> {
    let node = sequence.node;
    let (item, _) = sequence.choose_item(|model, item| model.nodes[node].has_pin(item.index, Pin::User))?;
    release(sequence, &["unpin"], &item)
}

pub fn remove(sequence: &mut Sequence) -> Option<Outcome> {
    let (item, _) = sequence.choose_readable(|_| true)?;
    release(sequence, &["rm"], &item)
}

pub fn vm_remove(sequence: &mut Sequence) -> Option<Outcome> {
    let (item, _) = sequence.choose_item(|model, item| model.has_deltas(item.index))?;
    for node in &mut sequence.model.nodes {
        node.names.retain(|_, index| *index != item.index);
    }
    release(sequence, &["vm", "rm"], &item)
}

pub fn prune(sequence: &mut Sequence) -> Option<Outcome> {
    let options =
        sequence.choose(&[&[][..], &["--all"], &["--old-versions"], &["--all", "--old-versions"]])?;
    let Some(response) = sequence.json(&[&["prune"], options].concat(), TIMEOUT) else {
        return Some(Outcome::Failed);
    };
    let old_versions = response["old_versions"].as_array().expect("a list");
    let model = &mut sequence.model;
    let node = sequence.node;
    for item in 0..sequence.catalog.len() {
        let Some(id) = model.id(item).filter(|id| old_versions.contains(&id.to_string().into())) else {
            continue;
        };
        let is_named = model.nodes[node].names.values().any(|index| *index == item);
        assert!(options.contains(&"--old-versions") && !is_named, "PINNED CONTENT LOST: prune unpinned {id}");
        model.unpin(node, |index, pin| index == item && pin.is_of_user());
    }
    Some(Outcome::Succeeded)
}

fn has_policy_pin(node: &Node, id: &str) -> bool {
    let (response, _) = node.socket().call(&Request::PolicyPins, &[]).expect("velod responds");
    matches!(response, Response::Pins(roots) if roots.iter().any(|root| root.to_string() == id))
}

/// Requests two copies of an undamaged item and waits for them. An item gets at most one policy in a
/// sequence, because nodes release the pins of a removed policy at an unknown later time.
pub fn replicate(sequence: &mut Sequence) -> Option<Outcome> {
    let is_tight = sequence.is_tight;
    let (item, id) = sequence.choose_item(|model, item| {
        !is_tight
            && !model.policies.contains_key(&item.index)
            && model.is_guaranteed(item.index)
            && (0..2).all(|node| !model.is_damaged(node, item.index))
    })?;
    if !sequence.run(&["replicate", &id, "--copies", "2"]).status.success() {
        return Some(Outcome::Failed);
    }
    sequence.model.policies.insert(item.index, true);
    for (index, node) in sequence.cluster.nodes.iter().enumerate() {
        // The peer may be in quarantine for a minute, because it sent damaged pieces of other content.
        wait_at_most(3 * TIMEOUT, &format!("node {index} has a replica of {id}"), || {
            std::thread::sleep(std::time::Duration::from_millis(100));
            sequence.model.holds_item(index, item.index) && has_policy_pin(node, &id)
        });
        sequence.model.pin(index, item.index, Pin::Policy);
    }
    Some(Outcome::Succeeded)
}

pub fn remove_policy(sequence: &mut Sequence) -> Option<Outcome> {
    let (item, id) = sequence.choose_item(|model, item| model.policies.get(&item.index) == Some(&true))?;
    let succeeded = sequence.run(&["replicate", "rm", &id]).status.success();
    sequence.model.policies.insert(item.index, !succeeded);
    for node in 0..2 {
        sequence.model.unpin(node, |index, pin| index == item.index && pin == Pin::Policy);
    }
    Some(Outcome::of(succeeded))
}

/// Runs a scrub. Exit status 5 means that it has completed and found damage.
pub fn verify(sequence: &mut Sequence) -> Option<Outcome> {
    let completed = matches!(sequence.run(&["verify"]).status.code(), Some(0 | 5));
    if completed {
        sequence.model.nodes[sequence.node].record_scrub();
    }
    Some(Outcome::of(completed))
}

/// Stops or kills the node and starts it again. A user directory may be absent meanwhile, like a data disk
/// that is mounted late.
pub fn restart(sequence: &mut Sequence) -> Option<Outcome> {
    let kill = sequence.chance(0.5);
    let absent = sequence.chance(0.5).then(|| sequence.choose_directory());
    sequence.log(format!("restart (kill: {kill}, absent: {absent:?})"));
    let node = &mut sequence.cluster.nodes[sequence.node];
    if kill {
        node.kill();
    } else {
        node.stop();
    }
    let hidden = node.dir.join("unmounted");
    absent.iter().for_each(|dir| fs::rename(dir, &hidden).expect("the directory moves"));
    node.up(&[]);
    sequence.cluster.wait_for_members();
    absent.iter().for_each(|dir| fs::rename(&hidden, dir).expect("the directory moves back"));
    Some(Outcome::Succeeded)
}
