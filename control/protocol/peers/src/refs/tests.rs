//! Tests of names: the rules of a change, and that members converge whatever happens to the records.

use std::sync::LazyLock;

use proptest::prelude::*;
use velo_object::{BlobId, ObjectKind};

use super::*;
use crate::signed::tests::signer;

static SIGNERS: LazyLock<[Signer; 3]> = LazyLock::new(|| [signer(), signer(), signer()]);

fn id(n: u8) -> ObjectId {
    ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(&[n]) }
}

fn change(name: &str, id: Option<ObjectId>, expect: Option<u64>) -> Change {
    Change { name: name.parse().expect("a name"), id, expect }
}

fn write(refs: &mut Refs, change: &Change, signer: &Signer, now: u64) -> CheckedRef {
    match refs.prepare_change(change, signer, now, |_| false).expect("allowed") {
        Step::Write(record) => {
            refs.merge(&record, 0);
            *record
        }
        Step::Forward(_) => panic!("forwarded"),
    }
}

#[test]
fn versions_increase_and_history_is_bounded() {
    let [a, ..] = &*SIGNERS;
    let mut refs = Refs::new([0; 32]);
    for n in 1..=12u8 {
        let record = write(&mut refs, &change("x", Some(id(n)), Some(u64::from(n) - 1)), a, u64::from(n));
        assert_eq!(record.value().version, u64::from(n));
    }
    let state = refs.live(&"x".parse().expect("a name")).expect("exists").clone();
    assert_eq!(state.current.record.values.len(), HISTORY);
    assert_eq!(state.current.record.values[9].id, Some(id(3)));
    let encoded = state.encode();
    let values = [(&encoded[..], false), (&encoded[..9], false), (&encoded[..], true)];
    let read = RefState::decode_all(&values, &[0; 32]);
    assert_eq!((read[0].as_ref(), read[2].as_ref()), (Ok(&state), Ok(&state)));
    assert!(read[1].is_err(), "truncated value");
    assert!(RefState::decode_all(&values, &[1; 32]).iter().all(Result::is_err), "another cluster");
    let stale = refs.prepare_change(&change("x", Some(id(1)), Some(3)), a, 20, |_| false);
    assert!(matches!(stale, Err(RefError::Conflict { found: 12, expected: 3, .. })));
}

#[test]
fn recreating_a_deleted_name_starts_a_new_epoch() {
    let [a, b, _] = &*SIGNERS;
    let mut refs = Refs::new([0; 32]);
    assert!(matches!(
        refs.prepare_change(&change("x", None, None), a, 1, |_| false),
        Err(RefError::Absent(_))
    ));
    let first = write(&mut refs, &change("x", Some(id(1)), Some(0)), a, 1);
    assert_eq!(refs.prepare_change(&change("x", None, None), b, 2, |_| false), Ok(Step::Forward(a.public())));
    write(&mut refs, &change("x", None, None), a, 2);
    assert!(refs.live(&"x".parse().expect("a name")).is_none());
    assert_eq!(refs.merge(&first, 0).0, Merged::Known, "the tombstone wins against what it deleted");
    let recreated = write(&mut refs, &change("x", Some(id(2)), Some(0)), b, 3);
    assert_eq!((recreated.record.epoch, recreated.value().version, recreated.writer()), (2, 3, b.public()));
}

#[test]
fn a_revoked_writers_names_can_be_taken_over() {
    let [a, b, _] = &*SIGNERS;
    let mut refs = Refs::new([0; 32]);
    write(&mut refs, &change("x", Some(id(1)), None), a, 1);
    let step = refs.prepare_change(&change("x", Some(id(2)), Some(1)), b, 9, |node| *node == a.public());
    let Ok(Step::Write(record)) = step else { panic!("{step:?}") };
    refs.merge(&record, 0);
    let live = refs.live(&"x".parse().expect("a name")).expect("exists");
    assert_eq!((live.current.writer(), live.current.value().version), (b.public(), 2));
}

