//! System calls between `fork` and the `exec` of bubblewrap. They are prepared as data, because the child of
//! a process with threads must not allocate.

use std::ffi::{CString, c_int, c_ulong};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};

use anyhow::{Context, Result};
use rustix::fs::{Mode, OFlags};

/// One action of the child.
pub enum Step {
    Unshare(c_int),
    Write {
        path: CString,
        content: Vec<u8>,
    },
    CreateDir(CString),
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
        match self {
            // SAFETY: the call takes no pointers, and the child has no other thread that it could affect.
            Self::Unshare(flags) => check(unsafe { libc::unshare(*flags) }),
            Self::Write { path, content } => {
                let file =
                    rustix::fs::open(&**path, OFlags::WRONLY | OFlags::CREATE, Mode::from_raw_mode(0o644))?;
                io::Write::write_all(&mut std::fs::File::from(file), content)
            }
            Self::CreateDir(path) => Ok(rustix::fs::mkdir(&**path, Mode::from_raw_mode(0o755))?),
            Self::ChangeDir(path) => Ok(rustix::process::chdir(&**path)?),
            Self::Mount { source, dest, flags, options } => {
                // A new file system has its type as its source, and other mounts ignore the type.
                let (source, options) = (source.as_ptr(), options.as_ptr().cast());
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
