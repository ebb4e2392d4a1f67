//! Handles Ctrl-C and SIGTERM. The first signal requests a clean shutdown, and the second exits immediately.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use anyhow::Context;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::exit::{self, Failure};

/// A flag that termination signals set.
#[derive(Debug, Clone)]
pub struct Interrupt(Arc<AtomicBool>);

static CAUGHT: std::sync::OnceLock<Arc<AtomicBool>> = std::sync::OnceLock::new();

impl Interrupt {
    /// Installs the signal handlers.
    pub fn catch() -> anyhow::Result<Self> {
        let flag = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM] {
            // The order matters: the shutdown handler must see the flag before the same signal sets it.
            signal_hook::flag::register_conditional_shutdown(
                signal,
                i32::from(exit::INTERRUPTED),
                Arc::clone(&flag),
            )
            .and_then(|_| signal_hook::flag::register(signal, Arc::clone(&flag)))
            .context("cannot install signal handlers")?;
        }
        CAUGHT.get_or_init(|| Arc::clone(&flag));
        Ok(Self(flag))
    }

    /// Also handles SIGHUP, for commands that must clean up when their terminal closes.
    pub fn catch_hangup(&self) -> anyhow::Result<()> {
        signal_hook::flag::register(SIGHUP, Arc::clone(&self.0)).context("cannot install signal handlers")?;
        Ok(())
    }

    /// Returns the flag of this process. Without one, a signal ends the process.
    pub(crate) fn current() -> Self {
        Self(CAUGHT.get().cloned().unwrap_or_default())
    }

    /// Returns a flag that no signal sets.
    pub fn never() -> Self {
        Self(Arc::default())
    }

    /// Sets the flag, as a signal does.
    pub fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Sleeps. Returns false soon after the flag is set.
    pub fn sleep(&self, duration: Duration) -> bool {
        let started = Instant::now();
        while !self.is_set() && started.elapsed() < duration {
            std::thread::sleep(duration.min(Duration::from_millis(200)));
        }
        !self.is_set()
    }

    /// Waits for a slow request, or for a signal. The request is cancelled when this process exits.
    pub fn wait_for<T: Send + 'static>(
        &self,
        request: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let (sender, response) = mpsc::channel();
        std::thread::spawn(move || sender.send(request()));
        loop {
            match response.recv_timeout(Duration::from_millis(50)) {
                Err(mpsc::RecvTimeoutError::Timeout) => self.check()?,
                result => return result?,
            }
        }
    }

    /// Whether a signal has arrived.
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Fails if a signal has arrived.
    pub fn check(&self) -> anyhow::Result<()> {
        if self.is_set() { Err(Failure::interrupted()) } else { Ok(()) }
    }
}
