//! Lets earlier versions make room for a put or a fetch that has found the store full.

use velo_api::{SpaceRequest, routes};
use velo_context::node::Node;
use velo_context::progress::Progress;
use velo_socket::{Client, ClientError, ErrorCode, Owner};

/// Returns whether a lack of space has caused an error.
fn is_full(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        let code = cause.downcast_ref::<velo_socket::Error>().map(|error| error.code);
        code.or_else(|| cause.downcast_ref().and_then(ClientError::code)) == Some(ErrorCode::Full)
    })
}

/// Asks the node for space. Returns whether it has that much now.
pub fn make_room(node: &Node, bytes: u64) -> bool {
    let request = routes::MakeSpace::request(&SpaceRequest { bytes });
    node.control()
        .and_then(|control| control.send_long(request))
        .is_ok_and(|space| space.available_bytes >= bytes)
}

/// Runs `write`, and once more if it has found the store full and the node can make room for `size_bytes`.
pub fn retry_if_full<S, T>(
    node: &Node,
    state: &mut S,
    mut write: impl FnMut(&mut S) -> anyhow::Result<T>,
    size_bytes: impl FnOnce(&mut S) -> u64,
) -> anyhow::Result<T> {
    match write(state) {
        Err(error) if is_full(&error) && make_room(node, size_bytes(state)) => write(state),
        result => result,
    }
}

/// Runs `put` on a connection whose pins belong to `owner`, and once more if a full store can gain space. `put` must
/// report its size to the progress.
pub fn with_room<T>(
    node: &Node,
    velod: &mut Client,
    owner: Owner,
    progress: &mut Progress,
    put: impl Fn(&mut Client, &mut Progress) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    match put(velod, progress) {
        Err(error) if is_full(&error) => {
            // The files of the failed put take space until its connection ends.
            *velod = node.velod_as(owner)?;
            if !make_room(node, progress.total_bytes()) {
                return Err(error);
            }
            progress.set(0, "");
            put(velod, progress)
        }
        result => result,
    }
}
