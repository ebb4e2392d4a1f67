//! Chooses the volume for a new file.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use velo_object::BlobId;

use super::Allocator;
use crate::StoreError;
use crate::catalog::index::FileRecord;
use crate::volumes::volume::Volume;

impl Allocator {
    /// Chooses among the volumes with enough free space by their headroom. If none has enough, chooses the one
    /// with the oldest evictable file, among those where eviction frees enough. Volumes with a recent write
    /// error are used only if no other has `min_bytes`.
    pub(super) fn choose_volume(&self, bytes: u64, min_bytes: u64) -> Result<Arc<Volume>, StoreError> {
        let volumes: Vec<&Arc<Volume>> = self.shared.volumes.accepting().collect();
        if let [only] = volumes[..] {
            return Ok(only.clone());
        }
        let mut free: Vec<(u64, &Arc<Volume>)> =
            volumes.into_iter().map(|volume| (volume.space.available_bytes(), volume)).collect();
        let attainable = |(free, volume): &&(u64, &Arc<Volume>)| free + self.evictable_bytes(volume);
        if free.iter().any(|candidate| {
            candidate.1.recent_write_error().is_none()
                && (candidate.0 >= min_bytes || attainable(&candidate) >= min_bytes)
        }) {
            free.retain(|(_, volume)| volume.recent_write_error().is_none());
        }
        if let Some(volume) = self.choose_by_headroom(&free, bytes) {
            return Ok(volume);
        }
        let (_, emptiest) = *free.iter().max_by_key(|(free, _)| *free).ok_or(StoreError::NoDisk)?;
        let sufficient: Vec<_> = free.iter().filter(|candidate| attainable(candidate) >= bytes).collect();
        let find_volume =
            |record: &FileRecord| sufficient.iter().find(|(_, volume)| volume.number == record.volume);
        let oldest = self.evictable()?.iter().find_map(|(_, record)| find_volume(record)).copied();
        Ok(oldest
            .or_else(|| free.iter().max_by_key(attainable))
            .map_or(emptiest, |(_, volume)| volume)
            .clone())
    }

    /// Chooses the volume with the most space beyond its headroom. If `bytes` exceed that space, prefers the
    /// one with the oldest cache, among those where eviction restores the headroom. Returns `None` if no
    /// volume has `bytes` free.
    fn choose_by_headroom(&self, free: &[(u64, &Arc<Volume>)], bytes: u64) -> Option<Arc<Volume>> {
        let mut shortfalls: Vec<(i128, &Arc<Volume>)> = Vec::new();
        for &(free, volume) in free.iter().filter(|(free, _)| *free >= bytes) {
            shortfalls.push((i128::from(self.limits(volume).free_bytes) - i128::from(free - bytes), volume));
        }
        let (least_shortfall, emptiest) = *shortfalls.iter().max_by_key(|(shortfall, _)| -*shortfall)?;
        shortfalls.retain(|(_, volume)| least_shortfall > 0 && self.may_scan(volume));
        if shortfalls.is_empty() {
            return Some(emptiest.clone());
        }
        let started = Instant::now();
        let mut oldest_files = HashMap::<BlobId, &Arc<Volume>>::new();
        let evictable = self.evictable().unwrap_or_default();
        for (shortfall, volume) in shortfalls {
            let mut files = evictable.clone();
            self.remove_exempt(&mut files, volume, u64::MAX);
            if files.iter().map(|(_, record)| i128::from(record.stored_bytes)).sum::<i128>() >= shortfall {
                oldest_files.extend(files.first().map(|(id, _)| (*id, volume)));
            } else if files.is_empty() {
                self.delay_scan(volume, started);
            } else {
                // Evict what there is, or every further file would repeat this scan.
                self.restore_headroom(volume, 0, u64::MAX);
            }
        }
        Some(evictable.iter().find_map(|(id, _)| oldest_files.get(id).copied()).unwrap_or(emptiest).clone())
    }
}