#[test]
fn older_creation_wins_and_the_conflict_is_reported() {
    let [a, b, _] = &*SIGNERS;
    let mut one = Refs::new([0; 32]);
    let mut two = Refs::new([0; 32]);
    let older = write(&mut one, &change("x", Some(id(1)), Some(0)), a, 5);
    let newer = write(&mut two, &change("x", Some(id(2)), Some(0)), b, 6);
    let lost = Lost { id: Some(id(2)), writer: b.public(), created_ms: 6 };
    assert_eq!(one.merge(&newer, 0).0, Merged::Lost(lost.clone()));
    assert_eq!(two.merge(&older, 0).0, Merged::Lost(lost.clone()));
    assert_eq!(one.merge(&newer, 0).0, Merged::Known, "reported once");
    for refs in [&one, &two] {
        let state = refs.live(&"x".parse().expect("a name")).expect("exists");
        assert_eq!((state.current.id(), state.lost.clone()), (Some(id(1)), Some(lost.clone())));
    }
    // The loser's writer now hands its changes to the winner's.
    assert_eq!(
        two.prepare_change(&change("x", Some(id(3)), None), b, 9, |_| false),
        Ok(Step::Forward(a.public()))
    );
}

#[test]
fn malformed_records_are_rejected() {
    let [a, ..] = &*SIGNERS;
    let good = RefRecord {
        cluster: [0; 32],
        name: "x".parse().expect("a name"),
        epoch: 1,
        created_ms: 1,
        values: vec![Value { id: Some(id(1)), version: 1, written_ms: 1 }],
    };
    assert!(CheckedRef::check(a.sign(&good), &[0; 32]).is_ok());
    let bad = [
        RefRecord { values: vec![], ..good.clone() },
        RefRecord { values: vec![good.values[0].clone(); 2], ..good.clone() },
        RefRecord { cluster: [1; 32], ..good.clone() },
    ];
    assert!(bad.iter().all(|record| CheckedRef::check(a.sign(record), &[0; 32]).is_err()));
}

#[test]
fn implausibly_high_numbers_are_rejected() {
    let [a, ..] = &*SIGNERS;
    let now = 1_800_000_000_000;
    let good = RefRecord {
        cluster: [0; 32],
        name: "x".parse().expect("a name"),
        epoch: initial_epoch(now),
        created_ms: now,
        values: vec![Value { id: Some(id(1)), version: 1, written_ms: now }],
    };
    let check =
        |record: &RefRecord| CheckedRef::check(a.sign(record), &[0; 32]).expect("signed").check_numbers(now);
    assert_eq!(check(&good), Ok(()));
    assert_eq!(check(&RefRecord { epoch: highest_number(now), ..good.clone() }), Ok(()));
    let value = |version, written_ms| vec![Value { id: Some(id(1)), version, written_ms }];
    let too_high = highest_number(now) + 1;
    for bad in [
        RefRecord { epoch: too_high, ..good.clone() },
        RefRecord { epoch: u64::MAX, ..good.clone() },
        RefRecord { created_ms: too_high, ..good.clone() },
        RefRecord { values: value(u64::MAX, now), ..good.clone() },
        RefRecord { values: value(1, too_high), ..good.clone() },
    ] {
        assert!(check(&bad).is_err(), "{bad:?}");
    }
    // Extreme numbers in previously stored records must not cause a panic.
    let mut refs = Refs::new([0; 32]);
    let last = RefRecord { values: value(u64::MAX, now), ..good.clone() };
    refs.restore(RefState::from(CheckedRef { signed: a.sign(&last), record: last }));
    assert_eq!(
        refs.prepare_change(&change("x", None, None), a, now, |_| false),
        Err(RefError::OutOfVersions("x".to_owned()))
    );
    let deleted = vec![Value { id: None, version: 3, written_ms: now }];
    let last = RefRecord { epoch: u64::MAX, values: deleted, ..good };
    refs.restore(RefState::from(CheckedRef { signed: a.sign(&last), record: last }));
    let recreated = refs.prepare_change(&change("x", Some(id(1)), None), a, now, |_| false);
    assert_eq!(recreated, Err(RefError::OutOfVersions("x".to_owned())));
}

/// Returns a full table of live names or of tombstones.
fn full_table(id: Option<ObjectId>, written_ms: u64) -> Refs {
    let mut refs = Refs::new([0; 32]);
    let mut record = RefRecord {
        cluster: [0; 32],
        name: "x".parse().expect("a name"),
        epoch: 1,
        created_ms: 1,
        values: vec![Value { id, version: 1, written_ms }],
    };
    let signed = SIGNERS[0].sign(&record);
    for n in 0..MAX_REFS {
        record.name = format!("many/{n}").parse().expect("a name");
        let current = CheckedRef { record: record.clone(), signed: signed.clone() };
        refs.restore(RefState::from(current));
    }
    refs
}

