//! A tenant's cgroups, in version 1 or 2. The resource limits of the caller continue to apply.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};

use crate::systemd::{self, Scope};
use crate::tenant::Limits;

const CPU_PERIOD_US: f64 = 100_000.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Version {
    V1,
    V2,
}

/// The settings of one controller.
struct Limit {
    controller: &'static str,
    dir: PathBuf,
    files: Vec<(&'static str, String)>,
}

/// The planned cgroups of a tenant.
#[derive(Default)]
pub struct Cgroups {
    limits: Vec<Limit>,
    /// The scope that must run before the cgroups are created.
    pub scope: Option<Scope>,
}

impl Cgroups {
    /// Chooses the directories. Fails if the host cannot enforce a limit.
    pub fn plan(limits: &Limits) -> Result<Self> {
        let quota_us = limits.cpus.map(|cpus| (cpus * CPU_PERIOD_US).round() as u64);
        let values =
            [("memory", limits.memory_bytes), ("cpu", quota_us), ("pids", limits.pids.map(u64::from))];
        let mut values: Vec<_> =
            values.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
        if values.is_empty() {
            return Ok(Self::default());
        }
        let mounts = read("/proc/self/mountinfo");
        let membership = read("/proc/self/cgroup");
        let own = |controller| own_cgroup(&mounts, &membership, controller);
        let in_v2: Vec<_> =
            values.iter().map(|(name, _)| *name).filter(|name| own(Some(name)).is_none()).collect();
        let name = format!("velo-run-{:016x}", getrandom::u64().map_err(|error| anyhow!("{error}"))?);
        let refusal = |controller: &str| format!("cannot enforce the {controller} limit");
        let mut v2_dir = limits.parent.clone();
        let mut scope = None;
        if let Some(parent) = &limits.parent {
            for &(controller, _) in &values {
                ensure!(
                    delegates(parent, &[controller]),
                    "{}: {}/cgroup.subtree_control does not list this controller",
                    refusal(controller),
                    parent.display()
                );
            }
        } else if !in_v2.is_empty()
            && let Some(caller) = own(None)
        {
            let planned = Scope::beside(&caller, &name);
            let parent = v2_parent(&caller, &in_v2, planned.as_ref().map(|scope| scope.slice.as_path()))
                .with_context(|| refusal(&in_v2.join(" and ")))?;
            if let Some(inherited) = v2_inherited_pids(&caller, &parent) {
                values.retain(|(name, _)| *name != "pids");
                values.push(("pids", limits.pids.map_or(inherited, |pids| inherited.min(u64::from(pids)))));
            }
            scope = planned.filter(|scope| scope.slice == parent);
            v2_dir = Some(scope.as_ref().map_or(parent, Scope::dir));
        }
        let has_swap = read("/proc/swaps").lines().count() > 1;
        let plan = |&(controller, value): &(&'static str, u64)| -> Result<Limit> {
            let (version, parent) = match (own(Some(controller)), &v2_dir) {
                (Some(dir), _) if limits.parent.is_none() => (Version::V1, dir),
                (_, Some(dir)) => (Version::V2, dir.clone()),
                _ => bail!("{}: no mounted cgroup has this controller", refusal(controller)),
            };
            Ok(Limit {
                controller,
                dir: parent.join(&name),
                files: settings(version, controller, value, has_swap),
            })
        };
        Ok(Self { limits: values.iter().map(plan).collect::<Result<_>>()?, scope })
    }

    /// Returns the directories. Controllers can share one.
    pub fn dirs(&self) -> impl Iterator<Item = &Path> {
        self.limits.iter().map(|limit| &*limit.dir)
    }

