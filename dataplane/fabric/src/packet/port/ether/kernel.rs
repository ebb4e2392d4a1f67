//! Address resolution by the kernel. A background thread queries the neighbour table and monitors its
//! changes. The worker exchanges requests and responses with it through two rings and never blocks.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rtrb::{Consumer, Producer, RingBuffer};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};

use super::Mac;
use super::neighbours::EXPIRE_AFTER_MS;
use super::netlink::{Netlink, Notifications};
use crate::packet::limits;

/// Time for which a destination is monitored after the last request.
const WATCH_DURATION: Duration = Duration::from_millis(2 * EXPIRE_AFTER_MS);
/// Minimum interval between two refreshes of all monitored destinations.
const REFRESH_INTERVAL: Duration = Duration::from_millis(5);

/// The MAC address of the next hop to a destination, or `None` if it is unknown or unreachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NextHop {
    pub(super) destination: IpAddr,
    pub(super) mac: Option<Mac>,
}

/// The worker's handle to the resolver thread.
pub(super) struct KernelResolver {
    requests: Producer<IpAddr>,
    responses: Consumer<NextHop>,
    wake: Arc<OwnedFd>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl KernelResolver {
    /// Starts a resolver for traffic from `source` through `interface`, in the calling thread's network
    /// namespace.
    pub(super) fn start(interface: u32, source: IpAddr) -> io::Result<Self> {
        let (requests, request_consumer) = RingBuffer::new(limits::MAX_NEIGHBOURS);
        let (response_producer, responses) = RingBuffer::new(2 * limits::MAX_NEIGHBOURS);
        let wake = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let stop = Arc::new(AtomicBool::new(false));
        let resolver = ResolverThread {
            interface,
            source,
            netlink: Netlink::open()?,
            notifications: Notifications::open()?,
            requests: request_consumer,
            responses: response_producer,
            wake: wake.clone(),
            stop: stop.clone(),
            watched: HashMap::new(),
        };
        let thread = thread::Builder::new().name("velo-neighbours".into()).spawn(move || resolver.run())?;
        Ok(Self { requests, responses, wake, stop, thread: Some(thread) })
    }

    /// Requests the next hop to `destination`. If the ring is full, the request is dropped and later repeated
    /// by the caller.
    pub(super) fn request(&mut self, destination: IpAddr) {
        if self.requests.push(destination).is_ok() {
            self.wake();
        }
    }

    /// Returns the next response, if any.
    pub(super) fn poll_response(&mut self) -> Option<NextHop> {
        self.responses.pop().ok()
    }

    fn wake(&self) {
        // The write only fails if the counter is full, in which case the descriptor is already readable.
        let _ = rustix::io::write(&*self.wake, &1u64.to_ne_bytes());
    }
}

impl Drop for KernelResolver {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        self.wake();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Watch {
    requested_at: Instant,
    reported_mac: Option<Mac>,
}

struct ResolverThread {
    interface: u32,
    source: IpAddr,
    netlink: Netlink,
    notifications: Notifications,
    requests: Consumer<IpAddr>,
    responses: Producer<NextHop>,
    wake: Arc<OwnedFd>,
    stop: Arc<AtomicBool>,
    watched: HashMap<IpAddr, Watch>,
}

impl ResolverThread {
    fn run(mut self) {
        while !self.stop.load(Ordering::Acquire) {
            let changed = self.wait();
            while let Ok(destination) = self.requests.pop() {
                self.update(destination, true);
            }
            if changed {
                self.notifications.drain();
                self.watched.retain(|_, watched| watched.requested_at.elapsed() < WATCH_DURATION);
                let destinations: Vec<_> = self.watched.keys().copied().collect();
                for destination in destinations {
                    self.update(destination, false);
                }
                thread::sleep(REFRESH_INTERVAL);
            }
        }
    }

    /// Waits for a request or a change of the kernel's tables. Returns whether the tables changed.
    fn wait(&self) -> bool {
        let mut ready = [
            PollFd::new(&*self.wake, PollFlags::IN),
            PollFd::from_borrowed_fd(self.notifications.as_fd(), PollFlags::IN),
        ];
        let timeout = Timespec { tv_sec: 5, tv_nsec: 0 };
        if poll(&mut ready, Some(&timeout)).is_err() {
            return false;
        }
        let changed = !ready[1].revents().is_empty();
        let mut count = [0; 8];
        let _ = rustix::io::read(&*self.wake, &mut count);
        changed
    }

    /// Resolves `destination`, and notifies the worker if the result was requested or has changed.
    fn update(&mut self, destination: IpAddr, requested: bool) {
        let mac = self.resolve(destination, requested).unwrap_or(None);
        if !self.watched.contains_key(&destination) && self.watched.len() >= 2 * limits::MAX_NEIGHBOURS {
            self.watched.retain(|_, watched| watched.requested_at.elapsed() < WATCH_DURATION);
        }
        let now = Instant::now();
        let watched =
            self.watched.entry(destination).or_insert(Watch { requested_at: now, reported_mac: None });
        if requested {
            watched.requested_at = now;
        }
        if (requested && mac.is_some()) || watched.reported_mac != mac {
            // If the ring is full, the worker is not polling. It repeats its request when it resumes.
            let pushed = self.responses.push(NextHop { destination, mac }).is_ok();
            watched.reported_mac = if pushed { mac } else { None };
        }
    }

    fn resolve(&mut self, destination: IpAddr, requested: bool) -> io::Result<Option<Mac>> {
        let Some(hop) = self.netlink.next_hop(self.interface, self.source, destination)? else {
            return Ok(None);
        };
        let state = self.netlink.neighbour(self.interface, hop)?;
        if requested && !state.confirmed {
            // This fails without privileges. The entry then appears when the kernel itself sends to the
            // neighbour.
            let _ = self.netlink.trigger_resolution(self.interface, hop);
        }
        Ok(state.mac)
    }
}
