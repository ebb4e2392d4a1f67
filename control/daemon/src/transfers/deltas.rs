//! Counts how much deltas between versions of images save, for the metrics.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use velo_object::{BlobId, Delta};
use velo_proto::refs::DELTAS;

use super::Transfers;
use crate::velod::VelodError;

impl Transfers {
    /// A name was set on this node: if it is a delta's, the sizes of the delta and of what it makes are counted.
    pub(crate) async fn count_delta(&self, name: &str, delta: BlobId) {
        if !name.starts_with(DELTAS) {
            return;
        }
        match self.target_bytes(delta).await {
            Ok(Some((delta_bytes, target_bytes))) => {
                self.metrics.delta_bytes.inc_by(delta_bytes);
                self.metrics.delta_target_bytes.inc_by(target_bytes);
            }
            Ok(None) => {}
            Err(error) => tracing::debug!(%error, %delta, "the sizes of a delta are not counted"),
        }
    }

    /// How large a delta is, and what it makes; none where it is no delta.
    async fn target_bytes(&self, delta: BlobId) -> Result<Option<(u64, u64)>, VelodError> {
        let (file, offset_bytes, size_bytes, _) = self.velod.open(delta, false).await?;
        let Some(at) = size_bytes.checked_sub(Delta::FOOTER_BYTES as u64) else { return Ok(None) };
        let read = tokio::task::spawn_blocking(move || {
            let mut footer = [0; Delta::FOOTER_BYTES];
            File::from(file).read_exact_at(&mut footer, offset_bytes + at).ok()?;
            Delta::target_of(&footer).ok()
        });
        Ok(read.await.ok().flatten().map(|target| (size_bytes, target.size_bytes)))
    }
}
