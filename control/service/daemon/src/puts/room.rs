//! Finds space for a put that does not fit.

use velo_core::velod::{VelodError, store_available_bytes};

use crate::services::Services;

/// Releases the versions that rules no longer keep, and then spare copies of kept ones, until a put of this size fits.
/// Returns the available bytes.
pub(crate) async fn make_room(services: &Services, size_bytes: u64) -> Result<u64, VelodError> {
    let available_bytes =
        || async { services.velod.status().await.map(|status| store_available_bytes(&status)) };
    if available_bytes().await? < size_bytes {
        services.retention.collector.rules.apply_now().await;
    }
    services.placer.make_room_for_write(size_bytes).await?;
    available_bytes().await
}