#[test]
fn tombstones_do_not_count_against_the_limit() {
    let [a, b, _] = &*SIGNERS;
    let mut full = full_table(Some(id(1)), 1);
    let one_more = change("one-more", Some(id(2)), None);
    assert_eq!(full.prepare_change(&one_more, a, 2, |_| false), Err(RefError::Full));
    let mut other = Refs::new([0; 32]);
    let theirs = write(&mut other, &one_more, b, 2);
    assert_eq!(full.merge(&theirs, 2), (Merged::Full, None), "the limit applies to merged records too");
    write(&mut full, &change("many/7", None, None), a, 3);
    write(&mut full, &one_more, a, 4);
    assert_eq!(
        full.prepare_change(&change("many/7", Some(id(3)), None), a, 5, |_| false),
        Err(RefError::Full)
    );

    let mut deleted = full_table(None, 1);
    write(&mut deleted, &one_more, a, 2);
    write(&mut deleted, &change("one-more", None, None), a, 3);
    assert!(
        deleted.has_excess_tombstones() && deleted.expired_tombstones(a.public(), 4).len() == 1,
        "the oldest tombstone expires"
    );
    let late = TOMBSTONE_LIFETIME_MS + 2;
    assert_eq!(deleted.expired_tombstones(a.public(), late).len(), 1, "the writer keeps its tombstones");
    let expired = deleted.expired_tombstones(b.public(), late);
    assert_eq!(expired.len(), MAX_REFS, "other members expire the tombstones");
    expired.iter().for_each(|name| deleted.remove_tombstone(name));
    assert!(!deleted.has_excess_tombstones() && deleted.get(&"one-more".parse().expect("a name")).is_some());
}

#[test]
fn an_expired_tombstone_neither_revives_nor_deletes_a_name() {
    let [a, b, _] = &*SIGNERS;
    let begin = 1_800_000_000_000;
    let name = "x".parse::<RefName>().expect("a name");
    let [mut writer, mut other, mut absent] = [0; 3].map(|_| Refs::new([0; 32]));
    let live = write(&mut writer, &change("x", Some(id(1)), None), a, begin);
    for refs in [&mut other, &mut absent] {
        refs.merge(&live, begin);
    }
    let deleted = write(&mut writer, &change("x", None, None), a, begin + 1);
    other.merge(&deleted, begin + 1);
    let now = begin + 2 + TOMBSTONE_LIFETIME_MS;
    assert!(writer.expired_tombstones(a.public(), now).is_empty());
    assert_eq!(other.expired_tombstones(b.public(), now), std::slice::from_ref(&name));
    assert_eq!(other.digest(now), writer.digest(now), "expired tombstones do not affect the digest");
    other.remove_tombstone(&name);
    assert_eq!(other.digest(now), writer.digest(now));
    assert_eq!(other.merge(&deleted, now), (Merged::Known, None), "an expired tombstone is not merged");

    // An absent member reintroduces the name, until the writer responds with its tombstone.
    assert_eq!(other.merge(&live, now).0, Merged::New);
    let (to_send, _) = exchange(&other, &writer, 10, now);
    assert!(to_send.iter().map(|state| &state.current.signed).eq([&deleted.signed]));
    assert_eq!(other.merge(&deleted, now).0, Merged::New);
    assert!(other.live(&name).is_none());
    let (to_send, wanted) = exchange(&other, &writer, 10, now);
    assert!(to_send.is_empty() && wanted.is_empty());

    // A name recreated without knowledge of the old one wins against both old records.
    other.remove_tombstone(&name);
    let recreated = write(&mut other, &change("x", Some(id(2)), Some(0)), b, now);
    for refs in [&mut writer, &mut absent] {
        assert_eq!(refs.merge(&recreated, now).0, Merged::New);
    }
    assert_eq!(other.merge(&live, now).0, Merged::Known);
    assert_eq!(other.merge(&deleted, now).0, Merged::Known);
}

