//! Fits velod's buffers into the memory limit of its cgroup.

use velo_config::{Bytes, Config};

/// The smallest valid `dataplane.memory`.
const MIN_BUFFER_BYTES: u64 = 32 << 20;

/// Lowers the default of `dataplane.memory` to a quarter of what the memory tier leaves. velo-control, socket
/// buffers and dirty pages need the rest.
pub(crate) fn apply(config: &mut Config) {
    let Some(limit_bytes) = velo_config::cgroup::memory_limit_bytes() else { return };
    let buffer_bytes = (limit_bytes.saturating_sub(config.store.memory.0) / 4).max(MIN_BUFFER_BYTES);
    let memory = &mut config.dataplane.memory;
    if !config.explicit_keys.contains_key("dataplane.memory") && buffer_bytes < memory.0 {
        *memory = Bytes(buffer_bytes);
        tracing::info!(limit_bytes, buffer_bytes, "the buffers follow the memory limit of the cgroup");
    }
    // The kernel cannot reclaim shared memory, so exceeding the limit would kill the node again after each restart.
    let available_bytes = limit_bytes.saturating_sub(2 * memory.0 + config.store.hot_memory.0);
    if config.store.memory.0 > available_bytes {
        config.store.memory = Bytes(available_bytes);
        tracing::warn!(
            limit_bytes,
            available_bytes,
            "`store.memory` is lowered: raise the memory limit of the cgroup"
        );
    }
    if memory.0 + config.store.hot_memory.0 >= limit_bytes {
        tracing::warn!(
            limit_bytes,
            "the cgroup has too little memory: lower `dataplane.memory` or `store.hot_memory`"
        );
    }
}
