//! Aborts the process if an essential thread panics, so that its supervisor restarts it.
//!
//! Otherwise velod would keep accepting sessions and jobs without making progress.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use velo_fabric::loading::Readiness;
use velo_fabric::ring::Waker;
use velo_fabric::{ReadKind, Refusal, Serve, Served};
use velo_object::{BlobId, NodeId};

/// Guard that aborts the process if its thread panics. The panic message has been printed by then.
pub(crate) struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let thread = std::thread::current();
            tracing::error!(
                thread = thread.name(),
                "velod is exiting because a thread panicked: report this"
            );
            // Not `exit`: exit handlers could wait for the broken threads.
            std::process::abort();
        }
    }
}

/// Wraps a [`Serve`] so that a panic on a fabric's own threads also aborts the process.
pub(crate) struct AbortingServe(pub(crate) Arc<dyn Serve>);

impl Serve for AbortingServe {
    fn prepare(&self, blob: &BlobId, read_kind: ReadKind, range: Range<u64>, waker: &Waker) -> Readiness {
        let _guard = AbortOnPanic;
        self.0.prepare(blob, read_kind, range, waker)
    }

    fn serve(
        &self,
        peer: NodeId,
        blob: &BlobId,
        read_kind: ReadKind,
        range: Range<u64>,
    ) -> Result<Served, Refusal> {
        let _guard = AbortOnPanic;
        self.0.serve(peer, blob, read_kind, range)
    }

    fn record_idle(&self, idle: Duration) {
        self.0.record_idle(idle);
    }

    fn record_copy(&self, bytes: u64) {
        self.0.record_copy(bytes);
    }

    fn sent(&self, peer: NodeId, bytes: u64) {
        self.0.sent(peer, bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::AbortOnPanic;

    const CHILD: &str = "VELOD_TEST_PANIC";

    #[test]
    fn a_panic_ends_the_process_and_a_return_does_not() {
        let run = |name: &str, panics: bool| {
            let guarded = move || {
                let _guard = AbortOnPanic;
                assert!(!panics, "intentional panic");
            };
            std::thread::Builder::new().name(name.to_owned()).spawn(guarded).expect("a thread").join()
        };
        if std::env::var_os(CHILD).is_some() {
            let _ = run("broken", true);
            // Reached only if the panic did not abort the process.
            return;
        }
        run("sound", false).expect("no panic");
        let mut child = Command::new(std::env::current_exe().expect("path of the test executable"));
        child.args(["--exact", "fatal::tests::a_panic_ends_the_process_and_a_return_does_not"]);
        let output = child.env(CHILD, "1").output().expect("run");
        let signal = std::os::unix::process::ExitStatusExt::signal(&output.status);
        assert_eq!(signal, Some(6), "{}", String::from_utf8_lossy(&output.stderr));
    }
}
