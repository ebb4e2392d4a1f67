//! Tests of the record format and the merge rules. `tests/src/sim/uploads.rs` simulates whole clusters.

use proptest::prelude::*;
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind, SizedBlob};

use super::*;
use crate::refs::{TOMBSTONE_LIFETIME_MS, Value};

fn record(time_ms: u64, body: Body) -> Record {
    let timestamp = Timestamp::after(None, NodeId::from_bytes([1; 32]), time_ms);
    Record { name: "a:1".parse().expect("a name"), timestamp, body }
}

fn object(key: &str) -> Body {
    let attributes = Attributes { etag: "e".into(), headers: vec![("h".into(), "v".into())] };
    let content = SizedBlob { blob: BlobId::from_bytes([2; 32]), size_bytes: 3 };
    Body::Key(key.into(), KeyState::Object(content, attributes))
}

/// The tree 0 is a deletion.
fn version(tree: u8, number: u64) -> Version {
    let id = ObjectId { kind: ObjectKind::Tree, blob: BlobId::from_bytes([tree; 32]) };
    Version { id: (tree > 0).then_some(id), number }
}

fn published(tree: u8, number: u64) -> Body {
    Body::Published(Publication { digest: 7, versions: vec![version(tree, number)] })
}

fn merged(records: impl IntoIterator<Item = Record>) -> Journals {
    let mut journals = Journals::default();
    records.into_iter().for_each(|record| drop(journals.merge(Hashed::new(record))));
    journals
}

#[test]
fn the_encoding_is_stable() {
    for (body, expected) in [
        (object("/k"), format!("00022f6b00{}0301650101680176", "02".repeat(32))),
        (Body::Key(String::new(), KeyState::Deleted), "000001".into()),
        (Body::Key(String::new(), KeyState::Inherited), "000002".into()),
        (Body::Replaced(version(0, 5)), "010005".into()),
        (Body::Rebased(version(4, 5)), format!("020101{}05", "04".repeat(32))),
        (published(0, 5), "0307010005".into()),
    ] {
        assert_eq!(
            hex::encode(record(1, body).encode()),
            format!("03613a31e807{}00{expected}", "01".repeat(32))
        );
    }
}

#[test]
fn records_that_cannot_be_published_or_superseded_are_invalid() {
    for key in ["", "/", "/a", "/a/", "/a/b"] {
        assert!(record(1, object(key)).is_valid(1), "{key}");
    }
    for key in ["a", "//", "//a", "/a//", "/../a", "/a\0"] {
        assert!(!record(1, object(key)).is_valid(1), "{key}");
    }
    assert!(!record(u64::MAX, object("/a")).is_valid(1));
}

#[test]
fn only_a_foreign_value_becomes_the_base() {
    let journals = merged([record(10, Body::Rebased(version(1, 2))), record(20, published(2, 2))]);
    let (_, journal) = journals.iter().next().expect("a journal");
    let needs_rebase = |values: &[(u8, u64, u64)]| {
        let value =
            |&(tree, number, written_ms)| Value { id: version(tree, 0).id, version: number, written_ms };
        journal.needs_rebase(&values.iter().map(value).collect::<Vec<_>>())
    };
    assert!(!needs_rebase(&[(9, 1, 5)]), "the name lags");
    assert!(!needs_rebase(&[(1, 2, 10), (9, 1, 5)]), "the base");
    assert!(!needs_rebase(&[(2, 7, 22), (2, 4, 21), (1, 2, 10)]), "a repeated publication");
    assert!(needs_rebase(&[(3, 3, 19), (1, 2, 10)]), "a put that overtook the publication");
    assert!(needs_rebase(&[(1, 4, 30), (2, 3, 21), (1, 2, 10)]), "the base was put again");
    assert!(needs_rebase(&[(3, 1, 30)]), "a later creation in a partition");
}

#[test]
fn tombstones_expire_unless_they_hide_something() {
    let later = TOMBSTONE_LIFETIME_MS + 100;
    let tombstone = record(5, Body::Key("/a".into(), KeyState::Deleted));
    let mut journals = merged([tombstone.clone(), record(6, published(0, 1))]);
    assert!(journals.expire(100).is_empty());
    assert_eq!(journals.expire(later).len(), 2);
    assert_eq!((journals.iter().count(), journals.digest(), journals.encoded_bytes()), (0, 0, 0));
    assert!(!journals.accepts(&Hashed::new(tombstone.clone()), later));
    assert!(merged([record(1, object("/a"))]).accepts(&Hashed::new(tombstone.clone()), later));
    assert!(merged([record(1, Body::Rebased(version(1, 1))), tombstone]).expire(later).is_empty());
}

#[test]
fn anti_entropy_pages_through_the_missing_records() {
    let records = (0..3000).map(|index| record(1, object(&format!("/{index}"))));
    let source = merged(records.clone());
    let mut target = merged(records.step_by(3));
    let mut sent = 0;
    for bucket in target.differing(source.buckets()) {
        let mut next = Some(bucket);
        while let Some(from) = next {
            let page;
            (page, next) = source.missing(from, &target.fingerprints(from), 2);
            sent += page.len();
            page.into_iter().for_each(|record| drop(target.merge(Hashed::new(record))));
        }
    }
    assert_eq!((target.digest(), sent), (source.digest(), 2000));
}

proptest! {
    #[test]
    fn the_order_of_merges_does_not_matter(writes in prop::collection::vec((0u64..8, 0u8..8, 0u8..3), 1..24)) {
        let records = writes.iter().map(|&(time_ms, kind, value)| record(time_ms, match kind {
            0 => Body::Replaced(version(value, 1)),
            1 => Body::Rebased(version(value, 1)),
            2 => published(value, 1),
            3 => Body::Key(format!("/{value}"), KeyState::Deleted),
            4 => Body::Key(format!("/{value}"), KeyState::Inherited),
            _ => object(&format!("/{value}")),
        }));
        let forward = merged(records.clone());
        let backward = merged(records.clone().rev().chain(records));
        prop_assert_eq!(format!("{forward:?}"), format!("{backward:?}"));
    }
}
