//! What follows when a volume fails: its files leave the index, its transfers end, and the pins that lost something are counted.
//!
//! Nothing on the volume is changed. If it works again at the next start, its files are hashed and used again.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::StoreError;
use crate::error::At;
use crate::known::note_failed;
use crate::store::{Inner, Slot, lock};
use crate::volume::{HOME, Volume};

/// Interval between health checks of a disk.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// Checks a volume until it fails or the store is dropped. Each volume has its own thread, because a check
/// may hang.
fn watch(volume: &Volume, inner: &Weak<Inner>) {
    while volume.stays_open(CHECK_EVERY) && volume.check().is_ok() {}
    while let Some(inner) = volume.failure().and_then(|_| inner.upgrade()) {
        // Acquiring the lock retires the volume.
        match inner.change().map(drop) {
            Ok(()) | Err(StoreError::Closed) => return,
            Err(error) => {
                tracing::warn!(%error, "cannot remove the files of a failed disk from the index yet")
            }
        }
        drop(inner);
        std::thread::sleep(CHECK_EVERY);
    }
}

impl Inner {
    /// Starts the health check threads.
    pub fn watch_volumes(self: &Arc<Self>) -> Result<(), StoreError> {
        for volume in self.shared.volumes.working().filter(|volume| volume.number != HOME) {
            let (volume, inner) = (volume.clone(), Arc::downgrade(self));
            let thread = std::thread::Builder::new().name("velo-disk".into());
            thread.spawn(move || watch(&volume, &inner)).at("a thread")?;
        }
        Ok(())
    }

    /// Retires the volumes that have failed since the last call.
    pub fn retire_failed(&self, in_use: &mut Vec<Arc<Volume>>) -> Result<(), StoreError> {
        while let Some(at) = in_use.iter().position(|volume| volume.failure().is_some()) {
            self.retire(&in_use[at])?;
            in_use.remove(at);
        }
        Ok(())
    }

    fn retire(&self, volume: &Volume) -> Result<(), StoreError> {
        note_failed(&self.book, volume, true)?;
        let gone = self.index.remove_volume(volume.number)?;
        gone.iter().for_each(|id| self.files.close(id));
        lock(&self.stagings).retain(|_, slot| match slot {
            Slot::Parked(number) => *number != volume.number,
            Slot::Active(staging) => !staging.has_failed_disk(),
            Slot::Busy => true,
        });
        self.pinned_lost(&gone.iter().copied().collect());
        self.note_incomplete_pins();
        self.shared.counts.lost.fetch_add(gone.len() as u64, Relaxed);
        self.shared.arrivals.announce();
        Ok(())
    }
}