fn exchange(from: &Refs, to: &Refs, page: usize, now_ms: u64) -> (Vec<RefState>, Vec<RefState>) {
    let mut to_send = Vec::new();
    let mut wanted = Vec::new();
    let mut after = None;
    loop {
        let digests = from.state_page(after.as_ref(), page, now_ms);
        let last = digests.len() < page;
        let (given, want) = to.compare_states(after.as_ref(), &digests, last, now_ms);
        to_send.extend(given.cloned());
        wanted.extend(want.iter().filter_map(|name| from.get(name)).cloned());
        match digests.last() {
            Some(digest) if !last => after = Some(digest.name.clone()),
            _ => return (to_send, wanted),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    /// Three nodes change three names in any order, with some records lost; pages of any size then bring all
    /// to the same state.
    #[test]
    fn members_converge(
        steps in proptest::collection::vec((0usize..3, 0u8..3, proptest::option::of(0u8..4), 0u64..4, any::<u8>()), 1..40),
        page in 1usize..4,
    ) {
        let mut nodes: Vec<Refs> = (0..3).map(|_| Refs::new([0; 32])).collect();
        let mut now = 0;
        for (node, name, value, tick, delivered) in steps {
            now += tick;
            let wanted = change(&format!("name{name}"), value.map(id), None);
            let Ok(Step::Write(record)) = nodes[node].prepare_change(&wanted, &SIGNERS[node], now, |_| false) else { continue };
            nodes[node].merge(&record, 0);
            for (other, refs) in nodes.iter_mut().enumerate() {
                if other != node && delivered >> other & 1 == 1 {
                    refs.merge(&CheckedRef::check(record.signed.clone(), &[0; 32]).expect("signed"), 0);
                }
            }
        }
        for (from, to) in [(0, 1), (1, 2), (2, 0), (0, 1)] {
            let (give, want) = exchange(&nodes[from], &nodes[to], page, 0);
            for (node, states) in [(from, give), (to, want)] {
                for state in states {
                    if let Some(joined) = nodes[node].preview_join(state, 0) {
                        nodes[node].restore(joined);
                    }
                }
            }
        }
        prop_assert_eq!(nodes[0].digest(0), nodes[1].digest(0));
        prop_assert_eq!(nodes[1].digest(0), nodes[2].digest(0));
        let (give, want) = exchange(&nodes[0], &nodes[1], page, 0);
        prop_assert!(give.is_empty() && want.is_empty());
    }
}

/// Makes a change at the writer, and merges it at another member whose clock says `reader_ms`.
fn replicate(
    (writer, reader): (&mut Refs, &mut Refs),
    id: Option<ObjectId>,
    (writer_ms, reader_ms): (u64, u64),
) {
    let change = Change { name: "x".parse().expect("a name"), id, expect: None };
    let Ok(Step::Write(record)) = writer.prepare_change(&change, &SIGNERS[0], writer_ms, |_| false) else {
        panic!("expected Step::Write");
    };
    writer.merge(&record, writer_ms);
    record.check_numbers(reader_ms).expect("accepted");
    reader.merge(&record, reader_ms);
    assert_eq!(reader.get(&change.name).map(|state| state.current.id()), Some(id));
}

#[test]
fn a_name_that_was_created_under_a_wrong_clock_spreads_and_can_be_deleted() {
    let day = CLOCK_SKEW_MS;
    let now = 1_800_000_000_000;
    for wrong_ms in [now + 2 * day, now + 400 * day, now + 80_000 * day, now - 2 * day, 1] {
        let mut writer = Refs::new([0; 32]);
        let mut reader = Refs::new([0; 32]);
        replicate((&mut writer, &mut reader), Some(id(1)), (wrong_ms, now));
        replicate((&mut writer, &mut reader), Some(id(2)), (now, now));
        replicate((&mut writer, &mut reader), Some(id(3)), (now, wrong_ms));
        replicate((&mut writer, &mut reader), None, (now, now));
        // The tombstone may expire only when a new name would win against it.
        let epoch = reader.all().next().expect("the tombstone").current.record.epoch;
        let days = (0..).map(|days| now + days * day);
        let mut expiry = days.filter(|at| !reader.expired_tombstones(SIGNERS[1].public(), *at).is_empty());
        assert!(initial_epoch(expiry.next().expect("an expiry time")) > epoch, "{wrong_ms}");
    }
}

/// Writes `x` on the branch with this number, and returns the new state.
fn write_on(refs: &mut Refs, branch: usize, id: Option<ObjectId>, now_ms: u64) -> RefState {
    let name = "x".parse().expect("a name");
    let signer = &SIGNERS[branch % 3];
    let branch = Branch::without_quorum(branch as u64);
    let state = refs.successor(&name, id, now_ms, branch, |record| signer.sign(record)).expect("a version");
    refs.restore(state.clone());
    state
}

#[test]
fn the_lineage_tells_a_lagging_member_from_a_diverged_one() {
    let [mut one, mut two] = [0; 2].map(|_| Refs::new([0; 32]));
    let base = write_on(&mut one, 0, Some(id(0)), 10);
    two.restore(base.clone());
    let ahead = (1..50).map(|n| write_on(&mut one, 1, Some(id(n)), 5)).collect::<Vec<_>>().remove(48);
    assert_eq!(base.join(&ahead), ahead, "the base is beyond the history, and the clock was set back");
    assert_eq!(ahead.includes(&base.current), None);
    // A node of 0.14.0 relays only the record. The apparent conflict ends when the lineage arrives.
    assert_eq!(base.join(&ahead.current.clone().into()).join(&ahead), ahead);

    let later = write_on(&mut two, 2, Some(id(99)), 1000);
    let joined = ahead.join(&later);
    let conflicts = [Conflict { loser: ahead.current.clone(), status: ConflictStatus::Open }];
    assert_eq!((&joined.current, &joined.conflicts()[..]), (&later.current, &conflicts[..]));
    one.restore(joined.clone());
    assert_eq!((one.conflicted().count(), one.ambiguous().count()), (1, 1));
    assert!(one.digest(0) == two.digest(0) && one.state_digest(0) != two.state_digest(0));

    let next = write_on(&mut one, 1, None, 2000);
    assert_eq!((next.current.value().version, &next.conflicts()[..]), (51, &conflicts[..]));
    one.restore(next.join(&joined.with_status(ConflictStatus::Dismissed, |_| true)));
    assert_eq!((one.conflicted().count(), one.ambiguous().count()), (0, 0));
}

#[test]
fn a_state_with_many_conflicts_is_bounded_and_survives_encoding() {
    let sides = (0..40).map(|n| write_on(&mut Refs::new([0; 32]), n, Some(id(n as u8)), 10 + n as u64));
    let state = sides.reduce(|a, b| a.join(&b)).expect("a state");
    assert_eq!((state.current.id(), state.conflicts().len()), (Some(id(39)), 32));
    assert_eq!(state.to_signed().check(&[0; 32], 0).as_ref(), Ok(&state));
    let mut stored = [state.encode(), vec![7; 16]].concat();
    assert!(stored.starts_with(&RefState::from(state.current.clone()).encode()), "0.14.0 reads the prefix");
    assert_eq!(RefState::decode_all(&[(&stored, true)], &[0; 32]), [Ok(state.clone())]);
    let in_last_signature = stored.len() - 30;
    stored[in_last_signature] ^= 1;
    assert!(RefState::decode_all(&[(&stored, false)], &[0; 32])[0].is_err());
    let outranked = RefState { current: state.conflicts().remove(5).loser, ..state };
    assert!(outranked.to_signed().check(&[0; 32], 0).is_err());
}

#[test]
fn an_expired_tombstone_does_not_conflict_with_a_new_name() {
    let tombstone = write_on(&mut Refs::new([0; 32]), 0, None, 10);
    let recreated = write_on(&mut Refs::new([0; 32]), 1, Some(id(1)), TOMBSTONE_LIFETIME_MS + 11);
    assert_eq!(tombstone.join(&recreated).conflicts(), []);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn joins_do_not_depend_on_their_order(steps in proptest::collection::vec((0usize..3, 0usize..3, 0u64..30), 1..20)) {
        let mut states = [0, 1, 2].map(|node| write_on(&mut Refs::new([0; 32]), node, Some(id(node as u8)), 1));
        for (n, (node, source, now_ms)) in (3..).zip(steps) {
            let mut refs = Refs::new([0; 32]);
            refs.restore(states[node].join(&states[source]));
            states[node] = write_on(&mut refs, node, Some(id(n)), now_ms);
        }
        let [a, b, c] = &states;
        let all = a.join(b).join(c);
        prop_assert_eq!(&all, &c.join(b).join(a));
        prop_assert_eq!(&all, &all.join(b));
    }
}
