//! The steps that concern rules, uploads, partial transfers and concurrent users, and the check that nothing leaks.

use std::fs;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::rc::Rc;
use std::time::Duration;

use rand::RngExt as _;
use velo_object::{ObjectId, ObjectKind, Outboard, PIECE_BYTES, chaining_value};
use velo_socket::Request;
use velo_tests::{Node, TIMEOUT, bucket, text};

use crate::catalog::Item;
use crate::commands::put_as;
use crate::model::Pin;
use crate::sequence::Sequence;
use crate::statistics::Outcome;

/// The rule for the names with the prefix `kept/`.
pub const KEPT_VERSIONS: usize = 2;

/// Puts the next version of a name with a rule. From then on, both nodes may remove its older versions.
pub fn put_with_rule(sequence: &mut Sequence) -> Option<Outcome> {
    let node = sequence.node;
    let name = format!("kept/node{}", sequence.node);
    let with_base = sequence.chance(0.3);
    let outcome = put_as(sequence, &["put"], with_base, name.clone())?;
    let model = &mut sequence.model.nodes[node];
    let item = model.names.get(&name).copied();
    model.ruled_versions.retain(|version| version.is_none() || *version != item);
    model.ruled_versions.push(item);
    Some(outcome)
}

/// Ends the promises for the versions that a rule does not keep, unless they are the content of another name.
pub fn release_expired(sequence: &mut Sequence) {
    let versions =
        sequence.model.nodes.iter().flat_map(|node| node.ruled_versions.iter().rev().skip(KEPT_VERSIONS));
    let expired: Vec<usize> = versions.flatten().copied().collect();
    for node in 0..2 {
        let current: Vec<usize> = sequence.model.nodes[node].names.values().copied().collect();
        sequence
            .model
            .unpin(node, |item, pin| pin.is_of_user() && expired.contains(&item) && !current.contains(&item));
    }
}

/// Uploads an image, or deletes an object.
fn write_object(sequence: &mut Sequence, item: Option<Rc<Item>>) -> Option<Outcome> {
    let node = sequence.node;
    let key = format!("node{node}:uploads/{}", sequence.choose(&["a", "b"])?);
    let (method, body) = item.as_ref().map_or(("DELETE", &[][..]), |item| ("PUT", &item.files[0].1.bytes));
    let status = bucket::request(sequence.current_node(), method, &key, body).0;
    sequence.log(format!("{method} {key} ({:?}): {status}", item.as_ref().map(|item| item.files[0].1.id)));
    let model = &mut sequence.model;
    let succeeded = matches!(status, 200 | 204);
    model.nodes[node].uploads.remove(&key);
    if let Some(item) = item.filter(|_| succeeded) {
        model.record_put(node, &item, ObjectId { kind: ObjectKind::Blob, blob: item.files[0].1.id });
        model.pin(node, item.index, Pin::Upload);
        model.nodes[node].uploads.insert(key, item.index);
    }
    let uploaded: Vec<usize> = model.nodes[node].uploads.values().copied().collect();
    model.unpin(node, |item, pin| pin == Pin::Upload && !uploaded.contains(&item));
    Some(Outcome::of(succeeded))
}

pub fn upload(sequence: &mut Sequence) -> Option<Outcome> {
    let item = sequence.choose(&sequence.catalog.clone()).filter(|item| item.is_image())?;
    write_object(sequence, Some(item))
}

pub fn delete_upload(sequence: &mut Sequence) -> Option<Outcome> {
    write_object(sequence, None)
}

/// Leaves a partial transfer in the store, or kills a `get` at a random time.
pub fn interrupt_transfer(sequence: &mut Sequence) -> Option<Outcome> {
    let (item, id) = sequence.choose_readable(|_| true)?;
    if sequence.chance(0.5) {
        let dest = sequence.choose_path(&item);
        item.files_at(&dest).for_each(|(path, _)| sequence.delete(&path));
        let child = sequence.spawn(&["get", &id, text(&dest), "--keep-copy"]);
        let timeout = Duration::from_millis(sequence.random.random_range(5..100));
        sequence.finish(child, timeout);
        return Some(Outcome::Succeeded);
    }
    let blob = item.files[0].1.id;
    let bytes = &item.files[0].1.bytes;
    let values =
        (0..).zip(bytes.chunks(PIECE_BYTES as usize)).map(|(index, piece)| chaining_value(index, piece));
    let outboard = Outboard::from_values(blob, bytes.len() as u64, values.collect()).expect("its own values");
    let file = velo_socket::memory_file("outboard", &outboard.encode()).expect("memory");
    sequence.log(format!("partial transfer of {blob}"));
    let request = Request::SupplyOutboard { blob, size_bytes: bytes.len() as u64 };
    Some(Outcome::of(sequence.current_node().socket().call(&request, &[file.as_fd()]).is_ok()))
}

