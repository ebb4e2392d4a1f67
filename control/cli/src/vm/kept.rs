//! Pins versions together with their chains. The store then keeps everything that a pinned version needs.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::os::fd::AsFd as _;

use anyhow::Context;
use velo_files::Encoded;
use velo_object::BlobId;
use velo_proto::versions::CHAINS;
use velo_socket::{ChainPin, Client, ErrorCode};

use super::chain;
use super::links::{Chain, Link, Name, making, publish};
use crate::control::Control;
use crate::job::Limits;
use crate::node::Node;
use crate::progress::Progress;

/// Records in one response. Each has up to 4 KiB.
const PAGE: u32 = 500;

/// The chain of a version that is pinned on this node.
pub fn recorded(velod: &mut Client, version: BlobId) -> anyhow::Result<Option<Chain>> {
    Ok(velod.metadata_get(CHAINS, version.as_bytes())?.as_deref().and_then(Chain::decode))
}

/// The chains of all versions that are pinned on this node.
pub fn chains(velod: &mut Client) -> anyhow::Result<Vec<Chain>> {
    let (mut chains, mut after) = (Vec::new(), None);
    loop {
        let mut page = velod.metadata_scan(CHAINS, after, PAGE)?;
        chains.extend(page.iter().filter_map(|(_, record)| Chain::decode(record)));
        let Some((key, _)) = page.pop() else { return Ok(chains) };
        after = Some(key);
    }
}

/// Fetches the cheapest chain of a version and pins it.
pub fn pin(node: &Node, version: BlobId, limits: Limits<'_>, progress: &mut Progress) -> anyhow::Result<()> {
    let mut velod = node.velod()?;
    let found = chain::find(node, &mut velod, version, None)?;
    velod.hold(found.way.blobs().collect())?;
    chain::version(node, &mut velod, &found, None, limits, progress)?;
    record(&mut velod, &found.way, ChainPin::Caller)?;
    publish_chain(&node.control()?, &found.way)
}

/// Pins the target of a chain that is in the store.
pub fn record(velod: &mut Client, chain: &Chain, pin: ChainPin) -> anyhow::Result<()> {
    velod
        .call(&pin_request(chain, pin), &[])
        .map(drop)
        .with_context(|| format!("cannot pin {}", chain.target()))
}

/// Gives permanent names to the deltas of a chain that have none.
pub fn publish_chain(control: &Control, chain: &Chain) -> anyhow::Result<()> {
    for link in &chain.links {
        if let Some(link) = link.to_publish(&making(control, link.target)?) {
            publish(control, &link)?;
        }
    }
    Ok(())
}

/// Copies a temporary file into the store, and pins the chain that `chain_with` builds from its id.
pub fn store(
    velod: &mut Client,
    file: &File,
    pin: ChainPin,
    chain_with: impl Fn(BlobId) -> Chain,
) -> anyhow::Result<BlobId> {
    let mut retries = 2;
    loop {
        // velod copies the file, because it is writable. The copy is cache, and can be evicted before the pin.
        let id = velod.adopt(file.metadata()?.len(), file.as_fd())?.blob;
        match velod.call(&pin_request(&chain_with(id), pin), &[]) {
            Err(error) if error.code() == Some(ErrorCode::NotFound) && retries > 0 => retries -= 1,
            result => return result.map(|_| id).context("cannot pin the new version"),
        }
    }
}

/// Stores a delta against the target of `chain`, appends it, and pins the new version.
pub fn extend(
    velod: &mut Client,
    chain: &mut Chain,
    encoded: &Encoded,
    file: &File,
    pin: ChainPin,
) -> anyhow::Result<Link> {
    let (base, target) = (encoded.delta.base().blob, encoded.delta.target().blob);
    let link = |delta| Link { target, base, delta, name: Name::Own };
    let link = link(store(velod, file, pin, |delta| chain.clone().then(link(delta)))?);
    *chain = chain.clone().then(link);
    Ok(link)
}

/// The deltas and bases on all chains of `links` that lead to `versions`.
pub fn ancestors(links: &[Link], mut versions: Vec<BlobId>) -> HashSet<BlobId> {
    let mut by_target: HashMap<BlobId, Vec<&Link>> = HashMap::new();
    for link in links.iter().filter(|link| link.name != Name::Beside) {
        by_target.entry(link.target).or_default().push(link);
    }
    let mut found = HashSet::new();
    while let Some(version) = versions.pop() {
        for link in by_target.remove(&version).unwrap_or_default() {
            found.extend([link.delta, link.base]);
            versions.push(link.base);
        }
    }
    found
}

fn pin_request(chain: &Chain, pin: ChainPin) -> velo_socket::Request {
    velo_socket::Request::PinChain { base: chain.start, steps: chain.steps(), pin }
}
