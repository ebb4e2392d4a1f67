//! Tests the choice of paths and their priority.

use super::link::Path;
use super::*;

/// Returns the reads on each of four UDP paths after `reads` were posted.
fn spread(reads: u32, is_in_other_zone: bool) -> Vec<u32> {
    let mut links = Links::new(Arc::default());
    let link = links.get_or_insert(NodeId::from_bytes([1; 32]));
    for id in 0..4 {
        link.paths.push(Path::new(7, id, Fabric::Udp, 0));
        link.set_usable(id, true);
    }
    for _ in 0..reads {
        if let Some(path) = link.least_loaded_path(|| is_in_other_zone) {
            path.outstanding_reads += 1;
        }
    }
    link.paths.iter().map(|path| path.outstanding_reads).collect()
}

#[test]
fn only_a_fast_transfer_between_zones_uses_all_paths() {
    assert_eq!(spread(12, false), [3; 4]);
    assert_eq!(spread(12, true), [0, 0, 0, 12]);
    assert_eq!(spread(20, true), [8, 0, 0, 12]);
    assert_eq!(spread(3_000, true), [512; 4], "a path has a limited number of slots");
}

#[test]
fn a_path_yields_only_without_foreground_reads() {
    let mut links = Links::new(Arc::default());
    let link = links.get_or_insert(NodeId::from_bytes([1; 32]));
    link.paths.push(Path::new(0, 1, Fabric::Udp, 0));
    for (completed, is_background, change) in
        [(0, true, Some(true)), (0, false, Some(false)), (1, true, None), (1, true, Some(true))]
    {
        (0..completed).for_each(|_| link.release_slot(1));
        link.paths[0].outstanding_reads += 1;
        assert_eq!(link.paths[0].record_priority(is_background), change);
    }
}
