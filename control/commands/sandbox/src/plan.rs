//! Translates a [`Tenant`] into setup steps and arguments of bubblewrap.
//!
//! The steps mount a tmpfs and work inside it with relative paths, so that no path of the user becomes part
//! of a mount option.

use std::collections::HashSet;
use std::ffi::{CString, OsStr, c_ulong};
use std::fs::File;
use std::io::{Seek, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Component, Path, PathBuf};
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use rustix::fs::{MemfdFlags, SealFlags, StatVfsMountFlags};
use rustix::process::{getegid, geteuid};

use crate::cgroup::Cgroups;
use crate::setup::{self, Step};
use crate::tenant::{Access, Mount, Tenant};
use crate::terminal::Terminal;
use crate::writes::{self, Layer};
use crate::{host, seccomp};

const ISOLATION: &str = "--unshare-ipc --unshare-pid --unshare-uts --unshare-cgroup-try --die-with-parent --new-session --cap-drop ALL --hostname tenant";
/// The capabilities with which root uses the files of another user. They have no effect in a user namespace of one id.
const FILE_CAPABILITIES: [&str; 4] = ["--cap-add", "CAP_DAC_OVERRIDE", "--cap-add", "CAP_FOWNER"];
/// A single file up to this size is a copy in memory. Larger files are read-only, and share their pages between tenants.
const MAX_COPIED_BYTES: u64 = 1 << 20;
const NO_PRIVILEGES: c_ulong = libc::MS_NOSUID | libc::MS_NODEV;

/// The prepared start of a tenant.
pub struct Plan<'a> {
    tenant: &'a Tenant,
    steps: Vec<(Step, String)>,
    /// The message for a failure of the next steps.
    failure: String,
    /// Terminated by zeros. They go through a descriptor, because variables may have secrets.
    arguments: Vec<u8>,
    inherited: Vec<OwnedFd>,
    terminal: Option<&'a Terminal>,
    mount_points: Vec<PathBuf>,
    /// The places of the private writes.
    pub layers: Vec<Layer>,
    /// The tenant's paths of mount points, and of the files that each start writes.
    pub generated: HashSet<PathBuf>,
}

impl<'a> Plan<'a> {
    pub fn new(tenant: &'a Tenant, cgroups: &Cgroups, terminal: Option<&'a Terminal>) -> Result<Self> {
        let failure = "cannot pass descriptors: tenants need Linux 5.11 or later".into();
        let (steps, arguments, inherited, layers, generated) = Default::default();
        let mount_points = host::mount_points();
        let mut plan =
            Self { tenant, steps, failure, arguments, inherited, terminal, mount_points, layers, generated };
        plan.step(Step::CloseOnExec);
        for dir in cgroups.dirs() {
            plan.failure = format!("cannot enforce the limits: cannot join {}", dir.display());
            plan.write(dir.join("cgroup.procs"), "0")?;
        }
        plan.arguments(ISOLATION.split(' '));
        plan.arguments((!tenant.host_network).then_some("--unshare-net"));
        let is_foreign = |mount: &Mount| {
            mount.access == Access::Overlay && mount.source.metadata().is_ok_and(|dir| dir.uid() != 0)
        };
        match geteuid().is_root() && tenant.mounts.iter().any(is_foreign) {
            true => plan.arguments(FILE_CAPABILITIES),
            false => plan.arguments(["--unshare-user-try"]),
        }
        plan.scratch()?;
        plan.root()?;
        plan.kernel_file_systems(cgroups)?;
        let mut mounts: Vec<_> = tenant.mounts.iter().collect();
        // Parents come before the mounts inside them.
        mounts.sort_by_key(|mount| &mount.dest);
        for mount in mounts {
            plan.add_mount(mount)?;
        }
        plan.check_restored_layers()?;
        plan.arguments(["--remount-ro", "/dev", "--clearenv", "--chdir"]);
        plan.arguments([&tenant.workdir]);
        for (name, value) in &tenant.variables {
            plan.arguments([OsStr::new("--setenv"), name, value]);
        }
        for (index, (file, variable)) in tenant.descriptors.iter().enumerate() {
            let number = plan.descriptor(&format!("descriptor{index}"), file)?;
            plan.arguments(["--setenv", variable, &number]);
        }
        for filter in seccomp::filters()? {
            plan.pass("--add-seccomp-fd", sealed_memfd(&filter)?);
        }
        Ok(plan)
    }

