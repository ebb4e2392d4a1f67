//! Gives a tenant a pseudo-terminal of its own, and relays between that and the caller's.
//!
//! Input is read only in the foreground, so a tenant in the background takes nothing from the shell. The caller's terminal
//! still turns Ctrl-C and Ctrl-Z into signals, unless the tenant has turned that off or has job control of its own.
//!
//! In a pipeline, other programs such as a pager use the caller's terminal too. It then keeps editing and echoing lines, and
//! changes only while the tenant has changed its own, as for a password.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::FileTypeExt as _;
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use anyhow::{Context, Result};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::termios::{self, LocalModes, OptionalActions, SpecialCodeIndex, Termios};

/// Nothing signals that a running job has come to the foreground.
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };

/// The modes of a terminal that no program has changed.
const COOKED: LocalModes = LocalModes::ICANON.union(LocalModes::ECHO).union(LocalModes::ISIG);

#[derive(Default)]
struct State {
    /// The settings of the caller's terminal while they are changed, and those of [`COOKED`] that it has instead.
    changed: Option<(Termios, LocalModes)>,
    /// Whether the tenant has `/dev/tty` open.
    is_open: bool,
    has_ended: bool,
}

struct Relay {
    master: File,
    /// The caller's terminal for output.
    outer: File,
    /// The caller's terminal for input, if this process has one.
    keyboard: Option<File>,
    /// Reports the use of `/dev/tty` by a tenant whose standard input is no terminal.
    opens: Option<OwnedFd>,
    /// Whether the tenant is the only user of the caller's terminal.
    is_alone: bool,
    /// Whether the tenant's terminal converts line ends instead of the caller's.
    converts_output: bool,
    state: Mutex<State>,
}

/// The terminal of a tenant. Dropping it waits for the last output, so all of the tenant's processes must have ended.
pub struct Terminal {
    relay: Arc<Relay>,
    slave: Option<OwnedFd>,
    output: Option<JoinHandle<()>>,
}

fn is_in_foreground(keyboard: &File) -> bool {
    termios::tcgetpgrp(keyboard).map_or(true, |group| group == rustix::process::getpgrp())
}

fn watch_opens(slave: &OwnedFd) -> Result<OwnedFd> {
    let opens = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
    inotify::add_watch(&opens, termios::ttyname(slave, [])?, WatchFlags::OPEN | WatchFlags::CLOSE)?;
    Ok(opens)
}

impl Terminal {
    /// Starts the relay, if a standard stream is a terminal.
    pub fn open() -> Result<Option<Self>> {
        let stdin = io::stdin();
        let stdout = io::stdout();
        let stderr = io::stderr();
        let Some(outer) =
            [stdout.as_fd(), stderr.as_fd(), stdin.as_fd()].into_iter().find(|fd| fd.is_terminal())
        else {
            return Ok(None);
        };
        let (master, slave) =
            crate::setup::open_terminal().context("cannot create a terminal for the tenant")?;
        let kind = File::from(stdout.as_fd().try_clone_to_owned()?).metadata()?.file_type();
        let is_alone = stdin.is_terminal() && !kind.is_fifo() && !kind.is_socket();
        let (keyboard, opens) = match stdin.is_terminal() {
            true => (Some(stdin.as_fd().try_clone_to_owned()?.into()), None),
            false => (File::open("/dev/tty").ok(), watch_opens(&slave).ok()),
        };
        // In the background or in a pipeline, the caller's terminal may have the settings of another program.
        let model = keyboard.as_ref().filter(|keyboard| is_alone && is_in_foreground(keyboard));
        let mut settings = termios::tcgetattr(model.map_or(slave.as_fd(), File::as_fd))?;
        let converts_output = model.is_some();
        if !converts_output {
            settings.output_modes.remove(termios::OutputModes::OPOST);
        }
        // With this mode, a terminal leaves editing and echo to its other side.
        settings.local_modes.set(LocalModes::EXTPROC, !is_alone);
        termios::tcsetattr(&slave, OptionalActions::Now, &settings)?;
        let master = master.into();
        let outer = outer.try_clone_to_owned()?.into();
        let state = Mutex::default();
        let relay = Arc::new(Relay { master, outer, keyboard, opens, is_alone, converts_output, state });
        relay.update();
        let reader = Arc::clone(&relay);
        let writer = Arc::clone(&relay);
        std::thread::spawn(move || reader.relay_input());
        let terminal = Self {
            relay,
            slave: Some(slave),
            output: Some(std::thread::spawn(move || writer.relay_output())),
        };
        terminal.resize();
        Ok(Some(terminal))
    }

    /// Returns the path of the tenant's side.
    pub fn path(&self) -> Result<String> {
        Ok(termios::ttyname(self.slave.as_ref().context("the terminal is closed")?, [])?.into_string()?)
    }