/// A command that runs during a step, and changes no pin.
pub struct SecondUser {
    child: Child,
    /// The item that it gets, with the destination.
    get: Option<(Rc<Item>, PathBuf)>,
}

impl SecondUser {
    pub fn start(sequence: &mut Sequence) -> Self {
        let dest = sequence.current_node().dir.join("second-user");
        if let Some((item, id)) = sequence.choose_readable(|_| true).filter(|_| sequence.chance(0.5)) {
            let child = sequence.spawn(&["get", &id, text(&dest), "--no-keep", "--wait", "200ms"]);
            return Self { child, get: Some((item, dest)) };
        }
        let command = sequence.choose(&[&["prune"][..], &["prune", "--all"], &["du"]]).expect("a command");
        Self { child: sequence.spawn(command), get: None }
    }

    pub fn finish(self, sequence: &mut Sequence) {
        let succeeded = sequence.finish(self.child, TIMEOUT).status.success();
        let Some((item, dest)) = self.get else { return };
        for (path, blob) in item.files_at(&dest).filter(|_| succeeded) {
            assert!(
                blob.is_at(&path),
                "WRONG BYTES from a concurrent get: {} is not {}",
                path.display(),
                blob.id
            );
        }
        let _ = fs::remove_file(&dest).or_else(|_| fs::remove_dir_all(&dest));
    }
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

fn content_files(node: &Node) -> Vec<PathBuf> {
    let in_memory = node.memory_dir.iter().flat_map(|dir| fs::read_dir(dir).expect("readable").flatten());
    let volumes = in_memory.map(|entry| entry.path()).chain([node.dir.join("data/store")]);
    volumes
        .flat_map(|dir| ["blobs", "packs", "staging"].map(|folder| files_below(&dir.join(folder))))
        .flatten()
        .collect()
}

/// A job outlives its client, and holds its files while it waits for content that a fault has destroyed.
fn cancel_jobs(node: &Node) {
    for job in node.socket().jobs().expect("velod responds").iter().filter(|job| job.state.is_active()) {
        let _ = node.socket().cancel(job.job);
    }
}

/// Ends a sequence: removes all policies, names, pins and jobs, after which `prune --all` must delete everything.
pub fn empty_the_stores(sequence: &mut Sequence) {
    sequence.mounts = [None, None];
    let strings = |list: Option<serde_json::Value>, (array, key): (&str, &str)| -> Vec<String> {
        let list = list.expect("the command succeeds");
        list[array]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|entry| Some(entry[key].as_str()?.to_owned()))
            .collect()
    };
    for node in 0..2 {
        sequence.node = node;
        for id in strings(sequence.json(&["replicate", "status"], TIMEOUT), ("policies", "id")) {
            sequence.run(&["replicate", "rm", &id]);
        }
        sequence.run(&["ref", "rm", &format!("node{node}:uploads")]);
        for name in strings(sequence.json(&["ref", "ls"], TIMEOUT), ("refs", "name")) {
            sequence.run(&["ref", "rm", &name]);
        }
        for id in sequence.current_node().socket().pins().expect("velod responds") {
            // Each call releases one kind of owner.
            while sequence.run(&["unpin", &id.to_string()]).status.success() {}
        }
    }
    // Uploads and policies are released in the background.
    let started = std::time::Instant::now();
    for node in 0..2 {
        sequence.node = node;
        while !content_files(sequence.current_node()).is_empty() {
            if started.elapsed() > 2 * TIMEOUT {
                let usage = sequence.current_node().json(&["du", ""]);
                panic!(
                    "CONTENT LEAKED on node {node}: {:?}, {usage}",
                    content_files(sequence.current_node())
                );
            }
            std::thread::sleep(started.elapsed().min(Duration::from_secs(4)));
            sequence.cluster.nodes.iter().for_each(cancel_jobs);
            sequence.current_node().ok(&["prune", "--all"]);
        }
    }
}