    /// Returns the paths that show a tenant its limits, each with its path in the tenant. Node, Java and Go size their heaps and
    /// thread pools by them. Without a cgroup of its own, a tenant sees the limits of the caller.
    pub fn views(&self) -> Vec<(PathBuf, PathBuf)> {
        const FILES: [(&str, &[&str]); 2] = [
            ("memory", &["memory.max", "memory.high", "memory.limit_in_bytes", "memory.soft_limit_in_bytes"]),
            ("cpu", &["cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"]),
        ];
        let mounts = read("/proc/self/mountinfo");
        let membership = read("/proc/self/cgroup");
        let own = |controller| own_cgroup(&mounts, &membership, controller);
        let root = Path::new("/sys/fs/cgroup");
        let place = |controller| {
            if own(Some(controller)).is_some() { root.join(controller) } else { root.to_owned() }
        };
        let mut views =
            Vec::from_iter(self.limits.iter().map(|limit| (limit.dir.clone(), place(limit.controller))));
        views.dedup();
        for (controller, files) in FILES {
            let is_hidden = views.iter().any(|(_, dest)| place(controller).starts_with(dest));
            let Some(dir) = own(Some(controller)).or_else(|| own(None)).filter(|_| !is_hidden) else {
                continue;
            };
            let is_limit = |file: &&&str| {
                read(dir.join(file))
                    .split_whitespace()
                    .next()
                    .and_then(|value| value.parse::<u64>().ok())
                    .is_some_and(|value| value < 1 << 62)
            };
            if files.iter().filter(|file| !file.contains("period")).any(|file| is_limit(&file)) {
                views.extend(
                    files
                        .iter()
                        .map(|file| (dir.join(file), place(controller).join(file)))
                        .filter(|(file, _)| file.exists()),
                );
            }
        }
        views
    }

    /// Creates the cgroups. The watchdog removes them, and is the only process of the scope so far.
    pub fn create(&self, watchdog_pid: u32) -> Result<()> {
        for Limit { controller, dir, files } in &self.limits {
            let create = || {
                if let Some(scope) = self.scope.as_ref().filter(|scope| dir.starts_with(scope.dir())) {
                    scope.enable(controller, watchdog_pid)?;
                }
                fs::create_dir_all(dir).context(
                    "it needs root, or a cgroup that is delegated to this user. With cgroups v2, start with \
                     `systemd-run --user --scope velo run`",
                )?;
                files.iter().try_for_each(|(file, value)| {
                    ensure!(dir.join(file).exists(), "the kernel has no {file}");
                    fs::write(dir.join(file), value)
                        .with_context(|| format!("the kernel refuses {file} = {value}"))
                })
            };
            create()
                .with_context(|| format!("cannot enforce the {controller} limit in {}", dir.display()))?;
        }
        Ok(())
    }

