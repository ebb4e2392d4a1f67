//! The phases that change the content of the store: ingest, pull, eviction and scrub.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use velo_object::{BlobId, ObjectId, ObjectKind, Tree};

use super::Shape::{Large, Medium, Small, Tree as Directory};
use super::{DAMAGED, Work, content, data_dir, now, put_on};
use crate::power::host::{disk, scratch, text};
use crate::power::promises::{PRESENT, Subject};
use crate::power::record::Position;

/// The capacity of the store during eviction.
pub const CAPACITY: &str = "5MiB";

/// Puts, names, unpins and removes content. The last puts run at the same time.
pub fn ingest(work: &mut Work<'_>, random: &mut StdRng) {
    work.start_alone();
    work.begin_phase();
    let mut shapes = [Small, Small, Medium, Large, Large, Directory, Directory, Directory];
    shapes.shuffle(random);
    let mut ids = Vec::new();
    for (number, shape) in shapes.into_iter().enumerate() {
        let name = ["one", "two"].choose(random).copied().filter(|_| number % 2 == 0);
        ids.push(work.put(&content(shape, random), name));
        let started_at = now();
        match number {
            2 | 6 => {
                let id = ids.swap_remove(random.random_range(0..ids.len()));
                work.node.ok(&["rm", &id]);
                work.promise(Subject::Pin(id.clone()), None, started_at);
                // Removed content may return as cache.
                work.permit(Subject::Content(id), None, started_at);
            }
            3 | 5 => {
                let id = ids.choose(random).expect("content");
                work.node.ok(&["ref", "set", "moved", id]);
                work.promise(Subject::Name("moved".to_owned()), Some(id), started_at);
            }
            4 => {
                work.node.ok(&["ref", "rm", "moved"]);
                work.promise(Subject::Name("moved".to_owned()), None, started_at);
            }
            7 => {
                let id = ids.choose(random).expect("content");
                work.node.ok(&["unpin", id]);
                work.promise(Subject::Pin(id.clone()), None, started_at);
            }
            _ => {}
        }
    }
    replace_version(work, random);
    let work = &*work;
    std::thread::scope(|scope| {
        for source in [Directory, Small, Directory].map(|shape| content(shape, random)) {
            scope.spawn(move || work.put(&source, None));
        }
    });
}

/// Puts three versions of a tree, which makes two packs thin. Removing the first version rewrites both.
fn replace_version(work: &Work<'_>, random: &mut StdRng) {
    let source = tempfile::tempdir_in(scratch("")).expect("a directory");
    let [first, ..] = [0..5, 0..1, 1..2].map(|changed| {
        for number in changed {
            let mut bytes = vec![0u8; 100_000];
            random.fill(&mut bytes[..]);
            fs::write(source.path().join(number.to_string()), bytes).expect("free space");
        }
        work.put(source.path(), None)
    });
    let started_at = now();
    work.node.ok(&["rm", &first]);
    work.promise(Subject::Pin(first.clone()), None, started_at);
    work.permit(Subject::Content(first), None, started_at);
}

/// Fetches content from a peer: into the store, into a destination that becomes the node's copy, and by a
/// pin.
pub fn pull(work: &mut Work<'_>, random: &mut StdRng) {
    let peer = work.start_with_peer();
    let mut pulls = [
        (Large, "store"),
        (Large, "destination"),
        (Large, "pin"),
        (Directory, "store"),
        (Directory, "destination"),
        (Directory, "pin"),
        (Small, "store"),
        (Medium, "pin"),
    ];
    pulls.shuffle(random);
    let pulls = pulls.map(|(shape, route)| (put_on(&peer, &content(shape, random), None), route));
    work.begin_phase();
    for (number, (id, route)) in pulls.into_iter().enumerate() {
        let started_at = now();
        match route {
            "store" => get(work, &id),
            "destination" => _ = work.node.ok(&["get", &id, text(&disk().join(format!("got-{number}")))]),
            _ => {
                work.node.ok(&["pin", &id]);
                work.promise(Subject::Pin(id.clone()), Some(PRESENT), started_at);
            }
        }
        work.promise(Subject::Content(id), Some(PRESENT), started_at);
    }
}

