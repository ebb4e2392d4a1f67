use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::*;

const BLOCK: usize = 8 * SECTOR_BYTES;
static DATA: [[u8; BLOCK]; 4] = [[1; BLOCK], [2; BLOCK], [3; BLOCK], [4; BLOCK]];
const HARMLESS: Probabilities = Probabilities { drop: 0.0, tear: 0.0, reorder: 0.0 };

/// A write that fills a block with a value from 1 to 4.
fn fill(block: usize, value: usize) -> Write<'static> {
    Write { offset_bytes: block * BLOCK, bytes: &DATA[value - 1] }
}

/// The value of each sector of the first two blocks. No sector may have two values.
fn sectors(flushed: &[Write<'_>], landed: &[Write<'_>]) -> Vec<u8> {
    let mut image = Image::default();
    image.apply(flushed);
    image.apply(landed);
    let sectors = image.bytes()[..2 * BLOCK].chunks(SECTOR_BYTES);
    sectors
        .inspect(|sector| assert_eq!(**sector, [sector[0]; SECTOR_BYTES]))
        .map(|sector| sector[0])
        .collect()
}

/// The results of many cuts over two flushed blocks of ones.
fn outcomes(unflushed: &[Write<'_>], odds: Probabilities) -> Vec<(Vec<u8>, Faults)> {
    let mut random = StdRng::seed_from_u64(1);
    let cuts = (0..100).map(|_| cut_power(unflushed, odds, &mut random));
    cuts.map(|(landed, faults)| (sectors(&[fill(0, 1), fill(1, 1)], &landed), faults)).collect()
}

#[test]
fn without_faults_the_last_write_wins() {
    for (found, faults) in outcomes(&[fill(0, 2), fill(0, 3)], HARMLESS) {
        assert_eq!((found, faults), ([[3; 8], [1; 8]].concat(), Faults::default()));
    }
}

#[test]
fn any_subset_of_the_writes_is_dropped() {
    let mut seen = HashSet::new();
    for (found, faults) in outcomes(&[fill(0, 2), fill(1, 2)], Probabilities { drop: 0.5, ..HARMLESS }) {
        let blocks = [found[0], found[8]];
        assert_eq!(found, blocks.map(|value| [value; 8]).concat());
        assert_eq!(faults.dropped, blocks.iter().filter(|value| **value == 1).count());
        assert_eq!(faults.reordered, usize::from(blocks == [1, 2]));
        seen.insert(blocks);
    }
    assert_eq!(seen.len(), 4);
}

#[test]
fn an_earlier_write_can_overwrite_a_later_one() {
    let found = outcomes(&[fill(0, 2), fill(0, 3)], Probabilities { reorder: 1.0, ..HARMLESS });
    let found: HashSet<_> = found.iter().map(|(found, faults)| (found[0], faults.reordered)).collect();
    assert_eq!(found, HashSet::from([(3, 0), (2, 1)]));
}

#[test]
fn a_torn_write_has_some_whole_sectors() {
    let found = outcomes(&[fill(0, 2)], Probabilities { tear: 1.0, ..HARMLESS });
    for (found, faults) in &found {
        assert!(found[..8].contains(&1) && found[..8].contains(&2) && found[8..] == [1; 8], "{found:?}");
        assert_eq!(faults.torn, 1);
    }
    let any = |shape: fn(&[u8]) -> bool| found.iter().any(|(found, _)| shape(&found[..8]));
    assert!(any(|block| block.is_sorted()), "only the end was written");
    assert!(any(|block| block.iter().rev().is_sorted()), "only the start was written");
    assert!(any(|block| !block.is_sorted() && !block.iter().rev().is_sorted()), "a gap");
}

fn record() -> Vec<Epoch<'static>> {
    vec![
        Epoch { writes: vec![fill(0, 1), fill(1, 1)], end: 10 },
        Epoch { writes: vec![fill(0, 2), fill(1, 2)], end: 20 },
        Epoch { writes: vec![fill(0, 3), fill(0, 4)], end: 30 },
        Epoch { writes: Vec::new(), end: 40 },
    ]
}

#[test]
fn chosen_images_differ_and_keep_what_was_flushed() {
    let epochs = record();
    let choose = |seed| choose(&epochs, 11..=30, &[5, 21], 60, &mut StdRng::seed_from_u64(seed));
    let cuts = choose(1);
    let mut medium = Medium::new(&epochs);
    let mut seen = HashSet::new();
    for cut in &cuts {
        let flushed = Write { offset_bytes: 0, bytes: &medium.before(cut.epoch).bytes()[..2 * BLOCK] };
        let found = sectors(&[flushed], &cut.landed);
        let allowed = [0..=0, 1..=2, 2..=4][cut.epoch].clone();
        assert!(cut.epoch > 0 && found.iter().all(|value| allowed.contains(value)), "{found:?}");
        seen.insert(found);
    }
    assert_eq!((cuts.len(), seen.len()), (60, 60));
    assert!(cuts.iter().any(|cut| cut.epoch == 2 && cut.landed.is_empty()), "the acknowledgement's cut");
    assert!(cuts == choose(1) && cuts != choose(2));
}

#[test]
fn a_record_with_few_images_gives_no_duplicates() {
    let epochs = [Epoch { writes: vec![Write { offset_bytes: 0, bytes: &[1; SECTOR_BYTES] }], end: 10 }];
    assert_eq!(choose(&epochs, 0..=10, &[], 5, &mut StdRng::seed_from_u64(1)).len(), 2);
}