    /// Passes a descriptor as the value of an option of bubblewrap.
    pub fn pass(&mut self, option: &str, fd: OwnedFd) {
        let number = self.inherit(fd);
        self.arguments([option, &number]);
    }

    /// Starts bubblewrap in its own process group, because it would die of the terminal's signals.
    pub fn spawn(mut self) -> Result<Child> {
        let arguments = self.inherit(sealed_memfd(&self.arguments)?);
        let mut command = Command::new("bwrap");
        // The tenant's init is a fork of bubblewrap, and shows this environment in /proc.
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.args(["--args", &arguments, "--"]).args(&self.tenant.command).process_group(0);
        self.terminal.map(|terminal| terminal.attach(&mut command)).transpose()?;
        setup::spawn(command, self.steps)
    }

    /// Enters a private mount namespace, and a new tmpfs in it.
    fn scratch(&mut self) -> Result<()> {
        self.failure = "cannot create a mount namespace: it needs root with CAP_SYS_ADMIN, or user namespaces \
                        (see the sysctls user.max_user_namespaces and kernel.apparmor_restrict_unprivileged_userns)".into();
        if !geteuid().is_root() {
            self.step(Step::Unshare(libc::CLONE_NEWUSER));
            self.write("/proc/self/setgroups", "deny")?;
            self.write("/proc/self/uid_map", format!("{0} {0} 1", geteuid().as_raw()))?;
            self.write("/proc/self/gid_map", format!("{0} {0} 1", getegid().as_raw()))?;
        }
        self.step(Step::Unshare(libc::CLONE_NEWNS));
        self.mount("none", "/", libc::MS_REC | libc::MS_SLAVE, "")?;
        let Tenant { scratch_bytes, mount_point, .. } = self.tenant;
        // Empty files take memory too.
        let options = format!("size={scratch_bytes},nr_inodes={},mode=700", 1024 + scratch_bytes / 4096);
        self.mount("tmpfs", mount_point, NO_PRIVILEGES, &options)?;
        self.step(Step::ChangeDir(c_string(mount_point)?));
        Ok(())
    }

    fn root(&mut self) -> Result<()> {
        self.failure = "cannot create the tenant's root directory".into();
        ["root", "root/etc", "root/tmp", "root/dev", "root/proc", "root/sys", "shm"]
            .iter()
            .try_for_each(|dir| self.create_dir(dir))?;
        let mut hosts = b"127.0.0.1 localhost tenant\n::1 localhost\n".to_vec();
        if self.tenant.host_network {
            hosts.extend(std::fs::read("/etc/hosts").unwrap_or_default());
            self.generate("/etc/resolv.conf", std::fs::read("/etc/resolv.conf").unwrap_or_default())?;
        }
        self.generate("/etc/hosts", hosts)?;
        if let Some(root) = &self.tenant.root {
            if root.join("etc/apt/apt.conf.d").is_dir() {
                // A tenant has one user id, so apt cannot change to its own.
                ["root/etc/apt", "root/etc/apt/apt.conf.d"]
                    .iter()
                    .try_for_each(|dir| self.create_dir(dir))?;
                self.generate("/etc/apt/apt.conf.d/00velo-tenant", "APT::Sandbox::User \"root\";\n")?;
            }
            let merged = self.overlay("root", root, Path::new("/"))?;
            self.bind("--bind", merged, "/");
            return Ok(());
        }
        let uid = geteuid().as_raw();
        let gid = getegid().as_raw();
        self.generate("/etc/passwd", format!("tenant:x:{uid}:{gid}::/tmp:/bin/sh\n"))?;
        self.generate("/etc/group", format!("tenant:x:{gid}:\n"))?;
        self.add_layer("root", Path::new("/"))?;
        self.bind("--bind", self.tenant.mount_point.join("root"), "/");
        self.arguments(["--dir", "/var/tmp"]);
        self.check_destination(Path::new("/var/tmp"))?;
        for path in host::system_paths() {
            let Ok(real) = path.canonicalize() else { continue };
            self.check_destination(&path)?;
            self.bind(
                if real != path && real.starts_with("/usr") { "--symlink" } else { "--ro-bind" },
                real,
                path,
            );
        }
        Ok(())
    }

