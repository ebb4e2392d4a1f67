//! Which content came from which URL, as velod's book remembers it: such content is cache, so neither a pin nor a name tells of it.

use std::collections::BTreeMap;

use velo_object::ObjectId;
use velo_socket::Client;

const TABLE: &str = "imported";
/// Entries that are read at once.
const PAGE: u32 = 1000;

/// Remembers where content came from. What has gone since is forgotten.
pub fn remember(velod: &mut Client, id: ObjectId, url: &str) -> anyhow::Result<()> {
    let url = velo_api::redact_url(url).into_bytes();
    let key = id.to_string().into_bytes();
    if velod.metadata_get(TABLE, &key)?.as_ref() == Some(&url) {
        return Ok(());
    }
    let known: Vec<ObjectId> = all(velod)?.into_keys().collect();
    let stats = velod.stat(known.iter().map(|id| id.blob).collect())?;
    for (gone, _) in known.iter().zip(stats).filter(|(_, stat)| stat.is_none()) {
        velod.metadata_put(TABLE, gone.to_string().as_bytes(), None, None)?;
    }
    Ok(velod.metadata_put(TABLE, &key, Some(url), None)?)
}

/// The URLs of everything that was imported on this node. Some of it may have gone.
pub fn all(velod: &mut Client) -> anyhow::Result<BTreeMap<ObjectId, String>> {
    let mut urls = BTreeMap::new();
    let mut after = None;
    loop {
        let page = velod.metadata_scan(TABLE, after, PAGE)?;
        after = page.last().map(|(key, _)| key.clone());
        let more = page.len() == PAGE as usize;
        for (key, url) in page {
            if let (Ok(id), Ok(url)) = (String::from_utf8_lossy(&key).parse(), String::from_utf8(url)) {
                urls.insert(id, url);
            }
        }
        if !more {
            return Ok(urls);
        }
    }
}
