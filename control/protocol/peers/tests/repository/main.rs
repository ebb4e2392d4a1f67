//! Tests of the log's formats: golden files, round trips and invalid input.

mod chain;
mod sample;

use std::path::Path;

use proptest::prelude::*;
use velo_peers::repository::{Oid, RefChange, Refs, Snapshot, Update, UpdateError};

/// These files never change. `VELO_GOLDEN=write cargo test -p velo-peers golden` writes those that are
/// missing.
fn check_golden(name: &str, made: &[u8]) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name);
    if std::env::var_os("VELO_GOLDEN").is_some_and(|what| what == "write") && !path.exists() {
        std::fs::write(&path, made).expect("the folder can be written");
    }
    let golden = std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    assert!(golden == made, "{name} is made with other bytes than version 2 of its format has");
}

#[test]
fn golden_update_and_snapshot() {
    let update = sample::update(3);
    let snapshot = sample::snapshot();
    check_golden("update.v2", &update.encode());
    check_golden("snapshot.v2", &snapshot.encode());
    assert_eq!(Update::decode(&update.encode()), Ok(update));
    assert_eq!(Snapshot::decode(&snapshot.encode()), Ok(snapshot));
}

fn refs() -> impl Strategy<Value = Refs> {
    let name = "refs/(heads|tags)/[a-z0-9]{1,12}(/[a-zA-Z0-9_]{1,6})?";
    proptest::collection::btree_map(name, any::<[u8; 20]>().prop_map(Oid::Sha1), 0..20)
}

proptest! {
    #[test]
    fn updates_round_trip_and_are_reversible(old in refs(), new in refs(), sequence in 1..100_u64) {
        let changes = RefChange::between(&old, &new);
        let update = Update { changes, ..sample::update(sequence) };
        let again = Update::decode(&update.encode()).expect("its own bytes");
        prop_assert_eq!(&again, &update);
        let mut refs = old.clone();
        again.apply(&mut refs);
        prop_assert_eq!(&refs, &new);
        again.undo(&mut refs);
        prop_assert_eq!(&refs, &old);
        let snapshot = Snapshot { refs: new.clone().into_iter().collect(), ..sample::snapshot() };
        prop_assert_eq!(Snapshot::decode(&snapshot.encode()).expect("its own bytes").refs(), new);
    }

    #[test]
    fn damaged_updates_are_rejected_or_well_formed(at in 0..500_usize, flip in 1..=255_u8) {
        let mut bytes = sample::update(3).encode();
        let at = at % bytes.len();
        bytes[at] ^= flip;
        if let Ok(update) = Update::decode(&bytes) {
            prop_assert_eq!(update.check(), Ok(()));
        }
        prop_assert!(Update::decode(&bytes[..at]).is_err());
    }
}

#[test]
fn invalid_names_and_fields_are_rejected() {
    let with = |name: &str| {
        let mut update = sample::update(1);
        update.changes[0].name = name.to_owned();
        update.check()
    };
    for name in ["../../x", "refs/heads/a b", "refs/../config", "HEAD", "refs/heads/x.lock"] {
        let error = with(name).expect_err(name);
        assert!(matches!(&error, UpdateError::Name { name: named, .. } if named == name), "{error}");
        assert!(error.to_string().contains(name), "{error}");
    }
    let shape = |change: &dyn Fn(&mut Update)| {
        let mut update = sample::update(5);
        change(&mut update);
        assert!(matches!(update.check(), Err(UpdateError::Invalid(_))), "{update:?}");
    };
    shape(&|update| update.changes.reverse());
    shape(&|update| update.changes[0].new = update.changes[0].old);
    shape(&|update| update.changes[0].new = Some(Oid::Sha256([1; 32])));
    shape(&|update| update.predecessors.clear());
    shape(&|update| update.sequence = 0);
    shape(&|update| update.zones = vec!["a\n".to_owned()]);
    assert_eq!(Update { version: 1, ..sample::update(1) }.check(), Err(UpdateError::Version(1)));
    let mut snapshot = sample::snapshot();
    snapshot.files[0].path = "info/alternates".to_owned();
    assert!(snapshot.check().is_err());
}
