//! Seeded property tests. A failure prints its seed, which determines the whole run.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const SEEDS: u64 = 50;
const NODES: usize = 4;

#[derive(Clone)]
enum Message {
    Push(Vec<Signed>),
    Pull { caller: usize, digests: Vec<Digest> },
    Page(Page),
}

/// Writes on nodes with different clocks, while messages are lost, reordered and duplicated, and nodes
/// restart. After two rounds of repairs, each node must have the highest record of each key.
fn converges<V: Schema>(has_digests: bool, generate: impl Fn(&mut StdRng) -> (V::Key, V)) {
    let signers: Vec<Signer> = (0..).take(NODES).map(signer).collect();
    for seed in 0..SEEDS {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut nodes: [Node<V>; NODES] = std::array::from_fn(|_| Node::with([]));
        let mut repairs: [Option<Repair<V>>; NODES] = Default::default();
        let mut network: Vec<(usize, Message)> = Vec::new();
        let mut written = Vec::new();
        for _ in 0..400 {
            let mut at = rng.random_range(0..NODES);
            let mut continues_repair = false;
            match rng.random_range(0..20) {
                0..3 => {
                    let (key, value) = generate(&mut rng);
                    let value = rng.random_bool(0.8).then_some(value);
                    let clock_ms = NOW_MS + rng.random_range(0..4);
                    let record =
                        nodes[at].table.sign(CLUSTER, key, value, &signers[at], clock_ms).expect("valid");
                    let records = vec![record.signed().clone()];
                    nodes[at].merge(records.clone(), NOW_MS);
                    network.extend((0..NODES).map(|to| (to, Message::Push(records.clone()))));
                    written.push(record);
                }
                3 => {
                    let digests = nodes[at].table.digests(NOW_MS);
                    nodes[at].restart();
                    repairs[at] = None;
                    assert_eq!(nodes[at].table.digests(NOW_MS), digests, "seed {seed}");
                }
                4 => {
                    repairs[at] = Some(Repair::default());
                    continues_repair = true;
                }
                _ if network.is_empty() => {}
                fault => {
                    let (to, message) = network.swap_remove(rng.random_range(0..network.len()));
                    match fault {
                        5..10 => continue,
                        10..12 => network.push((to, message.clone())),
                        _ => {}
                    }
                    at = to;
                    match (message, &mut repairs[at]) {
                        (Message::Push(records), _) => _ = nodes[at].merge(records, NOW_MS),
                        (Message::Pull { caller, digests }, _) => {
                            network.push((caller, Message::Page(nodes[at].respond(&digests, has_digests))));
                        }
                        (Message::Page(page), Some(repair)) => {
                            nodes[at].merge(repair.handle_page(page), NOW_MS);
                            continues_repair = true;
                        }
                        (Message::Page(_), None) => {}
                    }
                }
            }
            if let Some(mut repair) = repairs[at].take_if(|_| continues_repair) {
                let message = match repair.poll_pull(&nodes[at].table, NOW_MS) {
                    Some(digests) => {
                        repairs[at] = Some(repair);
                        Message::Pull { caller: at, digests }
                    }
                    None => Message::Push(repair.finish(&nodes[at].table, NOW_MS)),
                };
                network.push(((at + 1) % NODES, message));
            }
        }
        let [first, others @ ..] = &mut nodes;
        others.iter().for_each(|other| drop(first.repair(other, has_digests)));
        others.iter_mut().for_each(|other| drop(other.repair(first, has_digests)));

        written.sort_by(|a, b| (V::rank(a), a.signed().digest()).cmp(&(V::rank(b), b.signed().digest())));
        let mut expected = BTreeMap::new();
        expected.extend(written.iter().map(|record| (record.key.clone(), record.signed().clone())));
        for node in &nodes {
            assert!(node.database == expected, "seed {seed}");
            assert_eq!(node.table.digest(NOW_MS), nodes[0].table.digest(NOW_MS), "seed {seed}");
            assert_eq!(node.table.page(&nodes[0].table.digests(NOW_MS), NOW_MS), [], "seed {seed}");
        }
    }
}

