//! A sampling CPU profiler for velod.
//!
//! SIGPROF interrupts the running thread 99 times per second of processor time, so idle threads do not
//! appear. Interrupted system calls are restarted or retried.

mod flame;

use std::fs::File;
use std::io::Write as _;
use std::time::{Duration, Instant};

use pprof::{Frames, ProfilerGuardBuilder};
use velo_object::plural;
use velo_socket::{Error, ErrorCode};

use super::error;
use flame::CallTree;

/// Sampling rate in Hz. An odd rate avoids aliasing with periodic work.
const FREQUENCY: i32 = 99;
const MAX_SECONDS: u32 = 600;
/// Interval between checks for a disconnected client.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Label of samples without symbols.
const UNKNOWN_SYMBOL: &str = "assembly (who called it is not known)";
/// Libraries in which unwinding is unsafe: the unwinder is not reentrant, and the loader changes its tables.
const UNWIND_BLOCKLIST: [&str; 3] = ["libgcc", "ld-linux", "vdso"];

/// Samples for `seconds` and writes the graph. Stops early if the callback returns true.
pub(super) fn write(seconds: u32, mut output: File, is_cancelled: impl Fn() -> bool) -> Result<(), Error> {
    if !(1..=MAX_SECONDS).contains(&seconds) {
        return Err(error(
            ErrorCode::Invalid,
            format!("a profile takes 1 to {MAX_SECONDS} seconds, not {seconds}"),
        ));
    }
    let to_error = |failure: pprof::Error| match failure {
        pprof::Error::Running => error(ErrorCode::InUse, "velod is being profiled already: try again later"),
        other => error(
            ErrorCode::Io,
            format!("cannot start the profiler ({other}): it needs a timer and a temporary directory"),
        ),
    };
    let guard = ProfilerGuardBuilder::default()
        .frequency(FREQUENCY)
        .blocklist(&UNWIND_BLOCKLIST)
        .build()
        .map_err(to_error)?;
    let end = Instant::now() + Duration::from_secs(seconds.into());
    while Instant::now() < end {
        if is_cancelled() {
            return Err(error(ErrorCode::Cancelled, "velod is stopping, or the client has disconnected"));
        }
        std::thread::sleep(POLL_INTERVAL.min(end.saturating_duration_since(Instant::now())));
    }
    let report = guard.report().build().map_err(to_error)?;
    drop(guard);
    let mut call_tree = CallTree::default();
    let mut symbolized_samples = 0;
    for (frames, samples) in &report.data {
        let samples = u64::try_from(*samples).unwrap_or(0);
        let mut functions = function_names(frames);
        if functions.is_empty() {
            functions.push(UNKNOWN_SYMBOL.to_owned());
        } else {
            symbolized_samples += samples;
        }
        // Merge numbered threads of one kind.
        let thread = frames.thread_name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '-');
        call_tree.add(std::iter::once(thread.to_owned()).chain(functions), samples);
    }
    if call_tree.samples() == 0 {
        let message = format!("velod was idle for {seconds} s: profile it during a transfer");
        return Err(error(ErrorCode::NotFound, message));
    }
    if symbolized_samples == 0 {
        let message = "this velod has no symbols for function names: use a build that was not stripped";
        return Err(error(ErrorCode::Invalid, message));
    }
    let title = format!(
        "velod {}: {} in {seconds} s",
        env!("CARGO_PKG_VERSION"),
        plural::count(call_tree.samples(), "sample")
    );
    output
        .write_all(call_tree.to_svg(&title).as_bytes())
        .map_err(|failure| error(ErrorCode::Io, format!("writing the profile: {failure}")))
}

/// Returns the function names of a stack, outermost first.
fn function_names(frames: &Frames) -> Vec<String> {
    let functions = frames.frames.iter().rev().flat_map(|symbols| symbols.iter().rev());
    without_startup(functions.filter(|symbol| symbol.name.is_some()).map(|symbol| symbol.name()).collect())
}

/// Strips the frames of the thread's startup code.
fn without_startup(mut functions: Vec<String>) -> Vec<String> {
    let marker_index = functions.iter().position(|name| name.starts_with("__rust_begin_short_backtrace"));
    functions.split_off(marker_index.map_or(0, |marker_index| marker_index + 1))
}

#[cfg(test)]
mod tests {
    use super::without_startup;

    #[test]
    fn startup_frames_are_stripped() {
        let names = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect::<Vec<_>>();
        let stack = names(&["clone3", "__rust_begin_short_backtrace<velod::run>", "serve", "copy"]);
        assert_eq!(without_startup(stack), ["serve", "copy"]);
        assert_eq!(without_startup(names(&["copy"])), ["copy"]);
        assert!(without_startup(Vec::new()).is_empty());
    }
}
