//! Serves the reads of files that have no ids yet, because nobody has downloaded them completely.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::Builder;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_object::SizedBlob;
use velo_object::tree::path_text;

use crate::failures::Failures;
use crate::listing::{Content, Listing};
use crate::reads::ReadCallback;
use crate::{RemoteError, RemoteFiles};

/// The number of reads that are under way at a time.
const THREADS: usize = 32;
const RETRY_DELAY: Duration = Duration::from_millis(250);

struct Read {
    inode: u64,
    range: Range<u64>,
    deadline: Instant,
    callback: ReadCallback,
}

/// Handle for submitting reads. The threads end with the last handle.
#[derive(Clone)]
pub(crate) struct RemoteReads {
    queue: mpsc::Sender<Read>,
    shared: Arc<Shared>,
}

struct Shared {
    listing: Arc<Listing>,
    files: Arc<dyn RemoteFiles>,
    timeout: Duration,
    failures: Mutex<Failures>,
    stopping: AtomicBool,
}

impl RemoteReads {
    pub(crate) fn new(
        listing: Arc<Listing>,
        files: Arc<dyn RemoteFiles>,
        timeout: Duration,
    ) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            listing,
            files,
            timeout,
            failures: Mutex::default(),
            stopping: AtomicBool::new(false),
        });
        let (queue, receiver) = mpsc::channel();
        let receiver = Arc::new(Mutex::new(receiver));
        for _ in 0..THREADS {
            let (shared, receiver) = (Arc::clone(&shared), Arc::clone(&receiver));
            let reads = std::iter::from_fn(move || receiver.lock().recv().ok());
            Builder::new()
                .name("velo-mount-read".to_owned())
                .spawn(move || reads.for_each(|read| shared.serve(read)))?;
        }
        Ok(Self { queue, shared })
    }

    /// Reads a range of a file, clamped to its size.
    pub(crate) fn read(&self, inode: u64, range: Range<u64>, callback: ReadCallback) {
        let now = Instant::now();
        if self.shared.failures.lock().is_retry(now, inode, range.start) {
            return callback(None);
        }
        if let Err(unsent) =
            self.queue.send(Read { inode, range, deadline: now + self.shared.timeout, callback })
        {
            (unsent.0.callback)(None);
        }
    }

    /// Fails all reads that have not begun.
    pub(crate) fn stop(&self) {
        self.shared.stopping.store(true, Ordering::Release);
    }
}

impl Shared {
    fn serve(&self, Read { inode, range, deadline, callback }: Read) {
        let Some(Content::Standalone(SizedBlob { blob, size_bytes })) = self.listing.content(inode) else {
            return callback(None);
        };
        let range = range.start..range.end.min(size_bytes);
        if range.is_empty() {
            return callback(Some(&[]));
        }
        let mut reason = "the content did not arrive in time".to_owned();
        while !self.stopping.load(Ordering::Acquire)
            && let Some(timeout) = deadline.checked_duration_since(Instant::now())
        {
            match self.files.read(blob, range.clone(), timeout) {
                Ok(bytes) => return callback(Some(&bytes)),
                Err(RemoteError::Transient(error)) => reason = error,
                Err(RemoteError::Permanent(error)) => {
                    reason = error;
                    break;
                }
            }
            std::thread::sleep(RETRY_DELAY);
        }
        tracing::error!(
            path = path_text(self.listing.path(inode)),
            offset = range.start,
            reason,
            "a read has failed"
        );
        self.failures.lock().record(Instant::now(), inode, range);
        callback(None);
    }
}
