//! Reads the delta chains that the store has recorded for pinned versions.

use velo_object::BlobId;
use velo_peers::versions::{CHAINS, Chain};
use velo_socket::Client;

/// Number of records per response. Each has up to 4 KiB.
const PAGE_SIZE: u32 = 500;

/// The chain of a version that is pinned on this node.
pub fn load(velod: &mut Client, version: BlobId) -> anyhow::Result<Option<Chain>> {
    Ok(velod.metadata_get(CHAINS, version.as_bytes())?.as_deref().and_then(Chain::decode))
}

/// The chains of all versions that are pinned on this node.
pub fn load_all(velod: &mut Client) -> anyhow::Result<Vec<Chain>> {
    let mut chains = Vec::new();
    let mut after = None;
    loop {
        let mut page = velod.metadata_scan(CHAINS, after, PAGE_SIZE)?;
        chains.extend(page.iter().filter_map(|(_, record)| Chain::decode(record)));
        let Some((key, _)) = page.pop() else { return Ok(chains) };
        after = Some(key);
    }
}
