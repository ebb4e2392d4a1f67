//! Translates a [`Tenant`] into setup steps and arguments of bubblewrap.
//!
//! The steps mount a tmpfs and work inside it with relative paths, so that no path of the user becomes part
//! of a mount option.

use std::ffi::{CString, OsStr, c_ulong};
use std::fs::File;
use std::io::{Seek, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Component, Path, PathBuf};
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use rustix::fs::{MemfdFlags, SealFlags, StatVfsMountFlags};
use rustix::process::{getegid, geteuid};

use crate::seccomp;
use crate::setup::{self, Step};
use crate::tenant::{Access, Mount, Tenant};

const ISOLATION: [&str; 7] =
    ["--unshare-all", "--die-with-parent", "--new-session", "--cap-drop", "ALL", "--hostname", "tenant"];
/// The parts of the host that a tenant without a root file system can read.
const SYSTEM_PATHS: [&str; 14] = [
    "/usr",
    "/bin",
    "/sbin",
    "/lib",
    "/lib64",
    "/etc/alternatives",
    "/etc/ld.so.cache",
    "/etc/localtime",
    "/etc/os-release",
    "/etc/protocols",
    "/etc/services",
    "/etc/ssl/certs",
    "/etc/pki/ca-trust",
    "/etc/pki/tls/certs",
];
/// A descriptor up to this size is a copy in memory. Larger files share their pages between tenants.
const MAX_MEMFD_BYTES: u64 = 1 << 20;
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
}

impl<'a> Plan<'a> {
    pub fn new<'b>(tenant: &'a Tenant, cgroups: impl Iterator<Item = &'b Path>) -> Result<Self> {
        let failure = "cannot pass descriptors: tenants need Linux 5.11 or later".into();
        let mut plan =
            Self { tenant, steps: Vec::new(), failure, arguments: Vec::new(), inherited: Vec::new() };
        plan.step(Step::CloseOnExec);
        for dir in cgroups {
            plan.failure = format!("cannot enforce the limits: cannot join {}", dir.display());
            plan.write(dir.join("cgroup.procs"), "0")?;
        }
        plan.arguments(ISOLATION);
        plan.arguments(tenant.host_network.then_some("--share-net"));
        plan.scratch()?;
        plan.root()?;
        plan.kernel_file_systems()?;
        let mut mounts: Vec<_> = tenant.mounts.iter().collect();
        // Parents come before the mounts inside them.
        mounts.sort_by_key(|mount| &mount.dest);
        for (index, mount) in mounts.into_iter().enumerate() {
            plan.add_mount(&format!("mount{index}"), mount)?;
        }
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
        ["root", "root/etc", "root/tmp", "root/dev", "root/proc", "shm"]
            .iter()
            .try_for_each(|dir| self.create_dir(dir))?;
        let mut hosts = b"127.0.0.1 localhost tenant\n::1 localhost\n".to_vec();
        if self.tenant.host_network {
            hosts.extend(std::fs::read("/etc/hosts").unwrap_or_default());
            self.write("root/etc/resolv.conf", std::fs::read("/etc/resolv.conf").unwrap_or_default())?;
        }
        self.write("root/etc/hosts", hosts)?;
        if let Some(root) = &self.tenant.root {
            let merged = self.overlay("root", root)?;
            self.bind("--bind", merged, "/");
            return Ok(());
        }
        let (uid, gid) = (geteuid().as_raw(), getegid().as_raw());
        self.write("root/etc/passwd", format!("tenant:x:{uid}:{gid}::/tmp:/bin/sh\n"))?;
        self.write("root/etc/group", format!("tenant:x:{gid}:\n"))?;
        self.bind("--bind", self.tenant.mount_point.join("root"), "/");
        self.arguments(["--dir", "/var/tmp"]);
        for path in SYSTEM_PATHS {
            match Path::new(path).canonicalize() {
                Ok(real) if real != Path::new(path) && real.starts_with("/usr") => {
                    self.bind("--symlink", real, path)
                }
                Ok(real) => self.bind("--ro-bind", real, path),
                Err(_) => {}
            }
        }
        Ok(())
    }

    fn kernel_file_systems(&mut self) -> Result<()> {
        self.arguments(["--proc", "/proc", "--dev", "/dev"]);
        if geteuid().is_root() {
            // User 0 needs no capability to write most of these files.
            self.arguments(["--remount-ro", "/proc"]);
        }
        self.bind("--bind", self.tenant.mount_point.join("shm"), "/dev/shm");
        // The new session has no controlling terminal, but pagers and password prompts open /dev/tty.
        if let Ok(terminal) = rustix::termios::ttyname(std::io::stdin(), []) {
            self.bind("--dev-bind", terminal.to_str()?, "/dev/tty");
        }
        Ok(())
    }

    fn add_mount(&mut self, name: &str, Mount { source, dest, access }: &Mount) -> Result<()> {
        self.check_destination(dest).with_context(|| format!("cannot mount at {}", dest.display()))?;
        match access {
            Access::ReadOnly => self.bind("--ro-bind", source, dest),
            Access::Shared => self.bind("--bind", source, dest),
            Access::Overlay => {
                self.create_dir(name)?;
                let merged = self.overlay(name, source)?;
                self.bind("--bind", merged, dest);
            }
        }
        Ok(())
    }

    /// bubblewrap creates mount points while it still sees the host, so content must not redirect them.
    fn check_destination(&self, dest: &Path) -> Result<()> {
        let is_plain = dest.is_absolute() && !dest.components().any(|part| part == Component::ParentDir);
        ensure!(is_plain && dest.parent().is_some(), "use an absolute path below / without `..`");
        let mounts = self.tenant.mounts.iter().map(|mount| (&mount.source, &*mount.dest));
        for (source, base) in mounts.chain(self.tenant.root.iter().map(|root| (root, Path::new("/")))) {
            for path in dest.strip_prefix(base).into_iter().flat_map(Path::ancestors) {
                let is_link = path.parent().is_some() && source.join(path).is_symlink();
                ensure!(!is_link, "{} is a symbolic link: use its target", base.join(path).display());
            }
        }
        Ok(())
    }

    /// Mounts the existing directory `upper` over `source`, and returns the path of the result.
    fn overlay(&mut self, upper: &str, source: &Path) -> Result<PathBuf> {
        self.failure = format!("cannot mount an overlay over {}", source.display());
        let [lower, work, merged] = ["lower", "work", "merged"].map(|role| format!("{upper}.{role}"));
        [&lower, &work, &merged].into_iter().try_for_each(|dir| self.create_dir(dir))?;
        self.mount(source, &lower, libc::MS_BIND, "")?;
        let attributes = if geteuid().is_root() { "" } else { ",userxattr" };
        let options = format!("lowerdir={lower},upperdir={upper},workdir={work}{attributes}");
        self.mount("overlay", &merged, NO_PRIVILEGES, &options)?;
        Ok(self.tenant.mount_point.join(merged))
    }

    /// Passes a file, and returns its descriptor's number. `O_RDONLY` alone would not protect the file from
    /// its owner, so it is sealed or opened through a read-only mount.
    fn descriptor(&mut self, name: &str, path: &Path) -> Result<String> {
        if path.metadata()?.len() <= MAX_MEMFD_BYTES {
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
        self.arguments([OsStr::new(option), source.as_ref(), dest.as_ref()]);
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