#[test]
fn policies_converge() {
    converges(true, |rng| (id(rng.random_range(0..20)), copies(rng.random_range(1..9))));
}

#[test]
fn rollouts_converge() {
    converges(false, |rng| (name(rng.random_range(0..20)), Targets::Copies(copies(rng.random_range(1..9)))));
}

#[test]
fn retention_rules_converge() {
    converges(false, |rng| {
        let pattern = format!("runs/{}*", rng.random_range(0..20)).parse().expect("a prefix");
        (pattern, crate::retention::Rule { versions: rng.random_range(1..9), age_ms: 0 })
    });
}

#[test]
fn backup_policies_converge() {
    converges(true, |rng| {
        let pattern = format!("runs/{}*", rng.random_range(0..20)).parse().expect("a prefix");
        (pattern, crate::backup::BackupPolicy { ack: rng.random() })
    });
}

#[test]
fn placements_converge() {
    use crate::replication::rollout::{Placement, Targets};
    converges(false, |rng| {
        let pattern = format!("runs/{}*", rng.random_range(0..20)).parse().expect("a prefix");
        (pattern, Placement { targets: Targets::All, ack: rng.random_range(0..9) })
    });
}

#[test]
fn a_table_with_small_pages_and_another_merge_rule_converges() {
    converges(true, |rng| (rng.random_range(0..24), Grant(rng.random_range(1..9))));
}

fn random_grants(rng: &mut StdRng, keys: u8) -> Vec<Signed> {
    let count = rng.random_range(0..40);
    let grant = |_| {
        let value = rng.random_bool(0.7).then_some(Grant(1));
        record(rng.random_range(0..keys), NOW_MS + rng.random_range(0..10), value)
    };
    (0..count).map(grant).collect()
}

#[test]
fn one_repair_equalises_two_tables_and_pushes_only_new_records() {
    for seed in 0..SEEDS {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut caller = Node::<Grant>::with(random_grants(&mut rng, 24));
        let mut callee = Node::with(random_grants(&mut rng, 24));
        let pushed = caller.repair(&callee, true);
        assert_eq!(pushed.len(), callee.merge(pushed, NOW_MS), "seed {seed}");
        assert!(caller.database == callee.database, "seed {seed}");
    }
}

#[test]
fn members_agree_whether_or_not_they_have_removed_expired_tombstones() {
    for seed in 0..SEEDS {
        let records = random_grants(&mut StdRng::seed_from_u64(seed), 24);
        let late = Node::<Grant>::with(records.clone());
        let mut prompt = Node::<Grant>::with(records);
        for now_ms in (0..=10).map(|step| NOW_MS + TOMBSTONE_LIFETIME_MS + step) {
            prompt.table.expire(now_ms);
            assert_eq!(prompt.merge(late.database.values().cloned(), now_ms), 0, "seed {seed}");
            assert_eq!(prompt.table.digests(now_ms), late.table.digests(now_ms), "seed {seed}");
            assert_eq!(prompt.table.page(&[], now_ms), late.table.page(&[], now_ms), "seed {seed}");
            assert!(prompt.table.iter().eq(late.table.iter()), "seed {seed}");
        }
        assert_eq!(prompt.table.records.len(), late.table.iter().count(), "seed {seed}");
        assert!(prompt.table.expiries.is_empty(), "seed {seed}");
    }
}

#[test]
fn batches_fill_a_table_exactly_to_its_limit() {
    for seed in 0..SEEDS {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut node = Node::<Grant>::with([]);
        let mut keys = BTreeSet::new();
        for _ in 0..3 {
            let batch = random_grants(&mut rng, 60);
            keys.extend(checked::<Grant>(batch.clone()).iter().map(|record| record.key));
            node.merge(batch, NOW_MS);
            assert_eq!(node.database.len(), keys.len().min(Grant::MAX_RECORDS), "seed {seed}");
        }
    }
}
