//! Starts a tenant, forwards signals to it, and removes it.
//!
//! The processes are: this one, bubblewrap, the init of the tenant's PID namespace, and the command. The death
//! of init ends the whole tenant.

use std::fs::File;
use std::io::{BufReader, Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::process::{self, Pid, Signal, WaitOptions};
use signal_hook::iterator::Signals;

use crate::cgroup::Cgroups;
use crate::plan::Plan;
use crate::tenant::Tenant;
use crate::terminal::Terminal;
use crate::writes::Writes;

/// Signals for the command's process group, as a terminal sends them.
const GROUP_SIGNALS: [Signal; 5] = [Signal::INT, Signal::QUIT, Signal::WINCH, Signal::TSTP, Signal::CONT];
/// Signals for the command alone.
const PROCESS_SIGNALS: [Signal; 5] = [Signal::TERM, Signal::HUP, Signal::USR1, Signal::USR2, Signal::ALARM];

/// Its arguments are the cgroups. Its output releases the command, which therefore starts only when the
/// watchdog can kill it: `--die-with-parent` takes effect too late for that.
const WATCHDOG_SCRIPT: &str = r#"
trap '' HUP INT TERM PIPE
if read -r group; then
  read -r init && echo
  read -r finished || kill -s KILL -- "-$group" $init
fi
for cgroup; do
  tries=0
  while [ -d "$cgroup" ] && ! rmdir "$cgroup" && [ $((tries += 1)) -lt 600 ]; do sleep 0.1; done
done
"#;

/// The end of a tenant.
#[derive(Debug)]
pub struct Exit {
    /// The command's exit status, or 128 plus the signal that killed it.
    pub status: u8,
    /// Whether Ctrl-C has ended the command.
    is_interrupted: bool,
    /// Whether a process was killed at the memory limit.
    pub out_of_memory: bool,
    /// The private writes, if the tenant keeps them.
    pub writes: Option<Writes>,
}

impl Exit {
    /// Ends this process by SIGINT if Ctrl-C has ended the command. Otherwise the calling shell would continue its script.
    pub fn repeat_interrupt(&self) {
        if self.is_interrupted {
            let _ = signal_hook::low_level::emulate_default_handler(Signal::INT.as_raw());
        }
    }
}

/// Runs a tenant until its command and all its other processes have ended. Takes over this process's signals.
/// Calls `on_mounted` once the tenant's overlays no longer need the paths of their sources.
pub fn run(tenant: &Tenant, on_mounted: impl FnOnce()) -> Result<Exit> {
    let cgroups = Cgroups::plan(&tenant.limits)?;
    // After an error, the watchdog must end the tenant before the terminal waits for that.
    let terminal = Terminal::open()?;
    let mut watchdog = Watchdog::start(&cgroups)?;
    let mut plan = Plan::new(tenant, &cgroups, terminal.as_ref())?;
    cgroups.create(watchdog.0.id())?;
    let (info, info_writer) = std::io::pipe()?;
    plan.pass("--info-fd", info_writer.into());
    plan.pass("--block-fd", watchdog.0.stdout.take().context("the watchdog has no output")?.into());
    // bubblewrap exits before init, which then becomes a child of this process.
    process::set_child_subreaper(Some(process::getpid()))?;
    let mut signals = catch_signals()?;
    let layers = plan.layers.clone();
    let generated = plan.generated.clone();
    let mut bubblewrap = plan.spawn()?;
    on_mounted();
    watchdog.send(bubblewrap.id())?;
    let info =
        serde_json::Deserializer::from_reader(BufReader::new(info)).into_iter::<serde_json::Value>().last();
    let init = info.and_then(|info| Pid::from_raw(info.ok()?["child-pid"].as_i64()?.try_into().ok()?));
    let init = init.context("bubblewrap could not start the tenant: see its message above")?;
    let scratch = tenant.keeps_writes.then(|| File::open(format!("/proc/{}/cwd", bubblewrap.id())));
    let writes = scratch.transpose().context("cannot reach the tenant's writes")?.map(|scratch| Writes {
        scratch,
        layers,
        generated,
    });
    watchdog.send(init.as_raw_nonzero())?;

    let (status, got_interrupt) = forward_signals(&mut signals, &mut bubblewrap, init, terminal.as_ref())?;
    if let Ok(None) = process::waitpid(Some(init), WaitOptions::NOHANG) {
        let _ = process::kill_process(init, Signal::KILL);
        let _ = process::waitpid(Some(init), WaitOptions::empty());
    }
    let out_of_memory = cgroups.ran_out_of_memory();
    let _ = watchdog.send("finished");
    let status = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default());
    let is_interrupted = got_interrupt && terminal.is_some() && status == 128 + Signal::INT.as_raw();
    Ok(Exit { status: status as u8, is_interrupted, out_of_memory, writes })
}

