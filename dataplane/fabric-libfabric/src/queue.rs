//! Shares an endpoint between its worker and the threads that create and destroy pairs, and lets the worker sleep.

use std::ffi::c_int;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::epoll;
use rustix::io::Errno;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use velo_fabric::rdma::table::WorkCompletion;

use crate::endpoint::Endpoint;

/// Providers do their work inside calls, and not all of that work is announced. So a worker polls at this interval
/// while there is traffic, and always if the provider has no descriptor.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const TRAFFIC_TIME: Duration = Duration::from_secs(1);
/// Time without a completed READ after which the destruction of a pair closes the endpoint.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

pub struct Queue {
    /// Other threads take the lock only briefly, and only to set up or end a connection.
    pub endpoint: Mutex<Endpoint>,
    /// Contains the timer and the provider's descriptor.
    epoll: OwnedFd,
    timer: OwnedFd,
}

impl Queue {
    pub fn new(endpoint: Endpoint) -> Result<Self, c_int> {
        let create = || -> Result<_, Errno> {
            let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
            let timer =
                timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?;
            // SAFETY: the endpoint is open.
            let provider =
                endpoint.descriptor.map(|descriptor| unsafe { BorrowedFd::borrow_raw(descriptor) });
            for descriptor in provider.into_iter().chain([timer.as_fd()]) {
                epoll::add(&epoll, descriptor, epoll::EventData::new_u64(0), epoll::EventFlags::IN)?;
            }
            Ok((epoll, timer))
        };
        let (epoll, timer) = create().map_err(|error| -error.raw_os_error())?;
        Ok(Self { endpoint: Mutex::new(endpoint), epoll, timer })
    }

    pub fn descriptor(&self) -> c_int {
        self.epoll.as_raw_fd()
    }

    pub fn poll(&self, to: &mut [WorkCompletion]) -> Result<usize, c_int> {
        let mut endpoint = self.endpoint.lock();
        let progress = endpoint.progress();
        let count = to.len().min(endpoint.reports.len());
        to.iter_mut().zip(endpoint.reports.drain(..count)).for_each(|(to, report)| *to = report);
        if count > 0 { Ok(count) } else { progress.map(|()| 0) }
    }

    /// Fails if the worker must not sleep.
    pub fn arm(&self) -> Result<(), c_int> {
        let endpoint = self.endpoint.lock();
        let idle_time = endpoint.last_completion.elapsed();
        let is_silent = endpoint.descriptor.is_none() && endpoint.has_pairs();
        if !endpoint.reports.is_empty() || is_silent && idle_time < POLL_INTERVAL {
            return Err(-libc::EAGAIN);
        }
        endpoint.try_wait()?;
        let polls = is_silent || endpoint.is_blocked() || idle_time < TRAFFIC_TIME;
        self.wake_after(if polls { POLL_INTERVAL } else { Duration::ZERO });
        Ok(())
    }

    /// Restarts the timer. Zero stops it.
    fn wake_after(&self, delay: Duration) {
        let time = |duration: Duration| Timespec { tv_sec: 0, tv_nsec: duration.subsec_nanos().into() };
        let setting = Itimerspec { it_interval: time(Duration::ZERO), it_value: time(delay) };
        // The arguments are valid, so this cannot fail.
        let _ = timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &setting);
    }

    /// Waits until the provider has returned the buffers of a pair's READs, and removes the pair.
    pub fn destroy_pair(&self, number: u32) -> Result<(), c_int> {
        let mut remaining = usize::MAX;
        let mut since = Instant::now();
        loop {
            let mut endpoint = self.endpoint.lock();
            let has_failed = endpoint.progress().is_err();
            // The worker must see what that call has found.
            self.wake_after(Duration::from_nanos(1));
            let reads = endpoint.pair(number).map_or(0, |pair| pair.reads_in_flight);
            if reads == 0 {
                return endpoint.remove_pair(number);
            } else if reads < remaining {
                (remaining, since) = (reads, Instant::now());
            } else if has_failed || since.elapsed() >= READ_TIMEOUT {
                endpoint.close()?;
            }
            drop(endpoint);
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
