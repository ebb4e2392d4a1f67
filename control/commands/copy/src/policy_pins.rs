//! Lists the content that replication policies and uploads pin on this node.

use velo_object::{ObjectId, ObjectKind};
use velo_socket::{Client, Request, Response};

/// The roots that replication policies keep on this node.
pub fn policy_roots(velod: &mut Client) -> anyhow::Result<Vec<ObjectId>> {
    match velod.call(&Request::PolicyPins, &[])?.0 {
        Response::Pins(roots) => Ok(roots),
        other => anyhow::bail!("unexpected response from velod: {other:?}"),
    }
}

/// The blobs that uploads keep on this node.
pub fn upload_roots(velod: &mut Client) -> anyhow::Result<Vec<ObjectId>> {
    const PAGE: u32 = 200_000;
    let mut roots: Vec<ObjectId> = Vec::new();
    loop {
        let request = Request::UploadPins { after: roots.last().map(|root| root.blob), limit: PAGE };
        let page = match velod.call(&request, &[])?.0 {
            Response::Ids(page) => page,
            other => anyhow::bail!("unexpected response from velod: {other:?}"),
        };
        roots.extend(page.iter().map(|blob| ObjectId { kind: ObjectKind::Blob, blob: *blob }));
        if page.len() < PAGE as usize {
            return Ok(roots);
        }
    }
}