/// Catches the forwarded signals. Those that the caller ignores, as `nohup` does, stay ignored.
fn catch_signals() -> Result<Signals> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let ignored =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    let signals = GROUP_SIGNALS.into_iter().chain(PROCESS_SIGNALS).map(Signal::as_raw);
    let signals = signals.filter(|signal| ignored.unwrap_or(0) & (1 << (signal - 1)) == 0);
    Ok(Signals::new(signals.chain([Signal::CHILD.as_raw()]))?)
}

/// Returns the status, and whether SIGINT was among the signals.
fn forward_signals(
    signals: &mut Signals,
    bubblewrap: &mut Child,
    init: Pid,
    terminal: Option<&Terminal>,
) -> Result<(ExitStatus, bool)> {
    let mut pending = Vec::new();
    let mut got_interrupt = false;
    loop {
        if let Some(status) = bubblewrap.try_wait()? {
            return Ok((status, got_interrupt));
        }
        if pending.is_empty() {
            pending.extend(
                signals.wait().filter_map(Signal::from_named_raw).filter(|signal| *signal != Signal::CHILD),
            );
        } else if let Some(command) = find_command(init) {
            got_interrupt |= pending.contains(&Signal::INT);
            pending.drain(..).for_each(|signal| forward(signal, command, terminal));
        } else {
            // The command is about to start, or has just ended.
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// Returns the child of init that has the id 2 in the tenant.
fn find_command(init: Pid) -> Option<Pid> {
    let parent = format!("\nPPid:\t{}\n", init.as_raw_nonzero());
    std::fs::read_dir("/proc").ok()?.flatten().find_map(|entry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let status = std::fs::read(entry.path().join("status")).ok()?;
        let status = String::from_utf8_lossy(&status);
        let is_second = status.lines().any(|line| line.starts_with("NSpid:") && line.ends_with("\t2"));
        (is_second && status.contains(&parent)).then_some(pid)
    })
}

fn forward(signal: Signal, command: Pid, terminal: Option<&Terminal>) {
    terminal.filter(|_| matches!(signal, Signal::WINCH | Signal::CONT)).inspect(|terminal| terminal.resize());
    let to_group = |signal| process::kill_process_group(process::getpgid(Some(command))?, signal);
    // An error means that the command has ended.
    let _ = match signal {
        // The kernel discards SIGTSTP for an orphaned process group.
        Signal::TSTP => {
            let stop = || {
                to_group(Signal::STOP).and_then(|()| process::kill_process(process::getpid(), Signal::STOP))
            };
            terminal.map_or_else(stop, |terminal| terminal.suspend(stop))
        }
        _ if GROUP_SIGNALS.contains(&signal) => to_group(signal),
        _ => process::kill_process(command, signal),
    };
}

/// A process that cleans up when its input closes, and so also after SIGKILL of this process.
struct Watchdog(Child);

impl Watchdog {
    fn start(cgroups: &Cgroups) -> Result<Self> {
        let spawn = |shell: &mut Command| {
            shell.arg("tenant-watchdog").args(cgroups.dirs()).process_group(0);
            shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map(Self)
        };
        let Some(scope) = &cgroups.scope else {
            return spawn(Command::new("/bin/sh").args(["-c", WATCHDOG_SCRIPT]).stderr(Stdio::null()))
                .context("cannot run /bin/sh");
        };
        let failure = "cannot enforce the limits: `systemd-run --scope` failed. Name a cgroup with --cgroup";
        let mut watchdog = spawn(&mut scope.shell(WATCHDOG_SCRIPT)).context(failure)?;
        let output = watchdog.0.stdout.as_mut().context("the watchdog has no output")?;
        output.read_exact(&mut [0]).ok().context(failure)?;
        Ok(watchdog)
    }

    fn send(&mut self, line: impl std::fmt::Display) -> Result<()> {
        let input = self.0.stdin.as_mut().context("the watchdog has no input")?;
        input.write_all(format!("{line}\n").as_bytes()).context("the tenant's watchdog has died")
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // `wait` closes the input first.
        let _ = self.0.wait();
    }
}
