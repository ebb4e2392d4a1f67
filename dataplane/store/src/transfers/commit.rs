//! Ends transfers: commits them, alone or in batches, or discards them.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::MutexGuard;
use velo_object::Outboard;

use crate::allocator::Allocator;
use crate::dir::{FileKind, Part, remove_file};
use crate::error::At as _;
use crate::flush::clone_io_error;
use crate::hashing::Hasher;
use crate::memory::space::MemorySpace;
use crate::memory::write_behind::WriteBehind;
use crate::publish::Publisher;
use crate::references::References;
use crate::slots::TransferSlots;
use crate::staged_file::StagedFile;
use crate::staging::{Phase, Staging, StagingOwner};
use crate::volumes::reservation::Reservation;
use crate::volumes::volume::{Leftover, Volume, remove_staged};
use crate::{StageKind, StoreError};

/// The [`StagingOwner`] of all transfers.
#[derive(Debug)]
pub(crate) struct Committer {
    references: Arc<References>,
    hasher: Arc<Hasher>,
    slots: Arc<TransferSlots>,
    allocator: Arc<Allocator>,
    memory_space: Arc<MemorySpace>,
    publisher: Arc<Publisher>,
    write_behind: Arc<WriteBehind>,
}

impl Committer {
    pub fn new(
        references: &Arc<References>,
        hasher: &Arc<Hasher>,
        slots: &Arc<TransferSlots>,
        allocator: &Arc<Allocator>,
        memory_space: &Arc<MemorySpace>,
        publisher: &Arc<Publisher>,
        write_behind: &Arc<WriteBehind>,
    ) -> Arc<Self> {
        Arc::new(Self {
            references: references.clone(),
            hasher: hasher.clone(),
            slots: slots.clone(),
            allocator: allocator.clone(),
            memory_space: memory_space.clone(),
            publisher: publisher.clone(),
            write_behind: write_behind.clone(),
        })
    }

    /// Implements [`crate::Store::commit_all`].
    pub fn commit_all(&self, stagings: &[Arc<Staging>]) -> Vec<Result<(), StoreError>> {
        // Lock in a fixed order, so that concurrent batches cannot deadlock.
        let mut order: Vec<&Arc<Staging>> = stagings.iter().collect();
        order.sort_by_key(|staging| (staging.id(), Arc::as_ptr(staging)));
        order.dedup_by_key(|staging| Arc::as_ptr(staging));
        let mut phases: Vec<MutexGuard<'_, Phase>> =
            order.iter().map(|staging| staging.lock_phase()).collect();
        let mut staged_files = Vec::new();
        let mut ready = Vec::new();
        for (staging, phase) in order.iter().zip(&mut phases) {
            // A transfer that fails here is committed alone below, which reports its error. So is one in memory.
            if let Ok(Some(staged)) = staging.staged_file(&self.hasher, **phase)
                && !staging.is_in_memory()
                && self.publisher.prepare(&staged).is_ok()
            {
                staged_files.push(staged);
                ready.push((staging, phase));
            }
        }
        let mut lost = HashMap::new();
        let mut failed = self.publisher.flush(&staged_files);
        // Remove from the back, so that the remaining indexes stay valid.
        failed.sort_by_key(|(at, _)| Reverse(*at));
        for (at, error) in failed {
            staged_files.swap_remove(at);
            let (staging, phase) = ready.swap_remove(at);
            if error.is_lost_write() {
                self.abandon_invalid(staging, phase);
                lost.insert(staging.id(), error);
            }
        }
        match self.publisher.make_visible(&staged_files, None) {
            Ok(()) => ready.into_iter().for_each(|(staging, phase)| self.finish(staging, phase)),
            Err(StoreError::LostWrite { path, error }) => {
                for (staging, phase) in ready {
                    self.abandon_invalid(staging, phase);
                    lost.insert(
                        staging.id(),
                        StoreError::LostWrite { path: path.clone(), error: clone_io_error(&error) },
                    );
                }
            }
            Err(_) => {}
        }
        drop(phases);
        let result =
            |staging: &Arc<Staging>| lost.remove(&staging.id()).map_or_else(|| staging.commit(), Err);
        stagings.iter().map(result).collect()
    }

