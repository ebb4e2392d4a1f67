//! Examples at the edges of the rules: invalid records, wrong clocks, limits and paging.

use super::*;
use crate::signed::SignatureError;

fn check<V: Schema>(signed: Signed, cluster: [u8; 32]) -> Result<(), RecordError> {
    CheckedRecord::<V>::check_all(vec![(signed, false)], &cluster).remove(0).map(drop)
}

fn grants(keys: impl IntoIterator<Item = u8>, version: u64) -> Vec<Signed> {
    keys.into_iter().map(|key| record(key, version, Some(Grant(1)))).collect()
}

#[test]
fn invalid_records_are_rejected() {
    let grant = |value| record(1, NOW_MS, Some(Grant(value)));
    assert_eq!(check::<Grant>(grant(1), CLUSTER), Ok(()));
    assert_eq!(check::<Grant>(grant(1), [1; 32]), Err(RecordError::OtherCluster("1".to_owned())));
    assert_eq!(check::<Grant>(grant(0), CLUSTER), Err(RecordError::Invalid("zero".to_owned())));
    assert_eq!(check::<Grant>(grant(u64::MAX), CLUSTER), Err(RecordError::TooLarge(48)));
    let other_table = check::<Targets>(grant(1), CLUSTER);
    assert_eq!(other_table, Err(SignatureError::Signature(signer(0).public()).into()));
    assert!(Node::<Grant>::with(grants([1], u64::MAX)).database.is_empty(), "it could never be replaced");
}

#[test]
fn a_removal_wins_whatever_the_clocks_say() {
    let lifetime_ms = TOMBSTONE_LIFETIME_MS;
    for (set_ms, clock_ms) in
        [(NOW_MS, 1), (NOW_MS + 10 * lifetime_ms, NOW_MS), (NOW_MS - 2 * lifetime_ms, 1)]
    {
        let policy = record(id(1), set_ms, Some(copies(2)));
        let mut node = Node::with([policy.clone()]);
        assert_eq!(node.table.get(&id(1)), Some(&copies(2)));
        let removal = node.table.sign(CLUSTER, id(1), None, &signer(1), clock_ms).expect("valid");
        assert_eq!(node.merge([removal.signed().clone()], NOW_MS), 1);
        assert_eq!(node.merge([policy, removal.signed().clone()], NOW_MS), 0);
        assert_eq!(node.table.get(&id(1)), None);
        assert!(node.table.writers().eq([signer(1).public()]));
    }
}

#[test]
fn a_future_tombstone_expires_once_the_table_is_half_full() {
    let mut node = Node::<Grant>::with([record::<Grant>(0, NOW_MS + CLOCK_SKEW_MS + 1, None)]);
    node.merge(grants(1..12, NOW_MS), NOW_MS);
    assert!(node.table.expire(NOW_MS).is_empty());
    node.merge(grants([12], NOW_MS), NOW_MS);
    assert_eq!(node.table.expire(NOW_MS), [0]);
}

#[test]
fn a_full_table_accepts_changes_and_gains_space_when_a_tombstone_expires() {
    let mut node = Node::<Grant>::with(grants(0..24, 1));
    let sign = |table: &Table<Grant>, key| table.sign(CLUSTER, key, None, &signer(0), NOW_MS);
    let removal = sign(&node.table, 0).expect("the key exists");
    assert_eq!(node.merge([removal.signed().clone()], NOW_MS), 1);
    assert!(node.table.expire(NOW_MS + TOMBSTONE_LIFETIME_MS).is_empty());
    assert_eq!(sign(&node.table, 24).err(), Some(RecordError::Full { table: "grants", limit: 24 }));
    assert_eq!(node.table.expire(NOW_MS + TOMBSTONE_LIFETIME_MS + 1), [0]);
    assert!(sign(&node.table, 24).is_ok());
}

#[test]
fn pages_of_outdated_records_do_not_hide_a_new_one() {
    let rollouts = |version| (0..250).map(move |number| record(name(number), version, Some(Targets::All)));
    let mut caller = Node::with(rollouts(3));
    let callee = Node::with(rollouts(2).chain([record(name(999), 1, Some(Targets::All))]));
    caller.repair(&callee, false);
    assert_eq!(caller.table.get(&name(999)), Some(&Targets::All));
}

#[test]
fn a_partition_that_exceeds_a_page_blocks_no_other_and_is_pushed() {
    let mut full = Node::<Grant>::with(grants([0, 8, 16, 24, 32, 40, 1], NOW_MS));
    let mut empty = Node::with([]);
    empty.repair(&full, true);
    assert_eq!(empty.table.get(&1), Some(&Grant(1)));
    empty.merge(full.repair(&empty, true), NOW_MS);
    assert!(empty.database == full.database);
}

#[test]
fn a_repair_ends_although_the_callee_keeps_sending() {
    for (version_step, expected_pulls) in [(0, 2), (1, 13)] {
        let mut repair = Repair::<Grant>::default();
        let mut pulls = 0;
        while pulls < 100 && repair.poll_pull(&Table::default(), NOW_MS).is_some() {
            let page = Page { records: grants(0..6, pulls * version_step), digests: None };
            assert_eq!(repair.handle_page(page).len(), Grant::PAGE_RECORDS);
            pulls += 1;
        }
        assert_eq!(pulls, expected_pulls);
    }
}