    fn kernel_file_systems(&mut self, cgroups: &Cgroups) -> Result<()> {
        self.arguments(["--proc", "/proc", "--dev", "/dev", "--tmpfs", "/sys"]);
        if geteuid().is_root() {
            // User 0 needs no capability to write most of these files.
            self.arguments(["--remount-ro", "/proc"]);
        }
        self.bind("--bind", self.tenant.mount_point.join("shm"), "/dev/shm");
        // The new session has no controlling terminal, but pagers and password prompts open /dev/tty.
        if let Some(terminal) = self.terminal {
            self.bind("--dev-bind", terminal.path()?, "/dev/tty");
        }
        for device in &self.tenant.devices {
            self.bind("--dev-bind", device, device);
        }
        for path in host::DEVICE_PATHS.into_iter().filter(|_| !self.tenant.devices.is_empty()) {
            self.bind("--ro-bind-try", path, path);
        }
        for (source, dest) in cgroups.views() {
            self.bind("--ro-bind", source, dest);
        }
        Ok(())
    }

    fn add_mount(&mut self, Mount { source, dest, access }: &Mount) -> Result<()> {
        self.check_mount_point(dest)?;
        match access {
            Access::ReadOnly => self.attach("--ro-bind", source, dest),
            Access::Shared => self.attach("--bind", source, dest),
            Access::Overlay => self.add_private(source, dest),
        }
    }

    /// Binds a path. Inside the project, it also appears at the project's second path.
    fn attach(&mut self, option: &str, source: &Path, dest: &Path) -> Result<()> {
        self.bind(option, source, dest);
        if let Some((project, Some(second))) = &self.tenant.project
            && let Ok(inner) = dest.strip_prefix(project)
        {
            let dest = PathBuf::from_iter(second.components().chain(inner.components()));
            self.check_mount_point(&dest)?;
            self.bind(option, source, dest);
        }
        Ok(())
    }

    /// Adds a directory with private writes, and the file systems that are mounted inside it, which an overlay does not show.
    fn add_private(&mut self, source: &Path, dest: &Path) -> Result<()> {
        let mut inner = Vec::from_iter(
            self.mount_points.iter().filter(|point| point.starts_with(source) && *point != source).cloned(),
        );
        inner.dedup_by(|nested, outer| nested.starts_with(outer));
        let upper = format!("mount{}", self.steps.len());
        self.create_dir(&upper)?;
        if !inner.is_empty() && !geteuid().is_root() {
            return self.add_entries(&upper, source, dest);
        }
        let merged = self.overlay(&upper, source, dest)?;
        self.attach("--bind", &merged, dest)?;
        for point in inner {
            let dest = dest.join(point.strip_prefix(source)?);
            if point.is_dir() {
                self.add_private(&point, &dest)
            } else {
                self.attach("--ro-bind", &point, &dest)
            }?;
        }
        Ok(())
    }

    /// Adds a directory entry by entry. In a user namespace, an overlay must not uncover what is below a mount.
    fn add_entries(&mut self, upper: &str, source: &Path, dest: &Path) -> Result<()> {
        ensure!(
            !self.tenant.keeps_writes && self.tenant.restore.is_none(),
            "only root can save or restore the writes to {}, because another file system is mounted in it",
            source.display()
        );
        self.attach("--bind", &self.tenant.mount_point.join(upper), dest)?;
        for entry in source.read_dir()? {
            let (path, name, metadata) = entry
                .and_then(|entry| Ok((entry.path(), entry.file_name(), entry.path().symlink_metadata()?)))?;
            let copy = c_string(Path::new(upper).join(&name))?;
            self.failure = format!("cannot copy {}", path.display());
            if metadata.is_dir() {
                self.add_private(&path, &dest.join(name))?;
            } else if metadata.is_symlink() {
                self.step(Step::Link { target: c_string(path.read_link()?)?, path: copy });
            } else if metadata.is_file() && metadata.len() <= MAX_COPIED_BYTES && File::open(&path).is_ok() {
                self.step(Step::Copy { source: c_string(&path)?, dest: copy, mode: metadata.mode() & 0o777 });
            } else {
                self.attach("--ro-bind", &path, &dest.join(name))?;
            }
        }
        Ok(())
    }