    /// Replaces the standard streams that are terminals.
    pub fn attach(&self, command: &mut Command) -> Result<()> {
        let slave =
            || Ok::<_, anyhow::Error>(self.slave.as_ref().context("the terminal is closed")?.try_clone()?);
        if io::stdin().is_terminal() {
            command.stdin(slave()?);
        }
        if io::stdout().is_terminal() {
            command.stdout(slave()?);
        }
        if io::stderr().is_terminal() {
            command.stderr(slave()?);
        }
        Ok(())
    }

    /// Gives the tenant's terminal the size of the caller's.
    pub fn resize(&self) {
        let _ = termios::tcgetwinsize(&self.relay.outer)
            .and_then(|size| termios::tcsetwinsize(&self.relay.master, size));
    }

    /// Runs `stop`, which suspends this process, with the caller's settings restored.
    pub fn suspend<T>(&self, stop: impl FnOnce() -> T) -> T {
        let mut state = self.relay.state();
        self.relay.restore(&mut state);
        stop()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.slave = None;
        let _ = self.output.take().map(JoinHandle::join);
        let mut state = self.relay.state();
        state.has_ended = true;
        self.relay.restore(&mut state);
    }
}

impl Relay {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the caller's terminal, unless its input belongs to the shell or to another job.
    fn foreground(&self) -> Option<&File> {
        self.keyboard.as_ref().filter(|keyboard| is_in_foreground(keyboard))
    }

    fn restore(&self, state: &mut State) {
        // In the background, the shell has already set its own.
        if let Some(((saved, _), keyboard)) = state.changed.take().zip(self.foreground()) {
            let _ = termios::tcsetattr(keyboard, OptionalActions::Drain, &saved);
        }
    }

    /// Adapts the caller's terminal to the tenant's. Returns whether its input belongs to the tenant.
    fn update(&self) -> bool {
        let mut state = self.state();
        let (Some(keyboard), Ok(inner), false) =
            (self.foreground(), termios::tcgetattr(&self.master), state.has_ended)
        else {
            state.changed = None;
            return false;
        };
        let mut wanted = inner.local_modes & if self.is_alone { LocalModes::ISIG } else { COOKED };
        if self.is_alone && termios::tcgetpgrp(&self.master).is_ok() {
            // The tenant has job control.
            wanted = LocalModes::empty();
        }
        if wanted == COOKED {
            self.restore(&mut state);
            let is_free = termios::tcgetattr(keyboard).is_ok_and(|outer| outer.local_modes.contains(COOKED));
            return self.is_reading(&mut state) && is_free;
        }
        if state.changed.as_ref().is_none_or(|(_, modes)| *modes != wanted)
            && let Some(saved) =
                state.changed.take().map(|(saved, _)| saved).or_else(|| termios::tcgetattr(keyboard).ok())
        {
            let mut settings = saved.clone();
            if !wanted.contains(LocalModes::ICANON) {
                settings.make_raw();
            }
            settings.local_modes = settings.local_modes.difference(COOKED) | wanted;
            if !self.is_alone {
                settings.input_modes = inner.input_modes;
            }
            if !self.converts_output {
                settings.output_modes = saved.output_modes;
            }
            let _ = termios::tcsetattr(keyboard, OptionalActions::Drain, &settings);
            state.changed = Some((saved, wanted));
        }
        true
    }

    /// Returns whether the tenant has the terminal as its standard input, or has opened it.
    fn is_reading(&self, state: &mut State) -> bool {
        if let Some(opens) = &self.opens {
            let mut buffer = [MaybeUninit::uninit(); 512];
            let mut events = inotify::Reader::new(opens, &mut buffer);
            while let Ok(event) = events.next() {
                state.is_open = event.events().contains(ReadFlags::OPEN);
            }
        }
        state.is_open || io::stdin().is_terminal()
    }

    fn relay_input(&self) {
        let Some(keyboard) = &self.keyboard else { return };
        let mut buffer = [0; 4096];
        while !self.state().has_ended {
            let mut input = [PollFd::new(keyboard, PollFlags::IN)];
            let is_ready = poll(&mut input[..usize::from(self.update())], Some(&POLL_INTERVAL)) == Ok(1);
            if !is_ready || !self.update() {
                continue;
            }
            let count = rustix::io::read(keyboard, &mut buffer).unwrap_or(0);
            let end_of_file = termios::tcgetattr(&self.master)
                .map_or(4, |inner| inner.special_codes[SpecialCodeIndex::VEOF]);
            let written = (&self.master).write_all(if count == 0 {
                std::slice::from_ref(&end_of_file)
            } else {
                &buffer[..count]
            });
            if written.is_err() || input[0].revents().intersects(PollFlags::HUP | PollFlags::ERR) {
                return;
            }
        }
    }

    /// Ends when the tenant's side is closed. Output that the caller's terminal refuses is dropped.
    fn relay_output(&self) {
        let mut buffer = [0; 16 << 10];
        loop {
            match (&self.master).read(&mut buffer) {
                Ok(count @ 1..) => {
                    // A program that has changed the settings usually prints next.
                    self.update();
                    let _ = (&self.outer).write_all(&buffer[..count]);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                _ => return,
            }
        }
    }
}
