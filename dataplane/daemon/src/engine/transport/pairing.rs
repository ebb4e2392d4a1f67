//! Decides which local RDMA port connects to which port of a peer.
//!
//! GPU hosts usually have one network for each card, called a rail, or at least one switch. InfiniBand and EFA do not
//! reveal which ports share it, but equal hosts have each rail in the same place.

use velo_fabric::rdma::device::Reach;

use crate::session::rails::PortTraits;

/// Returns the traits of a host's ports from their rates and NUMA nodes. A port that has never been up counts as one of
/// the fastest, so that it does not shift the others.
pub(super) fn traits(ports: &[(Option<u64>, Option<usize>)]) -> Vec<PortTraits> {
    let fastest = ports.iter().filter_map(|(rate, _)| *rate).max();
    let megabits = |rate: Option<u64>| (rate.or(fastest).unwrap_or(0) / 125_000) as u32;
    let describe = |(index, &(rate, numa)): (usize, &(Option<u64>, Option<usize>))| PortTraits {
        rail: ports[..index].iter().filter(|(other, _)| megabits(*other) == megabits(rate)).count() as u8,
        megabits: megabits(rate),
        numa: numa.and_then(|node| node.try_into().ok()),
    };
    ports.iter().enumerate().map(describe).collect()
}

/// Returns pairs of a local and a remote index, with each port in at most one. `reach` tells how two ports reach
/// each other, if at all.
pub(super) fn pair_ports(
    local: &[PortTraits],
    remote: &[PortTraits],
    reach: impl Fn(usize, usize) -> Option<Reach>,
) -> Vec<(usize, usize)> {
    let mut candidates = Vec::new();
    for (local_index, ours) in local.iter().enumerate() {
        for (remote_index, theirs) in remote.iter().enumerate() {
            let distance = ours.rail.abs_diff(theirs.rail);
            let mismatch =
                (ours.megabits != theirs.megabits, distance > 0, ours.numa != theirs.numa, distance);
            candidates.extend(
                reach(local_index, remote_index).map(|reach| (reach, mismatch, local_index, remote_index)),
            );
        }
    }
    candidates.sort_unstable();
    let mut pairs: Vec<(usize, usize)> = Vec::new();
    for (.., local_index, remote_index) in candidates {
        if pairs.iter().all(|pair| pair.0 != local_index && pair.1 != remote_index) {
            pairs.push((local_index, remote_index));
        }
    }
    pairs.sort_unstable();
    pairs
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns ports with these rates in Gbit/s, of which half are on each NUMA node.
    fn host(gigabits: &[u64]) -> Vec<PortTraits> {
        let port = |(index, rate): (usize, &u64)| {
            ((*rate > 0).then_some(rate * 125_000_000), Some(2 * index / gigabits.len()))
        };
        traits(&gigabits.iter().enumerate().map(port).collect::<Vec<_>>())
    }

    #[test]
    fn equal_hosts_pair_equal_rails_even_if_one_is_down() {
        let all = host(&[400; 8]);
        let with_gap = host(&[400, 0, 400, 400, 400, 400, 400, 400]);
        let offered = [&with_gap[..1], &with_gap[2..]].concat();
        let pairs = pair_ports(&all, &offered, |_, _| Some(Reach::Direct));
        assert_eq!(pairs.len(), 7);
        assert!(
            pairs.iter().all(|(local, remote)| *local == usize::from(offered[*remote].rail)),
            "{pairs:?}"
        );
    }

    #[test]
    fn a_slow_card_pairs_with_a_slow_card_and_shifts_no_rail() {
        let pairs = pair_ports(&host(&[100, 400, 400]), &host(&[400, 400, 100]), |_, _| Some(Reach::Direct));
        assert_eq!(pairs, [(0, 2), (1, 0), (2, 1)]);
    }

    #[test]
    fn subnets_decide_before_positions() {
        let reach = |local, remote| Some(if local + remote == 3 { Reach::Direct } else { Reach::LinkLocal });
        assert_eq!(pair_ports(&host(&[400; 4]), &host(&[400; 4]), reach), [(0, 3), (1, 2), (2, 1), (3, 0)]);
        assert_eq!(
            pair_ports(&host(&[400; 4]), &host(&[400]), |local, _| (local == 2).then_some(Reach::Routed)),
            [(2, 0)]
        );
    }

    #[test]
    fn without_an_equal_rail_the_numa_node_decides() {
        let local = host(&[400; 8]);
        let remote = host(&[400; 8]);
        assert_eq!(pair_ports(&[local[3], local[7]], &remote[4..5], |_, _| Some(Reach::Direct)), [(1, 0)]);
    }
}