    /// Records the place of private writes, and fills it with the restored ones.
    fn add_layer(&mut self, upper: &str, dest: &Path) -> Result<()> {
        let project = self.tenant.project.as_ref().map(|(project, _)| project.as_path());
        let layer = Layer { name: writes::layer_name(dest, project), upper: upper.into(), dest: dest.into() };
        if let Some(saved) = &self.tenant.restore {
            self.failure =
                format!("cannot restore the writes to {}: they must fit into --scratch", dest.display());
            let steps =
                writes::restore(saved, &layer).context("--restore needs a tree of `velo run --save`")?;
            steps.into_iter().for_each(|step| self.step(step));
        }
        self.layers.push(layer);
        Ok(())
    }

    fn check_restored_layers(&self) -> Result<()> {
        for entry in self.tenant.restore.iter().flat_map(|saved| saved.read_dir()).flatten() {
            let name = entry?.file_name().to_string_lossy().into_owned();
            ensure!(
                self.layers.iter().any(|layer| layer.name == name),
                "--restore has writes to `{}`, which this tenant lacks: repeat the --env and --mount options of the saved one",
                name.replace("%2F", "/")
            );
        }
        Ok(())
    }

    fn check_mount_point(&self, dest: &Path) -> Result<()> {
        let is_covered = self.tenant.root.is_some()
            || self.tenant.mounts.iter().any(|mount| dest.starts_with(&mount.dest) && dest != mount.dest);
        ensure!(
            is_covered || !dest.starts_with("/usr") || dest.exists(),
            "cannot create {} in the host's /usr, which is read-only: use a path such as /src, or --rootfs",
            dest.display()
        );
        self.check_destination(dest)
    }

    /// bubblewrap creates mount points while it still sees the host, so content must not redirect them.
    fn check_destination(&self, dest: &Path) -> Result<()> {
        let is_plain = dest.is_absolute() && !dest.components().any(|part| part == Component::ParentDir);
        let failure = || format!("cannot mount at {}", dest.display());
        ensure!(
            is_plain && dest.parent().is_some(),
            "{}: use an absolute path below / without `..`",
            failure()
        );
        let mounts = self.tenant.mounts.iter().map(|mount| (mount.source.clone(), &*mount.dest));
        let saved = self.tenant.restore.iter();
        let restored = saved.flat_map(|saved| {
            self.layers.iter().map(|layer| (writes::saved_files(saved, &layer.name), &*layer.dest))
        });
        for (source, base) in
            mounts.chain(restored).chain(self.tenant.root.iter().map(|root| (root.clone(), Path::new("/"))))
        {
            for path in dest.strip_prefix(base).into_iter().flat_map(Path::ancestors) {
                let is_link = path.parent().is_some() && source.join(path).is_symlink();
                ensure!(
                    !is_link,
                    "{}: {} is a symbolic link: use its target",
                    failure(),
                    base.join(path).display()
                );
            }
        }
        Ok(())
    }