/// `velo get` that leaves a copy in the store.
fn get(work: &Work<'_>, id: &str) {
    let dest = tempfile::tempdir_in(scratch("")).expect("a directory");
    work.node.ok(&["get", "--keep-copy", id, text(&dest.path().join("dest"))]);
}

/// The file of a blob or pack in the store, if it is there.
fn stored(id: BlobId) -> Option<PathBuf> {
    let store = data_dir().join("store");
    let hex = id.to_hex();
    let paths = [store.join("blobs").join(&hex[..2]).join(&hex), store.join("packs").join(&hex)];
    paths.into_iter().find(|path| path.exists())
}

/// The blobs and packs of content that is complete in the store.
fn parts(id: &str) -> Vec<BlobId> {
    let root: ObjectId = id.parse().expect("an id");
    let mut parts = vec![root.blob];
    if root.kind == ObjectKind::Tree {
        let table = fs::read(stored(root.blob).expect("the table is stored")).expect("a table");
        let tree = Tree::parse(table).expect("a table");
        parts.extend(tree.packs().chain(tree.blobs()).map(|named| named.blob));
    }
    parts
}

/// Fetches and puts more than the store holds. Pinned content, and cache that the node has not evicted, must
/// stay.
pub fn evict(work: &mut Work<'_>, random: &mut StdRng) {
    let peer = work.start_with_peer();
    work.put(&content(Directory, random), Some("kept"));
    let shapes = [Directory, Large, Small, Large, Directory, Large, Large, Directory, Large, Medium, Large];
    let ids = shapes.map(|shape| put_on(&peer, &content(shape, random), None));
    let mut cached = Vec::<(String, Vec<BlobId>)>::new();
    let mut evictions = 0;
    let mut note_evictions = |cached: &mut Vec<(String, Vec<BlobId>)>, started_at: Position| {
        for (id, _) in cached.extract_if(.., |(_, parts)| parts.iter().any(|part| stored(*part).is_none())) {
            work.permit(Subject::Content(id), None, started_at);
            evictions += 1;
        }
    };
    for (number, id) in ids.into_iter().enumerate() {
        if number == 4 {
            work.begin_phase();
        }
        let started_at = now();
        get(work, &id);
        work.promise(Subject::Content(id.clone()), Some(PRESENT), started_at);
        note_evictions(&mut cached, started_at);
        if number == 4 {
            work.node.ok(&["pin", &id]);
            work.promise(Subject::Pin(id), Some(PRESENT), started_at);
        } else {
            let parts = parts(&id);
            assert!(parts.iter().all(|part| stored(*part).is_some()), "the store has the files of {id}");
            cached.push((id, parts));
        }
        if number % 3 == 2 {
            let started_at = now();
            work.put(&content(Directory, random), None);
            note_evictions(&mut cached, started_at);
        }
    }
    assert!(evictions >= 3 && work.node.counter("store_evicted_total") > 0, "only {evictions} evictions");
}

/// Damages one file after the other. `velo verify` removes each, and a put restores it. All other content
/// must stay.
pub fn scrub(work: &mut Work<'_>, random: &mut StdRng) {
    work.start_alone();
    let mut sources =
        [Medium, Large, Directory, Directory, Directory, Medium].map(|shape| content(shape, random));
    sources.shuffle(random);
    let ids: Vec<String> = sources.iter().map(|source| work.put(source, None)).collect();
    work.begin_phase();
    for (source, id) in sources.iter().zip(ids).skip(1) {
        let victim = *parts(&id).choose(random).expect("a part");
        let started_at = now();
        let file = OpenOptions::new().read(true).write(true).open(stored(victim).expect("a file"));
        let file = file.expect("root can write to the file");
        let at = random.random_range(0..file.metadata().expect("a size").len());
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).expect("a byte");
        file.write_all_at(&[!byte[0]], at).and_then(|()| file.sync_all()).expect("the damage is on the disk");
        drop(file);
        work.permit(Subject::Content(id.clone()), None, started_at);
        work.permit(Subject::Damage(victim.to_hex()), Some(PRESENT), started_at);

        let verified = work.node.run(&["verify"]);
        assert_eq!(verified.status.code(), Some(DAMAGED), "{verified:?}");
        work.promise(Subject::Damage(victim.to_hex()), None, started_at);
        assert_eq!(work.put(source, None), id);
    }
}
