//! Policies for `oci://` URLs. They keep the image layout, whose layers the mirror serves.

use velo_api::{IdQuery, PathFilter, routes};
use velo_context::control::Control;
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_context::progress::Progress;
use velo_copy::get::import::import;
use velo_copy::imported::{list_urls, record_url};
use velo_object::ObjectId;
use velo_peers::oci::ImageUrl;

pub fn is_image(content: &str) -> bool {
    content.starts_with("oci://")
}

/// Resolves an id or name, or imports the current version of an image.
pub fn resolve_or_import(node: &Node, content: &str) -> anyhow::Result<ObjectId> {
    if !is_image(content) {
        return node.resolve(content);
    }
    let url = ImageUrl::prefer_layout(content);
    let mut progress = Progress::begin(&node.output, "finding", 0);
    let id = import(node, &url, &PathFilter::default(), &Interrupt::catch()?, &mut progress)?.id;
    if node.remote.is_none() {
        record_url(&mut node.velod()?, id, &url)?;
    }
    Ok(id)
}

/// Resolves an id or name, or finds the version of an image that has a policy, without the registry.
pub fn resolve_replicated(node: &Node, control: &Control, content: &str) -> anyhow::Result<ObjectId> {
    if !is_image(content) {
        return node.resolve(content);
    }
    let policies = control.send(routes::ListReplication::request(&IdQuery::default()))?;
    let wanted = ImageUrl::prefer_layout(content);
    let mut urls = list_urls(&mut node.velod()?)?;
    urls.retain(|id, url| *url == wanted && policies.iter().any(|policy| policy.id == id.to_string()));
    let content = velo_api::redact_url(content);
    let advice = "use an id from `velo replicate status`";
    match urls.into_keys().collect::<Vec<_>>()[..] {
        [id] => Ok(id),
        [] => Err(Failure::not_found(format!("this node knows no policy for {content}: {advice}"))),
        _ => Err(Failure::usage(format!("several versions of {content} have a policy: {advice}"))),
    }
}
