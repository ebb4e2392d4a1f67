//! System calls between `fork` and the `exec` of bubblewrap. They are prepared as data, because the child of
//! a process with threads must not allocate.

use std::ffi::{CStr, CString, c_int, c_ulong};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};

use anyhow::{Context, Result};
use rustix::fs::{FileType, Mode, OFlags, XattrFlags};
use rustix::io::{Errno, FdFlags};

/// One action of the child.
pub enum Step {
    Unshare(c_int),
    Write {
        path: CString,
        content: Vec<u8>,
    },
    /// This and the next three steps leave an existing file as it is.
    CreateDir(CString),
    Copy {
        source: CString,
        dest: CString,
        mode: u32,
    },
    Link {
        target: CString,
        path: CString,
    },
    /// Creates the device file that overlayfs takes for a removed file.
    Whiteout(CString),
    /// Sets an extended attribute to `y`.
    Mark {
        path: CString,
        attribute: &'static CStr,
    },
    ChangeDir(CString),
    Mount {
        source: CString,
        dest: CString,
        flags: c_ulong,
        options: CString,
    },
    /// Keeps all descriptors but the standard streams from the tenant, unless a later step passes them.
    CloseOnExec,
    Inherit(RawFd),
    /// Replaces a descriptor that the plan owns by a file, opened for reading.
    Reopen {
        path: CString,
        fd: RawFd,
    },
}

impl Step {
    fn run(&self) -> io::Result<()> {
        let check = |result: c_int| if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) };
        let unless_existing = |result| if result == Err(Errno::EXIST) { Ok(()) } else { Ok(result?) };
        match self {
            // SAFETY: the call takes no pointers, and the child has no other thread that it could affect.
            Self::Unshare(flags) => check(unsafe { libc::unshare(*flags) }),
            Self::Write { path, content } => {
                let file =
                    rustix::fs::open(&**path, OFlags::WRONLY | OFlags::CREATE, Mode::from_raw_mode(0o644))?;
                io::Write::write_all(&mut std::fs::File::from(file), content)
            }
            Self::CreateDir(path) => unless_existing(rustix::fs::mkdir(&**path, Mode::from_raw_mode(0o755))),
            Self::Copy { source, dest, mode } => unless_existing(copy(source, dest, *mode)),
            Self::Link { target, path } => unless_existing(rustix::fs::symlink(&**target, &**path)),
            Self::Whiteout(path) => unless_existing(rustix::fs::mknodat(
                rustix::fs::CWD,
                &**path,
                FileType::CharacterDevice,
                Mode::empty(),
                0,
            )),
            Self::Mark { path, attribute } => {
                Ok(rustix::fs::lsetxattr(&**path, *attribute, b"y", XattrFlags::empty())?)
            }
            Self::ChangeDir(path) => Ok(rustix::process::chdir(&**path)?),
            Self::Mount { source, dest, flags, options } => {
                // A new file system has its type as its source, and other mounts ignore the type.
                let source = source.as_ptr();
                let options = options.as_ptr().cast();
                // SAFETY: all pointers are terminated strings that outlive the call.
                check(unsafe { libc::mount(source, dest.as_ptr(), source, *flags, options) })
            }
            Self::CloseOnExec => {
                // SAFETY: the call takes no pointers, and only sets flags.
                check(unsafe {
                    libc::syscall(libc::SYS_close_range, 3, c_int::MAX, libc::CLOSE_RANGE_CLOEXEC)
                } as c_int)
            }
            // SAFETY: the call takes no pointers, and only clears a flag.
            Self::Inherit(fd) => check(unsafe { libc::fcntl(*fd, libc::F_SETFD, 0) }),
            Self::Reopen { path, fd } => {
                let file = rustix::fs::open(&**path, OFlags::RDONLY, Mode::empty())?;
                // SAFETY: `fd` is reserved for this file, and the child does not use it before `exec`.
                check(unsafe { libc::dup2(file.as_raw_fd(), *fd) })
            }
        }
    }
}

fn copy(source: &CStr, dest: &CStr, mode: u32) -> Result<(), Errno> {
    let source = rustix::fs::open(source, OFlags::RDONLY, Mode::empty())?;
    let dest =
        rustix::fs::open(dest, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, Mode::from_raw_mode(mode))?;
    while rustix::fs::sendfile(&dest, &source, None, 1 << 30)? > 0 {}
    Ok(())
}

/// Creates a pseudo-terminal, and returns its master and its slave.
pub fn open_terminal() -> io::Result<(OwnedFd, OwnedFd)> {
    let mut master = 0;
    let mut slave = 0;
    // SAFETY: the call writes two integers, and takes null for the other arguments.
    if unsafe {
        libc::openpty(
            &raw mut master,
            &raw mut slave,
            std::ptr::null_mut(),
            std::ptr::null(),
            std::ptr::null(),
        )
    } < 0
    {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: both descriptors are new, and nothing else owns them.
    let ends = unsafe { [master, slave].map(|fd| OwnedFd::from_raw_fd(fd)) };
    ends.iter().try_for_each(|fd| rustix::io::fcntl_setfd(fd, FdFlags::CLOEXEC))?;
    Ok(ends.into())
}

/// Starts bubblewrap after the steps. Each comes with the message for its failure.
pub fn spawn(mut command: Command, steps: Vec<(Step, String)>) -> Result<Child> {
    let (steps, messages): (Vec<_>, Vec<_>) = steps.into_iter().unzip();
    let (mut failed_step, report) = io::pipe()?;
    let parent = rustix::process::getpid();
    let run_steps = move || {
        for (index, step) in steps.iter().enumerate() {
            step.run().inspect_err(|_| _ = rustix::io::write(&report, &index.to_ne_bytes()))?;
        }
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
        // The parent may have died before the signal was set.
        if rustix::process::getppid() != Some(parent) {
            rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL)?;
        }
        Ok(())
    };
    // SAFETY: the closure only makes system calls with prepared arguments. It neither allocates nor locks.
    let child = unsafe { command.pre_exec(run_steps) }.spawn();
    // This closes the pipe.
    drop(command);
    child.with_context(|| {
        let mut index = [0; size_of::<usize>()];
        match failed_step.read_exact(&mut index) {
            Ok(()) => messages[usize::from_ne_bytes(index)].clone(),
            Err(_) => "cannot run `bwrap`: install the package bubblewrap".into(),
        }
    })
}
