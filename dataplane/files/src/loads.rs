//! Tells whether a local program is waiting for files that arrive.
//!
//! Early writeback and direct I/O shorten a transfer that ends with a flush, but both block their thread while the disk
//! is busy. A load needs no flush. It shares those threads with all other files, and reads some of these next. So while
//! it lasts, files are written to the page cache only.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A load has ended when no file with a reader has got a piece for this long.
const END: Duration = Duration::from_secs(1);

/// The loads that share a set of writers.
#[derive(Debug, Default)]
pub struct Loads(Mutex<Option<Instant>>);

impl Loads {
    /// Records that a piece arrives for a file with or without a reader. Returns whether a load is running.
    pub fn note_piece(&self, has_reader: bool, now: Instant) -> bool {
        let mut last = self.0.lock();
        if has_reader {
            *last = Some(now);
        }
        last.is_some_and(|last| now < last + END)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_pieces_of_files_with_readers_prolong_a_load() {
        let loads = Loads::default();
        let start = Instant::now();
        let pieces = [(false, 0), (true, 100), (false, 1000), (false, 1100), (true, 5000), (false, 5500)];
        let running =
            pieces.map(|(has_reader, ms)| loads.note_piece(has_reader, start + Duration::from_millis(ms)));
        assert_eq!(running, [false, true, true, false, true, true]);
    }
}
