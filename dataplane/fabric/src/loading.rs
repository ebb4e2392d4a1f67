//! The wait for a requested range that a device must read first. The thread of a fabric never reads the device itself.

#![forbid(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::ring::Waker;

/// The time for which a request waits until its read starts, and until it ends. It is then refused as busy, before its
/// reader takes the silence for a dead path.
const QUEUE_TIME: Duration = Duration::from_millis(500);
const READ_TIME: Duration = Duration::from_millis(1500);

/// The result of [`Serve::prepare`](crate::Serve::prepare).
#[derive(Debug, Clone)]
pub enum Readiness {
    /// Serving the range waits for no device.
    Ready,
    /// A device is reading the range. Dropping this value cancels a read that has not started.
    Loading(Arc<Loading>),
    /// The device does not respond.
    Stalled,
}

impl Readiness {
    /// Cancels a read that its device has not started.
    pub(crate) fn give_up_if_queued(&mut self) {
        if matches!(self, Self::Loading(loading) if !loading.has_started.load(Ordering::Relaxed)) {
            *self = Self::Stalled;
        }
    }

    /// Returns the total time for which the request may wait, or `None` if it can be served.
    pub(crate) fn patience(&self) -> Option<Duration> {
        match self {
            Self::Ready => None,
            Self::Loading(loading) if loading.is_done.load(Ordering::Acquire) => None,
            Self::Loading(loading) if loading.has_started.load(Ordering::Relaxed) => Some(READ_TIME),
            Self::Loading(_) => Some(QUEUE_TIME),
            Self::Stalled => Some(Duration::ZERO),
        }
    }
}

/// One read from a device.
#[derive(Debug)]
pub struct Loading {
    has_started: AtomicBool,
    is_done: AtomicBool,
    waker: Waker,
}

impl Loading {
    /// Creates a read whose end wakes `waker`.
    pub fn new(waker: Waker) -> Arc<Self> {
        Arc::new(Self { has_started: AtomicBool::new(false), is_done: AtomicBool::new(false), waker })
    }

    /// Runs the read.
    pub fn run(&self, read: impl FnOnce()) {
        self.has_started.store(true, Ordering::Relaxed);
        read();
        self.is_done.store(true, Ordering::Release);
        self.waker.wake();
    }
}
