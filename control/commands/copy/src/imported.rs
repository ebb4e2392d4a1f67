//! The source URLs of imported content, which usually has neither a pin nor a name. velod records them.

use std::collections::BTreeMap;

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
