//! The limits of this process's control group.

use std::fs;
use std::path::Path;

/// Returns the memory limit, if there is one.
pub fn memory_limit_bytes() -> Option<u64> {
    limit_bytes(Path::new("/sys/fs/cgroup"), &fs::read_to_string("/proc/self/cgroup").ok()?)
}

/// Returns the lowest limit of a cgroup and its ancestors. In a container, `root` can be the cgroup itself.
fn limit_bytes(root: &Path, membership: &str) -> Option<u64> {
    let hierarchy_limit = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let file = if controllers.is_empty() { "memory.max" } else { "memory.limit_in_bytes" };
        let read = |group| fs::read_to_string(root.join(controllers).join(group).join(file)).ok();
        Path::new(group).ancestors().filter_map(|group| read(group)?.trim().parse::<u64>().ok()).min()
    };
    membership.lines().filter_map(hierarchy_limit).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_counts_in_both_cgroup_versions() {
        let root = tempfile::tempdir().expect("a directory");
        for (file, limit) in [
            ("pods/memory.max", "9000\n"),
            ("pods/a/memory.max", "500\n"),
            ("pods/a/velo/memory.max", "max\n"),
            ("memory/memory.limit_in_bytes", "700\n"),
        ] {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            fs::write(path, limit).expect("a file");
        }
        assert_eq!(limit_bytes(root.path(), "0::/pods/a/velo\n"), Some(500));
        assert_eq!(limit_bytes(root.path(), "5:cpu:/x\n4:memory:/host/path\n0::/\n"), Some(700));
        assert_eq!(limit_bytes(root.path(), "0::/other\n"), None);
        assert_eq!(limit_bytes(&root.path().join("pods/a"), "0::/\n"), Some(500), "a cgroup namespace");
    }
}
