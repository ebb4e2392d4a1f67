//! Tests of the definition of a copy, and of the decisions that follow from it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use velo_object::{BlobId, Failure, NodeId, ObjectId, ObjectKind};

use super::*;
use crate::membership::Tenure::{self, Away, Departed, Leaving, Permanent, ShortLived};

fn node(number: usize) -> NodeId {
    NodeId::from_bytes([number as u8; 32])
}

fn id(number: u8) -> ObjectId {
    ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(&[number]) }
}

fn copies(count: u16) -> Demand {
    Demand::of_id(CopyRequirement::new(count, BTreeMap::new()).expect("valid"), Purpose::Policy)
}

/// Returns a count in which the `holders` have kept copies.
fn count(tenures: &[Tenure], holders: &[usize]) -> CopyCount {
    let member = |(number, &tenure): (usize, &Tenure)| Member {
        tenure,
        is_short_lived: tenure == ShortLived,
        takes_content: tenure != Leaving,
        ..Member::permanent(node(number), String::new(), 10)
    };
    let kept = CopyReport { presence: Presence::Pinned, duty: Some(Duty::Kept), ..CopyReport::default() };
    CopyCount {
        members: Arc::new(tenures.iter().enumerate().map(member).collect()),
        reports: holders.iter().map(|holder| (node(*holder), kept)).collect(),
        ..CopyCount::default()
    }
}

fn report_of(count: &mut CopyCount, node: NodeId) -> &mut CopyReport {
    count.reports.entry(node).or_default()
}

fn decide(own: NodeId, demand: &Demand, count: &CopyCount) -> Decision {
    Reviews::new(own, Duration::MAX).handle_count(Instant::now(), id(0), std::slice::from_ref(demand), count)
}

#[test]
fn only_pinned_copies_on_members_that_stay_count() {
    for (tenures, presence, counts, can_spare) in [
        (&[Permanent, Permanent][..], Presence::Pinned, true, true),
        (&[Permanent, Permanent], Presence::Cached, false, true),
        (&[Permanent, Permanent], Presence::InPlace, false, false),
        (&[Permanent, ShortLived], Presence::Pinned, false, false),
        (&[Permanent, Leaving], Presence::Pinned, false, false),
        (&[Leaving, ShortLived], Presence::Pinned, false, false),
        (&[ShortLived, ShortLived], Presence::Pinned, true, true),
        (&[ShortLived, ShortLived, Departed], Presence::Pinned, false, true),
    ] {
        let mut count = count(tenures, &[1]);
        report_of(&mut count, node(1)).presence = presence;
        assert_eq!(count.counted().count(), usize::from(counts), "{tenures:?} {presence:?}");
        assert_eq!(count.can_spare(&node(0)), can_spare, "{tenures:?} {presence:?}");
    }
}

#[test]
fn only_the_absence_of_a_holder_delays_a_repair() {
    for (holder, bystander, orders) in [(Away, Permanent, 0), (Departed, Away, 1), (Leaving, Away, 1)] {
        let now = Instant::now();
        let mut reviews = Reviews::new(node(0), Duration::MAX);
        reviews.schedule(now, id(0));
        reviews.handle_count(now, id(0), &[copies(2)], &count(&[Permanent; 4], &[0, 1]));
        let later =
            count(&[Permanent, holder, bystander, Permanent], if holder.is_up() { &[0, 1] } else { &[0] });
        assert_eq!(reviews.handle_count(now, id(0), &[copies(2)], &later).orders.len(), orders, "{holder:?}");
        reviews.hurry(now, id(0));
        assert_eq!(reviews.handle_count(now, id(0), &[copies(2)], &later).orders.len(), 1, "a caller waits");
    }
}

#[test]
fn the_restart_of_a_holder_starts_a_review() {
    let now = Instant::now();
    let before = count(&[Permanent; 3], &[0, 1]);
    for (restarted, due) in [(2, vec![]), (1, vec![id(0)])] {
        let mut reviews = Reviews::new(node(0), Duration::MAX);
        reviews.schedule(now, id(0));
        reviews.poll_due(now, 1);
        reviews.handle_count(now, id(0), &[copies(2)], &before);
        let restart = |member: &Member| Member {
            started_ms: (member.node == node(restarted)).into(),
            ..member.clone()
        };
        reviews.handle_members(now, &before.members, &before.members.iter().map(restart).collect());
        assert_eq!(reviews.poll_due(now, 1), due);
    }
}