    /// Whether the kernel has killed a process for lack of memory.
    pub fn ran_out_of_memory(&self) -> bool {
        let mut events = self
            .dirs()
            .flat_map(|dir| ["memory.events", "memory.oom_control"].map(|file| read(dir.join(file))));
        events.any(|text| {
            text.lines().filter_map(|line| line.strip_prefix("oom_kill ")).any(|count| count != "0")
        })
    }
}

fn read(path: impl AsRef<Path>) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

fn settings(version: Version, controller: &str, value: u64, has_swap: bool) -> Vec<(&'static str, String)> {
    let value = value.to_string();
    let with_swap = |memory, swap| if has_swap { vec![memory, swap] } else { vec![memory] };
    match (controller, version) {
        ("memory", Version::V1) => {
            with_swap(("memory.limit_in_bytes", value.clone()), ("memory.memsw.limit_in_bytes", value))
        }
        ("memory", Version::V2) => with_swap(("memory.max", value), ("memory.swap.max", "0".into())),
        ("cpu", Version::V1) => {
            vec![("cpu.cfs_period_us", CPU_PERIOD_US.to_string()), ("cpu.cfs_quota_us", value)]
        }
        ("cpu", Version::V2) => vec![("cpu.max", format!("{value} {CPU_PERIOD_US}"))],
        _ => vec![("pids.max", value)],
    }
}

/// Returns the directory of this process's cgroup for a controller of version 1, or else for version 2.
fn own_cgroup(mountinfo: &str, membership: &str, controller: Option<&str>) -> Option<PathBuf> {
    let is_listed = |list: &str| list.split(',').any(|name| name == controller.unwrap_or_default());
    let mut lines = membership.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let (_, path) = lines.find(|(controllers, _)| is_listed(controllers))?;
    mountinfo.lines().find_map(|line| {
        let fields: Vec<_> = line.split(' ').collect();
        let [_, _, _, root, mount_point, .., kind, _, options] = fields[..] else { return None };
        let is_match =
            if controller.is_some() { kind == "cgroup" && is_listed(options) } else { kind == "cgroup2" };
        Some(Path::new(mount_point).join(Path::new(path).strip_prefix(root).ok().filter(|_| is_match)?))
    })
}

fn delegates(dir: &Path, controllers: &[&str]) -> bool {
    let enabled = read(dir.join("cgroup.subtree_control"));
    controllers.iter().all(|controller| enabled.split_whitespace().any(|name| name == *controller))
}

/// Returns the nearest cgroup that delegates the controllers. In version 2, one with processes cannot do so.
/// The search ends at `slice`, where systemd can create one, and fails at a cgroup with limits, which the
/// tenant must not leave.
fn v2_parent(own: &Path, controllers: &[&str], slice: Option<&Path>) -> Result<PathBuf> {
    let has_limits = |dir: &Path| {
        let files = [
            "memory.max",
            "memory.high",
            "memory.swap.max",
            "cpu.max",
            "cpuset.cpus",
            "cpuset.mems",
            "io.max",
        ];
        files.iter().any(|file| read(dir.join(file)).starts_with(|c: char| c.is_ascii_digit()))
    };
    for dir in own.ancestors() {
        let is_managed = slice.is_some() && systemd::is_managed(dir);
        if Some(dir) == slice || (!is_managed && delegates(dir, controllers)) {
            return Ok(dir.to_owned());
        }
        ensure!(
            !has_limits(dir),
            "the tenant would escape the limits of {}, which does not delegate its controllers. Set those \
             limits on a parent such as its slice, or name a cgroup with --cgroup",
            dir.display()
        );
    }
    bail!("no cgroup above this process enables it in cgroup.subtree_control. Name one with --cgroup")
}

/// Returns the lowest process limit of the cgroups that the tenant leaves. It is copied instead of ending the
/// search, because systemd gives one to almost every unit.
fn v2_inherited_pids(own: &Path, parent: &Path) -> Option<u64> {
    let left = own.ancestors().take_while(|dir| *dir != parent);
    left.filter_map(|dir| read(dir.join("pids.max")).trim().parse::<u64>().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_own_cgroup_in_both_versions() {
        let mounts = "1 0 0:1 /pod /cg/cpu rw shared:1 - cgroup cgroup rw,cpu,cpuacct\n2 0 0:2 / /cg/v2 rw - cgroup2 none rw";
        let own = |controller| own_cgroup(mounts, "2:cpu,cpuacct:/pod/a\n0::/b:c", controller);
        assert_eq!(own(Some("cpu")), Some("/cg/cpu/a".into()));
        assert_eq!(own(None), Some("/cg/v2/b:c".into()));
        assert_eq!(own(Some("memory")), None);
    }

    #[test]
    fn a_tenant_stays_within_the_limits_of_its_caller() {
        let slice = tempfile::tempdir().unwrap();
        let own = slice.path().join("scope");
        fs::create_dir(&own).unwrap();
        fs::write(slice.path().join("cgroup.subtree_control"), "cpuset memory\n").unwrap();
        fs::write(own.join("memory.max"), "max\n").unwrap();
        assert_eq!(v2_parent(&own, &["memory"], None).unwrap(), slice.path());
        assert!(v2_parent(&own, &["memory", "cpu"], None).is_err());
        assert_eq!(v2_parent(&own, &["cpu"], Some(slice.path())).unwrap(), slice.path());
        fs::write(slice.path().join("pids.max"), "10\n").unwrap();
        for (text, inherited) in [("max\n", None), ("50\n", Some(50))] {
            fs::write(own.join("pids.max"), text).unwrap();
            assert_eq!(v2_inherited_pids(&own, slice.path()), inherited);
        }
        for (file, limit) in
            [("memory.max", "4096\n"), ("memory.swap.max", "0\n"), ("io.max", "8:0 rbps=9\n")]
        {
            fs::write(own.join(file), limit).unwrap();
            for slice in [None, Some(slice.path())] {
                assert!(v2_parent(&own, &["memory"], slice).is_err(), "{file}");
            }
            fs::remove_file(own.join(file)).unwrap();
        }
    }
}
