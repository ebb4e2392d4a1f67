//! Brings a way's blobs here and opens them as one version.

use std::collections::HashMap;

use anyhow::Context;
use velo_api::Holders;
use velo_files::Version;
use velo_object::{BlobId, Named};
use velo_socket::Client;

use super::links::{Chain, Link, cheapest, leading_to};
use super::{blob, kept};
use crate::exit::Failure;
use crate::get::{Traffic, fetch, open};
use crate::job::Limits;
use crate::node::Node;
use crate::progress::Progress;

/// The most ids in one question to control.
const IDS: usize = 40;

/// What it takes to have a version here.
#[derive(Debug)]
pub struct Found {
    /// All deltas that lead to it.
    pub links: Vec<Link>,
    /// The cheapest way.
    pub way: Chain,
    /// Bytes to bring here for each blob that somebody has; 0: it is here.
    pub costs: HashMap<BlobId, u64>,
}

/// Looks for the cheapest way to `target`. `own`: a version that the caller has as a file.
pub fn find(node: &Node, velod: &mut Client, target: BlobId, own: Option<BlobId>) -> anyhow::Result<Found> {
    let control = node.control()?;
    let mut links = leading_to(&control, target)?;
    // A pinned version does not depend on names, which other nodes can delete.
    links.extend(kept::recorded(velod, target)?.into_iter().flat_map(|chain| chain.links));
    let mut ids: Vec<BlobId> =
        links.iter().flat_map(|link| [link.delta, link.base]).chain([target]).collect();
    ids.sort();
    ids.dedup();
    let mut costs = HashMap::new();
    for (id, stat) in ids.iter().zip(velod.stat(ids.clone())?) {
        if stat.is_some_and(|stat| stat.complete) {
            costs.insert(*id, 0);
        }
    }
    costs.extend(own.map(|own| (own, 0)));
    let here = |costs: &HashMap<BlobId, u64>| cheapest(target, &links, |blob| costs.get(blob).copied());
    // Where nothing has to come, nobody is asked.
    if let Some(way) = here(&costs) {
        return Ok(Found { links, way, costs });
    }
    ids.retain(|id| !costs.contains_key(id));
    for some in ids.chunks(IDS) {
        let texts: Vec<String> = some.iter().map(ToString::to_string).collect();
        let query: Vec<(&str, &str)> = texts.iter().map(|id| ("id", id.as_str())).collect();
        let found: Vec<Holders> = control.get("/v1/where", &query)?;
        for (id, found) in some.iter().zip(found) {
            let sizes = found.holders.iter().filter(|holder| holder.complete).filter_map(|h| h.size_bytes);
            costs.extend(sizes.min().map(|bytes| (*id, bytes)));
        }
    }
    match here(&costs) {
        Some(way) => Ok(Found { links, way, costs }),
        None => Err(Failure::unreachable(format!(
            "no reachable node has {target}, or all deltas and versions from which it could be built"
        ))),
    }
}

/// Brings what is missing on a way here, and opens it. `own` is the version that it begins with, where the caller has that.
pub fn version(
    node: &Node,
    velod: &mut Client,
    found: &Found,
    own: Option<Version>,
    limits: Limits<'_>,
    progress: &mut Progress,
) -> anyhow::Result<(Version, Traffic)> {
    let Chain { start, links } = &found.way;
    let own = own.filter(|own| own.named().blob == *start);
    let needed = links.iter().map(|link| link.delta).chain(own.is_none().then_some(*start));
    let missing: Vec<_> =
        needed.filter(|id| found.costs.get(id).is_none_or(|bytes| *bytes > 0)).map(blob).collect();
    let mut traffic = Traffic::default();
    if !missing.is_empty() {
        progress.phase("getting");
        traffic = fetch(node, &missing, false, limits, progress)?;
    }
    let mut version = match own {
        Some(own) => own,
        None => stored(velod, *start)?,
    };
    for link in links {
        let content = open(velod, link.delta)?;
        let file = content.file.try_clone().context("too many files are open")?;
        version
            .add(file, content.offset_bytes, content.size_bytes)
            .with_context(|| format!("{} cannot be used", link.delta))?;
    }
    Ok((version, traffic))
}

/// A version that the store has whole.
pub fn stored(velod: &mut Client, id: BlobId) -> anyhow::Result<Version> {
    let content = open(velod, id)?;
    let named = Named { blob: id, size_bytes: content.size_bytes };
    let outboard = velod.outboard(id)?;
    let file = content.file.try_clone().context("too many files are open")?;
    Ok(Version::stored(file, content.offset_bytes, named, outboard)?)
}
