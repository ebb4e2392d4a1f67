//! Lists the content that replication policies pin on this node.

use velo_object::ObjectId;
use velo_socket::{Client, Request, Response};

/// The roots that replication policies keep on this node.
pub fn policy_roots(velod: &mut Client) -> anyhow::Result<Vec<ObjectId>> {
    match velod.call(&Request::PolicyPins, &[])?.0 {
        Response::Pins(roots) => Ok(roots),
        other => anyhow::bail!("unexpected response from velod: {other:?}"),
    }
}
