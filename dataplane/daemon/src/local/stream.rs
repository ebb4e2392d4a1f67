//! Long-running requests: range waits, job progress, verification and profiling. Each ends when its client
//! disconnects.

use std::ops::{ControlFlow, Range};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use velo_object::BlobId;
use velo_socket::{Connection, Error, ErrorCode, FrameError, JobId, JobState, Response};
use velo_store::{StoreError, Verification};

use super::error;
use super::{Context, profile};
use crate::error::store_error;

/// Interval between checks for a disconnected client.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const MAX_WAIT: Duration = Duration::from_hours(1);
/// Interval between progress reports of a verification.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Returns whether the client has disconnected or velod is stopping.
fn is_disconnected(context: &Context, connection: &Connection) -> bool {
    let mut poll_fds = [PollFd::from_borrowed_fd(connection.stream().as_fd(), PollFlags::RDHUP)];
    let zero_timeout = Timespec { tv_sec: 0, tv_nsec: 0 };
    let hung_up = PollFlags::RDHUP | PollFlags::HUP | PollFlags::ERR;
    let polled = poll(&mut poll_fds, Some(&zero_timeout)).is_ok();
    context.stopping.load(Ordering::Acquire) || (polled && poll_fds[0].revents().intersects(hung_up))
}

pub(super) fn cancelled() -> Error {
    error(ErrorCode::Cancelled, "velod is stopping: try again when it runs")
}

/// Waits until a range is verified and readable. The transfer of the blob need not have started yet.
pub(super) fn wait(
    context: &Context,
    connection: &Connection,
    blob: BlobId,
    range: Range<u64>,
    timeout_ms: u64,
) -> Result<Response, Error> {
    let deadline = Instant::now() + Duration::from_millis(timeout_ms).min(MAX_WAIT);
    loop {
        let now = Instant::now();
        let response = context.store.wait(&blob, range.clone(), deadline.min(now + POLL_INTERVAL));
        let failure = match response {
            Ok(()) => return Ok(Response::Done),
            Err(failure) => failure,
        };
        let timed_out = Instant::now() >= deadline;
        if timed_out || !matches!(failure, StoreError::TimedOut { .. }) {
            return Err(store_error(&failure));
        }
        if is_disconnected(context, connection) {
            return Err(cancelled());
        }
    }
}

/// Writes a profile of this process.
pub(super) fn profile(
    context: &Context,
    connection: &Connection,
    seconds: u32,
    fds: Vec<OwnedFd>,
) -> Result<Response, Error> {
    let output =
        fds.into_iter().next().ok_or_else(|| error(ErrorCode::Invalid, "the request needs a descriptor"))?;
    profile::write(seconds, output.into(), || is_disconnected(context, connection)).map(|()| Response::Done)
}

/// Streams the status of a job until it ends.
pub(super) fn watch(
    context: &Context,
    connection: &mut Connection,
    job: JobId,
    every_ms: u32,
) -> Result<(), FrameError> {
    let interval = Duration::from_millis(every_ms.clamp(10, 60_000).into());

    loop {
        let Some(status) = context.jobs.wait_for_end(job, Duration::ZERO) else {
            let message = format!("there is no job {job}: it may have ended long ago");
            return connection.send_response(&Response::Error(error(ErrorCode::NotFound, message)), &[]);
        };

        let ended = !matches!(status.state, JobState::Running | JobState::Waiting);
        connection.send_response(&Response::Progress(status), &[])?;
        if ended {
            return Ok(());
        }
        // Wait for the next interval, or for the end of the job.
        let next_report_at = Instant::now() + interval;
        loop {
            let remaining = next_report_at.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                break;
            }
            if is_disconnected(context, connection) {
                return connection.send_response(&Response::Error(cancelled()), &[]);
            }
            if !context
                .jobs
                .wait_for_end(job, remaining.min(POLL_INTERVAL))
                .is_some_and(|status| status.state.is_active())
            {
                break;
            }
        }
    }
}

/// Verifies the store or the given blobs, and streams the progress.
pub(super) fn verify(
    context: &Context,
    connection: &mut Connection,
    selected_blobs: Option<&[BlobId]>,
) -> Result<(), FrameError> {
    let mut reported = 0;
    let mut next_report_at = Instant::now();
    let mut send_error = None;
    let mut report = |connection: &mut Connection, state: &Verification, last| {
        let damaged = state.damaged[reported..].iter().map(|damage| damage.blob).collect();
        reported = state.damaged.len();
        let response = Response::Verifying {
            blobs: state.blobs,
            bytes: state.bytes,
            total_bytes: state.total_bytes,
            damaged,
            last,
        };
        connection.send_response(&response, &[])
    };
    let verified = context.store.verify_only(selected_blobs, |state| {
        if Instant::now() < next_report_at {
            return ControlFlow::Continue(());
        }
        next_report_at = Instant::now() + REPORT_INTERVAL;
        if is_disconnected(context, connection) {
            return ControlFlow::Break(());
        }
        match report(connection, state, false) {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => {
                send_error = Some(error);
                ControlFlow::Break(())
            }
        }
    });
    match (send_error, verified) {
        (Some(error), _) => Err(error),
        (None, Ok(state)) => report(connection, &state, true),
        (None, Err(error)) => connection.send_response(&Response::Error(store_error(&error)), &[]),
    }
}
