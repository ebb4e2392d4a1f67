//! The source URLs of imported content, which usually has neither a pin nor a name. velod records them.

use std::collections::BTreeMap;

use velo_context::exit::Failure;
use velo_context::node::Node;
use velo_object::ObjectId;
use velo_socket::{Attribute, Client};

/// Records the URL of `id`, without its secrets.
pub fn record_url(velod: &mut Client, id: ObjectId, url: &str) -> anyhow::Result<()> {
    Ok(velod.set_attribute(Attribute::SourceUrl, id, Some(&velo_api::redact_url(url)))?)
}

/// Returns all recorded URLs. Some of the content may have been evicted.
pub fn list_urls(velod: &mut Client) -> anyhow::Result<BTreeMap<ObjectId, String>> {
    Ok(velod.list_attribute(Attribute::SourceUrl)?.into_iter().collect())
}

/// Like [`Node::resolve_with_name`], but a URL stands for the content that this node has read from it and `is_meant`.
pub fn resolve_local(
    node: &Node,
    text: &str,
    is_meant: impl Fn(&velo_socket::BlobStat) -> bool,
) -> anyhow::Result<(ObjectId, Option<String>)> {
    if !text.contains("://") {
        return node.resolve_with_name(text);
    }
    let url = velo_api::redact_url(text);
    // The record omits the query, which may select other content.
    if url.ends_with('…') {
        return Err(Failure::usage(
            "Velo does not record the query of a URL: use the id that `velo ls` shows",
        ));
    }
    let mut velod = node.velod()?;
    let mut ids = Vec::new();
    for (id, recorded) in list_urls(&mut velod)? {
        if recorded.trim_end_matches('/') == url.trim_end_matches('/')
            && velod.stat_one(id.blob)?.is_some_and(|stat| is_meant(&stat))
        {
            ids.push(id);
        }
    }
    match ids[..] {
        [id] => Ok((id, None)),
        [] => Err(Failure::not_found(format!(
            "this node has no such content of {url}: `velo ls` shows its URLs and pins"
        ))),
        _ => {
            let ids = Vec::from_iter(ids.iter().map(ToString::to_string)).join(", ");
            Err(Failure::usage(format!("this node has several versions of {url}: choose from {ids}")))
        }
    }
}
