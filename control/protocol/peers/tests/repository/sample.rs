//! An update and a snapshot with something in every field.

use velo_object::{BlobId, SizedBlob};
use velo_peers::repository::{
    Acknowledgement, FileBlob, LfsFile, LfsOid, MAX_PREDECESSORS, ObjectFormat, Oid, RefChange, Snapshot,
    Update,
};

pub fn named(what: &str) -> SizedBlob {
    SizedBlob { blob: BlobId::of(what.as_bytes()), size_bytes: what.len() as u64 }
}

pub fn update(sequence: u64) -> Update {
    let before = (1..sequence).rev().take(MAX_PREDECESSORS);
    Update {
        version: 2,
        cluster: [7; 32],
        repository: "team/project".parse().expect("a name"),
        epoch: 5,
        sequence,
        predecessors: before.map(|number| BlobId::of(&number.to_le_bytes())).collect(),
        written_ms: 1_766_000_000_000,
        format: ObjectFormat::Sha1,
        zones: vec!["eu".to_owned(), "us".to_owned()],
        acknowledgement: Acknowledgement::Quorum,
        head: "refs/heads/main".to_owned(),
        pack: Some(named("a pack")),
        lfs_files: vec![LfsFile { oid: LfsOid([9; 32]), content: named("a large file") }],
        changes: vec![
            RefChange {
                name: "refs/heads/main".to_owned(),
                old: Some(Oid::Sha1([1; 20])),
                new: Some(Oid::Sha1([2; 20])),
            },
            RefChange { name: "refs/tags/v1".to_owned(), old: None, new: Some(Oid::Sha1([3; 20])) },
        ],
        snapshot: named("a snapshot"),
    }
}

pub fn snapshot() -> Snapshot {
    let pack = format!("pack/pack-{}", "0a".repeat(20));
    Snapshot {
        version: 2,
        cluster: [7; 32],
        repository: "team/project".parse().expect("a name"),
        sequence: 2,
        last: Some(BlobId::of(b"the second update")),
        format: ObjectFormat::Sha1,
        head: "refs/heads/main".to_owned(),
        refs: vec![("refs/heads/main".to_owned(), Oid::Sha1([1; 20]))],
        files: ["pack", "idx"]
            .map(|kind| FileBlob { path: format!("{pack}.{kind}"), content: named(kind) })
            .into(),
        lfs_files: vec![LfsFile { oid: LfsOid([9; 32]), content: named("a large file") }],
    }
}
