//! Tests of walking a log backwards: common history, divergence and invalid signers.

use velo_object::{BlobId, NodeId};
use velo_peers::repository::{Ancestry, Chain, ChainError, Position, Update, VerifiedUpdate};

use crate::sample;

const ONE: NodeId = NodeId::from_bytes([1; 32]);
const TWO: NodeId = NodeId::from_bytes([2; 32]);

/// Appends `count` updates to `base`. The id of each is the hash of its bytes.
fn log(base: &[VerifiedUpdate], count: u64, epoch: u64, signer: NodeId) -> Vec<VerifiedUpdate> {
    let mut links = base.to_vec();
    for _ in 0..count {
        let sequence = links.len() as u64 + 1;
        let earlier =
            links.iter().rev().take(velo_peers::repository::MAX_PREDECESSORS).map(|link| link.id).collect();
        let update = Update { epoch, predecessors: earlier, ..sample::update(sequence) };
        links.push(VerifiedUpdate { id: BlobId::of(&update.encode()), signer, update });
    }
    links
}

fn begin(head: &VerifiedUpdate, writer: NodeId, epoch: u64, seen: Option<u64>) -> Result<Chain, ChainError> {
    let update = sample::update(1);
    Chain::begin(&update.cluster, &update.repository, (writer, epoch), seen, head.clone())
}

/// Walks a log backwards until its relation to `known` is decided.
fn follow(links: &[VerifiedUpdate], known: Option<Position>) -> (Chain, Ancestry) {
    let head = links.last().expect("not empty");
    let mut chain = begin(head, head.signer, head.update.epoch, None).expect("a good head");
    for link in links.iter().rev().skip(1) {
        if chain.ancestry(known) != Ancestry::Undecided {
            break;
        }
        assert_eq!(chain.next_ids().first(), Some(&link.id));
        chain.extend(link.clone()).expect("the one before");
    }
    let meeting = chain.ancestry(known);
    (chain, meeting)
}

fn numbers(chain: &Chain, known: Option<Position>) -> Vec<u64> {
    chain.after(known).map(|link| link.update.sequence).collect()
}

#[test]
fn a_log_is_walked_back_to_the_local_position() {
    let links = log(&[], 20, 5, ONE);
    for known in [0_usize, 1, 7, 19, 20] {
        let position = known.checked_sub(1).map(|at| links[at].position());
        let (chain, meeting) = follow(&links, position);
        assert_eq!(meeting, Ancestry::Continues);
        assert_eq!(numbers(&chain, position), (known as u64 + 1..=20).collect::<Vec<_>>());
    }
}

#[test]
fn diverged_updates_are_undone_one_by_one() {
    let common = log(&[], 3, 5, ONE);
    let mine = log(&common, 4, 5, ONE);
    let theirs = log(&common, 2, 6, TWO);
    let mut known = mine.last().map(VerifiedUpdate::position);
    let mut undone = 0;
    let chain = loop {
        let (chain, meeting) = follow(&theirs, known);
        if meeting == Ancestry::Continues {
            break chain;
        }
        assert_eq!(meeting, Ancestry::Diverged);
        known =
            mine[usize::try_from(known.expect("not at the beginning").sequence - 1).expect("few")].previous();
        undone += 1;
    };
    assert_eq!((undone, numbers(&chain, known)), (4, vec![4, 5]));
}

#[test]
fn wrong_signers_and_foreign_updates_are_rejected() {
    let links = log(&[], 6, 5, ONE);
    let old = &links[2];
    let head = &links[5];
    let replayed = begin(old, ONE, 5, Some(6)).expect_err("an old update");
    assert_eq!(replayed, ChainError::Replayed { found: 3, known: 6 });
    assert!(matches!(begin(head, TWO, 5, None), Err(ChainError::Signer { signer: ONE, epoch: 5, .. })));
    assert!(
        matches!(begin(head, ONE, 4, None), Err(ChainError::Signer { .. })),
        "of an epoch that has not begun"
    );
    begin(head, TWO, 6, None).expect("another node has taken over, and has written nothing yet");

    let mut chain = begin(head, ONE, 5, None).expect("a good head");
    let skipped = chain.extend(links[3].clone()).expect_err("not the one before");
    assert!(matches!(skipped, ChainError::Order { found: 4, expected: 5, .. }), "{skipped}");
    let forged = VerifiedUpdate { signer: TWO, ..links[4].clone() };
    assert!(matches!(chain.extend(forged), Err(ChainError::Signer { signer: TWO, .. })));
    let mut foreign = links[4].clone();
    foreign.update.cluster = [0; 32];
    assert!(matches!(chain.extend(foreign), Err(ChainError::Foreign(_))));
    chain.extend(links[4].clone()).expect("the one before");
}