    /// Gives a complete draft the id of `outboard`, and commits it.
    pub fn commit_draft(&self, staging: &Staging, outboard: &Outboard) -> Result<(), StoreError> {
        let file = staging.writable_file()?;
        let mut phase = staging.lock_phase();
        let committed = match staging.shared_volume() {
            Some(volume) => {
                if outboard.size_bytes() != staging.size_bytes() {
                    file.set_len(outboard.size_bytes()).at(staging.path())?;
                }
                let staged = StagedFile {
                    id: outboard.id(),
                    kind: FileKind::Loose,
                    volume,
                    path: staging.path(),
                    file: staging.reader(),
                    size_bytes: outboard.size_bytes(),
                    outboard: Some(outboard.encode()),
                    contents: Vec::new(),
                    resumed: staging.is_dirty(),
                    memory: staging.in_memory()?,
                };
                self.write_behind.publish(staged)
            }
            None if !staging.sink_is_intact(&self.hasher, Some(outboard))? => sink_changed(staging),
            None => {
                staging
                    .reader()
                    .into_iter()
                    .for_each(|file| self.references.hold(outboard.id(), file, Some(outboard)));
                Ok(())
            }
        };
        match committed {
            Ok(()) => self.finish(staging, &mut phase),
            Err(_) => self.abandon_invalid(staging, &mut phase),
        }
        committed
    }

    /// Cleans up after a successful commit.
    fn finish(&self, staging: &Staging, phase: &mut Phase) {
        if *phase != Phase::Open {
            return;
        }
        if let Some(volume) = staging.volume() {
            // Delete before releasing the slot. Afterwards these paths may belong to a new transfer.
            // Data in memory is left if a disk had the blob already.
            let data = volume.is_memory().then_some(Part::Data);
            for part in [Part::Map, Part::Outboard].into_iter().chain(data) {
                if let Err(error) = remove_file(&volume.dir.staged_path(&staging.id(), part)) {
                    tracing::warn!(blob = %staging.id(), %error, "cannot delete the files of a committed transfer yet");
                    volume.delete_later(Leftover::Staged(staging.id()));
                }
            }
        }
        if staging.is_sink()
            && staging.kind() != StageKind::Draft
            && let Some(file) = staging.reader()
        {
            // Peers and other transfers can read the file until its owner registers it.
            self.references.hold(staging.id(), file, staging.outboard().as_ref());
        }
        *phase = Phase::Committed;
        staging.take_reservation();
        drop(self.slots.claim_for_removal(staging));
    }

    /// Abandons a transfer whose data cannot be trusted: its file is missing or was changed, or a flush
    /// failed.
    fn abandon_invalid(&self, staging: &Staging, phase: &mut Phase) {
        *phase = Phase::Abandoned;
        for error in [staging.invalidate().err(), self.discard(staging).err()].into_iter().flatten() {
            tracing::error!(blob = %staging.id(), %error, "cannot delete the data of a failed transfer");
        }
    }
}

fn sink_changed(staging: &Staging) -> Result<(), StoreError> {
    let reason = "another program changed the file while it arrived: repeat the command";
    Err(std::io::Error::other(reason)).at(staging.path())
}

impl StagingOwner for Committer {
    fn reserve(&self, volume: &Arc<Volume>, bytes: u64) -> Result<Reservation, StoreError> {
        if volume.is_memory() {
            self.memory_space.extend(volume, bytes)
        } else {
            self.allocator.reserve(volume, bytes)
        }
    }

    fn commit(&self, staging: &Staging) -> Result<(), StoreError> {
        // A sink is hashed without the lock, which the engine needs to cancel the transfer.
        let needs_check = staging.is_sink() && *staging.lock_phase() == Phase::Open;
        if needs_check && let missing @ 1.. = staging.remaining() {
            return Err(StoreError::Incomplete { blob: staging.id(), missing });
        }
        let has_changed =
            needs_check && !staging.sink_is_intact(&self.hasher, staging.outboard().as_ref())?;
        let mut phase = staging.lock_phase();
        if let Some(file) = staging.staged_file(&self.hasher, *phase)? {
            self.write_behind.publish(file).inspect_err(|error| {
                if error.is_lost_write() {
                    self.abandon_invalid(staging, &mut phase);
                }
            })?;
        } else if *phase == Phase::Open && has_changed {
            self.abandon_invalid(staging, &mut phase);
            return sink_changed(staging);
        }
        self.finish(staging, &mut phase);
        drop(phase);
        // The table of a pinned tree has made its blobs pinned.
        self.write_behind.write_pinned();
        Ok(())
    }

    fn discard(&self, staging: &Staging) -> Result<(), StoreError> {
        staging.take_reservation();
        // Delete while the slot is claimed. Afterwards these paths may belong to a new transfer.
        let Some(_claim) = self.slots.claim_for_removal(staging) else { return Ok(()) };
        staging.volume().map_or(Ok(()), |volume| remove_staged(volume, &staging.id()))
    }
}