    /// Mounts the existing directory `upper` over `source`, and returns the path of the result.
    fn overlay(&mut self, upper: &str, source: &Path, dest: &Path) -> Result<PathBuf> {
        self.add_layer(upper, dest)?;
        self.failure = format!("cannot mount an overlay over {}", source.display());
        let [lower, work, merged] = ["lower", "work", "merged"].map(|role| format!("{upper}.{role}"));
        [&lower, &work, &merged].into_iter().try_for_each(|dir| self.create_dir(dir))?;
        self.mount(source, &lower, libc::MS_BIND, "")?;
        let attributes = match geteuid().is_root() {
            // Saved writes must not refer to the content below them.
            true if self.tenant.keeps_writes => ",redirect_dir=off,metacopy=off",
            true => "",
            false => ",userxattr",
        };
        let options = format!("lowerdir={lower},upperdir={upper},workdir={work}{attributes}");
        self.mount("overlay", &merged, NO_PRIVILEGES, &options)?;
        Ok(self.tenant.mount_point.join(merged))
    }

    /// Passes a file, and returns its descriptor's number. `O_RDONLY` alone would not protect the file from
    /// its owner, so it is sealed or opened through a read-only mount.
    fn descriptor(&mut self, name: &str, path: &Path) -> Result<String> {
        if path.metadata()?.len() <= MAX_COPIED_BYTES {
            return Ok(self.inherit(sealed_memfd(&std::fs::read(path)?)?));
        }
        self.failure = format!("cannot mount {} read-only", path.display());
        // A user namespace may not clear this flag.
        let is_noexec = rustix::fs::statvfs(path)?.f_flag.contains(StatVfsMountFlags::NOEXEC);
        let flags = libc::MS_RDONLY | NO_PRIVILEGES | if is_noexec { libc::MS_NOEXEC } else { 0 };
        self.write(name, "")?;
        self.mount(path, name, libc::MS_BIND, "")?;
        self.mount("none", name, libc::MS_REMOUNT | libc::MS_BIND | flags, "")?;
        let placeholder = sealed_memfd(&[])?;
        self.step(Step::Reopen { path: c_string(name)?, fd: placeholder.as_raw_fd() });
        Ok(self.inherit(placeholder))
    }

    fn inherit(&mut self, fd: OwnedFd) -> String {
        let number = fd.as_raw_fd();
        self.step(Step::Inherit(number));
        self.inherited.push(fd);
        number.to_string()
    }

    fn arguments(&mut self, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) {
        for argument in arguments {
            self.arguments.extend(argument.as_ref().as_bytes());
            self.arguments.push(0);
        }
    }

    fn bind(&mut self, option: &str, source: impl AsRef<OsStr>, dest: impl AsRef<OsStr>) {
        self.generated.insert(dest.as_ref().into());
        self.arguments([OsStr::new(option), source.as_ref(), dest.as_ref()]);
    }

    /// Writes a file of the tenant's root.
    fn generate(&mut self, path: &str, content: impl Into<Vec<u8>>) -> Result<()> {
        self.generated.insert(path.into());
        self.write(format!("root{path}"), content)
    }

    fn step(&mut self, step: Step) {
        self.steps.push((step, self.failure.clone()));
    }

    fn create_dir(&mut self, path: &str) -> Result<()> {
        self.step(Step::CreateDir(c_string(path)?));
        Ok(())
    }

    fn write(&mut self, path: impl AsRef<OsStr>, content: impl Into<Vec<u8>>) -> Result<()> {
        self.step(Step::Write { path: c_string(path)?, content: content.into() });
        Ok(())
    }

    fn mount(
        &mut self,
        source: impl AsRef<OsStr>,
        dest: impl AsRef<OsStr>,
        flags: c_ulong,
        options: &str,
    ) -> Result<()> {
        self.step(Step::Mount {
            source: c_string(source)?,
            dest: c_string(dest)?,
            flags,
            options: c_string(options)?,
        });
        Ok(())
    }
}

fn c_string(text: impl AsRef<OsStr>) -> Result<CString> {
    Ok(CString::new(text.as_ref().as_bytes())?)
}

fn sealed_memfd(content: &[u8]) -> Result<OwnedFd> {
    let mut file =
        File::from(rustix::fs::memfd_create("velo", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
    file.write_all(content)?;
    file.rewind()?;
    rustix::fs::fcntl_add_seals(
        &file,
        SealFlags::WRITE | SealFlags::GROW | SealFlags::SHRINK | SealFlags::SEAL,
    )?;
    Ok(file.into())
}