#[test]
fn the_first_permanent_member_of_a_zone_starts_a_review() {
    let now = Instant::now();
    let before = count(&[Permanent; 2], &[0, 1]);
    for (zone, is_short_lived, due) in
        [("", false, vec![]), ("new", true, vec![]), ("new", false, vec![id(0)])]
    {
        let mut reviews = Reviews::new(node(0), Duration::MAX);
        reviews.schedule(now, id(0));
        reviews.poll_due(now, 1);
        reviews.handle_count(now, id(0), &[copies(2)], &before);
        let joined = Member { is_short_lived, ..Member::permanent(node(2), zone.to_owned(), 10) };
        reviews.handle_members(
            now,
            &before.members,
            &before.members.iter().cloned().chain([joined]).collect(),
        );
        assert_eq!(reviews.poll_due(now, 1), due);
    }
}

#[test]
fn two_holders_cannot_rely_on_each_other_or_on_the_origin() {
    let mut count = CopyCount { in_origin: true, ..count(&[Permanent; 3], &[0, 1, 2]) };
    let surplus =
        |count: &CopyCount| (0..3).filter(|own| decide(node(*own), &copies(2), count).is_surplus).count();
    assert_eq!(surplus(&count), 1);
    (0..2).for_each(|holder| report_of(&mut count, node(holder)).is_withdrawn = true);
    assert_eq!(surplus(&count), 0);
}

#[test]
fn a_member_stands_in_for_a_preferred_one_until_that_has_the_version() {
    let demand = Demand { name: "a".parse().ok(), purpose: Purpose::Current, ..copies(1) };
    let mut count = count(&[Permanent; 2], &[0, 1]);
    let preferred = demand.preferred(&count.members)[0];
    let other = if preferred == node(0) { node(1) } else { node(0) };
    assert!(decide(other, &demand, &count).is_surplus);
    *report_of(&mut count, preferred) = CopyReport { duty: Some(Duty::Failing), ..CopyReport::default() };
    assert!(!decide(other, &demand, &count).is_surplus && demand.is_established(&count));
    report_of(&mut count, other).duty = None;
    assert_eq!(decide(preferred, &demand, &count).orders, [other].into());
    assert!(!demand.is_established(&count));
}

#[test]
fn a_member_gets_no_copy_if_it_left_before_the_policy() {
    let away = |number, left_ms| Member {
        tenure: Away,
        left_ms: Some(left_ms),
        ..Member::permanent(node(number), String::new(), 0)
    };
    let demand = Demand { name: "a".parse().ok(), set_ms: 100, ..copies(2) };
    assert_eq!(demand.preferred(&Members::from_iter([away(0, 99), away(1, 101)])), [node(1)]);
}

#[test]
fn fetches_are_limited_for_each_urgency_and_retried() {
    let now = Instant::now();
    let mut keeper = Keeper::default();
    (0..3).for_each(|number| keeper.keep(now, id(number), Urgency::Background, 0));
    let started = Vec::from_iter(std::iter::from_fn(|| keeper.poll_fetch(now)));
    let [(first, _), (second, _)] = started[..] else { panic!("{started:?}") };
    keeper.keep(now, id(9), Urgency::Write, 0);
    assert_eq!(keeper.poll_fetch(now), Some((id(9), Urgency::Write)));

    keeper.release(&first);
    keeper.handle_done(now, &first, Ok(()));
    keeper.handle_done(now, &second, Err(Failure::other("no")));
    assert_eq!([first, second].map(|id| keeper.duty(&id)), [None, Some(Duty::Failing)]);
    assert!(!keeper.needs_pin(&first) && !keeper.needs_pin(&second));
    assert!(keeper.poll_fetch(now).is_some() && keeper.poll_fetch(now).is_none());
    assert_eq!(keeper.poll_fetch(now + Duration::from_secs(3)), Some((second, Urgency::Background)));
}
