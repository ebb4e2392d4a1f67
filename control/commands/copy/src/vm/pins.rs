//! Pins versions together with their chains. The store then keeps everything that a pinned version needs.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::os::fd::AsFd as _;

use anyhow::Context;
use velo_context::control::Control;
use velo_context::job::Limits;
use velo_context::node::Node;
use velo_context::progress::Progress;
use velo_files::EncodedDelta;
use velo_object::BlobId;
use velo_socket::{ChainPin, Client, ErrorCode, Owner};

use super::chain::Loader;
use super::links::{Chain, Link, Name, deltas_producing, publish};

/// Fetches the cheapest chain of a version and pins it.
pub fn pin(
    node: &Node,
    version: BlobId,
    owner: Owner,
    limits: Limits<'_>,
    progress: &mut Progress,
) -> anyhow::Result<()> {
    let mut velod = node.velod_as(owner)?;
    Loader::with_repair(node, limits, |loader| {
        let plan = loader.plan(version, None)?;
        velod.hold(plan.chain.blobs().collect())?;
        loader.open(&mut velod, &plan, None, progress)?;
        pin_chain(&mut velod, &plan.chain, ChainPin::Caller)?;
        publish_chain(&node.control()?, &plan.chain)
    })
}

/// Pins the target of a chain that is in the store.
pub fn pin_chain(velod: &mut Client, chain: &Chain, pin: ChainPin) -> anyhow::Result<()> {
    velod
        .call(&pin_request(chain, pin), &[])
        .map(drop)
        .with_context(|| format!("cannot pin {}", chain.target()))
}

/// Gives permanent names to the deltas of a chain that have none.
pub fn publish_chain(control: &Control, chain: &Chain) -> anyhow::Result<()> {
    for link in &chain.links {
        if let Some(link) = link.to_publish(&deltas_producing(control, link.target)?) {
            publish(control, &link)?;
        }
    }
    Ok(())
}

/// Copies a temporary file into the store, and pins the chain that `chain_with` builds from its id.
pub fn store_and_pin(
    velod: &mut Client,
    file: &File,
    pin: ChainPin,
    chain_with: impl Fn(BlobId) -> Chain,
) -> anyhow::Result<BlobId> {
    let mut retries = 2;
    loop {
        // velod copies the file, because it is writable. The copy is cache, and can be evicted before the
        // pin.
        let id = velod.adopt(file.metadata()?.len(), file.as_fd())?.blob;
        match velod.call(&pin_request(&chain_with(id), pin), &[]) {
            Err(error) if error.code() == Some(ErrorCode::NotFound) && retries > 0 => retries -= 1,
            result => return result.map(|_| id).context("cannot pin the new version"),
        }
    }
}

/// Stores a delta against the target of `chain`, appends it, and pins the new version.
pub fn append_delta(
    velod: &mut Client,
    chain: &mut Chain,
    encoded: &EncodedDelta,
    file: &File,
    pin: ChainPin,
) -> anyhow::Result<Link> {
    let base = encoded.delta.base().blob;
    let target = encoded.delta.target().blob;
    let link = |delta| Link { target, base, delta, name: Name::Own };
    let link = link(store_and_pin(velod, file, pin, |delta| chain.clone().with_link(link(delta)))?);
    *chain = chain.clone().with_link(link);
    Ok(link)
}

/// The deltas and bases on all chains of `links` that lead to `versions`.
pub fn ancestors(links: &[Link], mut versions: Vec<BlobId>) -> HashSet<BlobId> {
    let mut by_target: HashMap<BlobId, Vec<&Link>> = HashMap::new();
    for link in links.iter().filter(|link| !link.is_companion()) {
        by_target.entry(link.target).or_default().push(link);
    }
    let mut blobs = HashSet::new();
    while let Some(version) = versions.pop() {
        for link in by_target.remove(&version).unwrap_or_default() {
            blobs.extend([link.delta, link.base]);
            versions.push(link.base);
        }
    }
    blobs
}

fn pin_request(chain: &Chain, pin: ChainPin) -> velo_socket::Request {
    velo_socket::Request::PinChain { base: chain.start, steps: chain.steps(), pin }
}
