//! The cores that this process may use, as hwloc (with the feature `hwloc`) or `/sys` describes them.

use std::fs;

use rustix::thread::{CpuSet, sched_getaffinity};

/// A logical processor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Core {
    /// The kernel's CPU number.
    pub cpu: usize,
    /// The NUMA node, or 0 if unknown.
    pub numa: usize,
    /// Whether it is the second or later hyper-thread of a physical core.
    pub sibling: bool,
}

/// Returns the cores that this process may use, in order of preference for workers. Core 0 and hyper-thread
/// siblings come last.
pub fn cores() -> Vec<Core> {
    let Ok(set) = sched_getaffinity(None) else {
        let count = std::thread::available_parallelism().map_or(1, usize::from);
        return (0..count).map(|cpu| Core { cpu, numa: 0, sibling: false }).collect();
    };
    let mut cores: Vec<_> =
        (0..CpuSet::MAX_CPU).filter(|&cpu| set.is_set(cpu)).map(describe_by_sysfs).collect();
    #[cfg(feature = "hwloc")]
    if let Some(described) = describe_by_hwloc(&cores) {
        cores = described;
    }
    sort_by_preference(&mut cores);
    cores
}

/// Returns the number of the host's processors, including those that this process may not use.
pub fn online_processors() -> Option<usize> {
    count_cpu_list(&fs::read_to_string("/sys/devices/system/cpu/online").ok()?)
}

/// Counts a list such as `0-3,8`.
fn count_cpu_list(list: &str) -> Option<usize> {
    let lengths = list.trim().split(',').map(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some(last.parse::<usize>().ok()?.checked_sub(first.parse().ok()?)? + 1)
    });
    lengths.sum()
}

/// Describes the cores with hwloc. Returns `None` unless it knows all of them.
#[cfg(feature = "hwloc")]
fn describe_by_hwloc(cores: &[Core]) -> Option<Vec<Core>> {
    use hwloc2::{ObjectType, Topology};
    let topology = Topology::new()?;
    let threads = topology.objects_with_type(&ObjectType::PU).ok()?;
    cores
        .iter()
        .map(|core| {
            let thread = threads.iter().find(|thread| thread.os_index() as usize == core.cpu)?;
            let numa = thread.nodeset().map_or(-1, |nodes| nodes.first());
            // The rank counts within the parent, which is the physical core.
            let sibling = thread.sibling_rank() > 0
                && thread.parent().is_some_and(|parent| matches!(parent.object_type(), ObjectType::Core));
            Some(Core { cpu: core.cpu, numa: usize::try_from(numa).unwrap_or(0), sibling })
        })
        .collect()
}

fn sort_by_preference(cores: &mut [Core]) {
    cores.sort_by_key(|core| (core.sibling, core.cpu == 0, core.numa, core.cpu));
}

fn describe_by_sysfs(cpu: usize) -> Core {
    let folder = format!("/sys/devices/system/cpu/cpu{cpu}");
    let siblings = fs::read_to_string(format!("{folder}/topology/thread_siblings_list")).unwrap_or_default();
    let first = siblings.split([',', '-']).next().and_then(|n| n.trim().parse::<usize>().ok());
    let numa = fs::read_dir(&folder).ok().and_then(|entries| {
        entries.flatten().find_map(|entry| entry.file_name().to_str()?.strip_prefix("node")?.parse().ok())
    });
    Core { cpu, numa: numa.unwrap_or(0), sibling: first.is_some_and(|first| first < cpu) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processors_are_counted_in_all_ranges() {
        assert_eq!(["0\n", "0-3,8,10-11\n", "", "3-1"].map(count_cpu_list), [Some(1), Some(7), None, None]);
    }

    #[test]
    fn siblings_and_core_0_come_last() {
        let core = |cpu, sibling| Core { cpu, numa: 0, sibling };
        let mut cores = vec![core(0, false), core(1, true), core(2, false), core(3, true)];
        sort_by_preference(&mut cores);
        assert_eq!(cores.iter().map(|core| core.cpu).collect::<Vec<_>>(), [2, 0, 1, 3]);
    }

    #[cfg(feature = "hwloc")]
    #[test]
    fn hwloc_and_sysfs_agree() {
        let set = sched_getaffinity(None).expect("an affinity");
        let sysfs: Vec<_> =
            (0..CpuSet::MAX_CPU).filter(|&cpu| set.is_set(cpu)).map(describe_by_sysfs).collect();
        assert_eq!(describe_by_hwloc(&sysfs), Some(sysfs));
    }
}
