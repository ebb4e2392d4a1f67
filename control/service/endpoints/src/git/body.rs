//! Reads request bodies into memory, within a limit for each body and one for all together.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::body::{Body, Bytes};
use futures_util::StreamExt as _;
use tokio::sync::Semaphore;
use velo_http_server::ApiError;
use velo_http_server::buffer::Buffer;

/// Maximum size of a body, enough for 600,000 wanted objects.
const MAX_BODY_BYTES: u32 = 32 << 20;
/// Time after which a client that neither sends nor receives is dropped.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The bytes that all bodies may take.
static BUDGET: LazyLock<Arc<Semaphore>> = LazyLock::new(|| {
    Arc::new(Semaphore::new(velo_runtime::host::Budget::Service.bytes(16 * MAX_BODY_BYTES as usize)))
});

/// Returns a buffer for the updates of a push, which may change very many refs.
pub(super) fn new_buffer() -> Buffer {
    Buffer::new(&BUDGET, 4 * MAX_BODY_BYTES)
}

pub(super) async fn read_body(body: Body) -> Result<Bytes, ApiError> {
    let read = async {
        let mut chunks = body.into_data_stream();
        let mut buffer = Buffer::new(&BUDGET, MAX_BODY_BYTES);
        while let Some(chunk) = chunks.next().await {
            buffer.append(&chunk.map_err(ApiError::invalid)?)?;
        }
        Ok(Bytes::from_owner(buffer))
    };
    tokio::time::timeout(IDLE_TIMEOUT, read).await.map_err(ApiError::invalid)?
}

/// Decompresses a body. May block.
pub(super) fn gunzip(body: &[u8]) -> Result<Bytes, ApiError> {
    let buffer = Buffer::new(&BUDGET, MAX_BODY_BYTES).decompress(flate2::read::GzDecoder::new(body))?;
    Ok(Bytes::from_owner(buffer))
}
