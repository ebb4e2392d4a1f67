//! Runs a check or a test, and records the processor time of all its processes.
//!
//! `velo-timer PROGRAM [ARGUMENT…]` appends a line with the seconds and the name to the file in `VELO_TIMES`. The name
//! is that of nextest's current test, or else `VELO_CHECK`. The program has no dependencies, because `tests/run`
//! compiles it before anything else.

use std::env;
use std::ffi::{c_int, c_long, c_ulong};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, ExitCode, ExitStatus};

const PR_SET_CHILD_SUBREAPER: c_int = 36;
const SC_CLK_TCK: c_int = 2;
const WNOHANG: c_int = 1;

unsafe extern "C" {
    fn prctl(option: c_int, ...) -> c_int;
    safe fn sysconf(name: c_int) -> c_long;
    safe fn waitpid(pid: c_int, status: &mut c_int, options: c_int) -> c_int;
}

fn main() -> io::Result<ExitCode> {
    let mut arguments = env::args_os().skip(1);
    let program = arguments.next().ok_or(io::Error::other("usage: velo-timer PROGRAM [ARGUMENT…]"))?;
    // The kernel adds a process's time to whoever waits for it. So the daemons of a killed node must end up here.
    // SAFETY: this option takes one integer.
    if unsafe { prctl(PR_SET_CHILD_SUBREAPER, 1 as c_ulong) } != 0 {
        return Err(io::Error::last_os_error());
    }
    let mut command = Command::new(program);
    restore_library_path(&mut command);
    let status = wait_for(command.args(arguments).spawn()?.id())?;
    record()?;
    // A shell reports a signal in the same way.
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
}

/// Gives a system test the search path for libraries that `tests/run` has got. Nextest adds about ten folders, in which
/// each of the test's many processes would try hundreds of file names.
fn restore_library_path(command: &mut Command) {
    if env::var("NEXTEST_BINARY_ID").is_ok_and(|program| program.starts_with("velo-tests::"))
        && let Some(path) = env::var_os("VELO_LIBRARY_PATH")
    {
        command.env("LD_LIBRARY_PATH", path);
    }
}

/// Waits for a child, and collects the orphans that end before it.
fn wait_for(child: u32) -> io::Result<ExitStatus> {
    let mut status = 0;
    while u32::try_from(waitpid(-1, &mut status, 0)).map_err(|_| io::Error::last_os_error())? != child {}
    while waitpid(-1, &mut 0, WNOHANG) > 0 {}
    Ok(ExitStatus::from_raw(status))
}

fn record() -> io::Result<()> {
    let name = match (env::var("NEXTEST_BINARY_ID"), env::var("NEXTEST_TEST_NAME")) {
        (Ok(program), Ok(test)) => Some(format!("{program} {test}")),
        _ => env::var("VELO_CHECK").ok(),
    };
    let (Some(name), Some(path)) = (name, env::var_os("VELO_TIMES")) else { return Ok(()) };
    // `cutime` and `cstime` are fields 16 and 17. Field 2 is the name, in parentheses.
    let stat = fs::read_to_string("/proc/self/stat")?;
    let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ').skip(13).take(2);
    let ticks: f64 = fields.filter_map(|field| field.parse::<f64>().ok()).sum();
    // A single write keeps the lines of concurrent tests apart.
    let line = format!("{:.2} {name}\n", ticks / sysconf(SC_CLK_TCK) as f64);
    File::options().append(true).create(true).open(path)?.write_all(line.as_bytes())
}
