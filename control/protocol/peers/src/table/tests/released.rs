//! Compares records, digests and messages with hashes that the code of release 0.15.0 has computed.

use super::*;
use crate::messages::encode;
use crate::table_messages::Messages;

/// The time at which half of the tombstones of [`sample`] have expired.
const LATER_MS: u64 = NOW_MS + TOMBSTONE_LIFETIME_MS + 300;

/// Returns 600 keys, each written by two members in the same millisecond. Every third is a tombstone.
fn sample<V: Schema>(key: fn(u16) -> V::Key, value: &V) -> Node<V> {
    let mut node = Node::with([]);
    for signer in [signer(0), signer(1)] {
        let sign = |number: u16| {
            let value = (!number.is_multiple_of(3)).then(|| value.clone());
            let record =
                Table::default().sign(CLUSTER, key(number), value, &signer, NOW_MS + u64::from(number));
            record.expect("valid").signed().clone()
        };
        node.merge((0..600).map(sign), NOW_MS);
    }
    node
}

fn hash(message: &impl Serialize) -> String {
    blake3::hash(&encode(message)).to_hex()[..32].to_owned()
}

#[test]
fn policies_match_release_0_15_0() {
    let table = sample(id, &copies(2)).table;
    assert_eq!(hash(&Table::<CopyRequirement>::default().digest(NOW_MS)), "efb0631ac7422cec90b9a55c08cea17c");
    assert_eq!(hash(&table.digest(NOW_MS)), "b6152ceb50150496de00a0dac69cddc8");
    assert_eq!(hash(&table.digest(LATER_MS)), "a2de76903ca960c20b6c6465b0795875");
    assert_eq!(
        hash(&CopyRequirement::pull_request(table.digests(NOW_MS))),
        "08f8b8711638a284de95332f54f9685f"
    );
    let page = table.page(&table.digests(NOW_MS), LATER_MS);
    assert_eq!(hash(&CopyRequirement::push_requests(page)), "64beaa92037c8287bd443d80893e7b64");
}

#[test]
fn rollouts_match_release_0_15_0() {
    let Node { table, database } = sample(name, &Targets::Copies(copies(2)));
    assert_eq!(hash(&Targets::pull_request(table.digests(NOW_MS))), "8feb31a91c3c54b7ff84050b1613a7b5");
    assert_eq!(hash(&Targets::pull_request(table.digests(LATER_MS))), "16eb09f9bf459e0d03be5be69c143be4");
    assert_eq!(
        hash(&Targets::push_requests(vec![database[&name(599)].clone()])),
        "b2255ea13d137e270f57fb535619ed6c"
    );
}
