//! The graph of versions: names publish the deltas, and a chain is a path through them.
//!
//! Every member holds all names, so the graph needs no index and no messages of its own.

use std::collections::{HashMap, HashSet};

use velo_object::BlobId;

use crate::refs::{DELTAS, Refs};

/// The store's table of the chains of pinned versions, by their 32-byte ids. See [`Chain::decode`].
pub const CHAINS: &str = "store.chains";
/// The maximum number of deltas in a chain.
pub const MAX_STEPS: usize = 64;
/// Maximum number of versions that one search visits.
const MAX_VERSIONS: usize = 1000;

/// An edge of the graph: a delta that produces `target` from `base`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    /// The resulting version.
    pub target: BlobId,
    /// The version to which the delta applies.
    pub base: BlobId,
    /// The delta itself.
    pub delta: BlobId,
    /// The form of its name.
    pub name: Name,
}

/// The forms of names that publish deltas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Name {
    /// `deltas/TARGET/BASE`.
    Own,
    /// `deltas/TARGET/BASE/other/DIGITS`, if the plain name refers to another encoding of the same change.
    Other,
    /// `deltas/TARGET/BASE/beside`: the publisher also keeps the complete target.
    Beside,
    /// `deltas/ring/RING/SLOT`, a reusable name. Watched VM memory has a new version each second, and a new
    /// name for each would leave tombstones for months. The name is set to the target, the base and the delta
    /// in turn, so its history identifies the link.
    Ring {
        /// The ring's number, chosen by its writer.
        ring: u64,
        /// The index within the ring.
        slot: usize,
    },
}

/// Suffix of a [`Name::Beside`].
const BESIDE: &str = "/beside";
/// The separator before the first digits of the delta in a [`Name::Other`].
const OTHER: &str = "/other/";
/// The prefix of the names of all rings.
pub const RINGS: &str = "deltas/ring/";

impl Link {
    /// Returns the name that publishes the delta.
    pub fn name(&self) -> String {
        let suffix = match self.name {
            Name::Ring { ring, slot } => return format!("{}{slot}", ring_prefix(ring)),
            Name::Beside => BESIDE,
            Name::Other => &format!("{OTHER}{}", &self.delta.to_hex()[..16]),
            Name::Own => "",
        };
        format!("{DELTAS}{}/{}{suffix}", self.target.to_hex(), self.base.to_hex())
    }

    /// Parses the name of a delta. `values` are its ids with their version numbers, newest first.
    pub fn parse(name: &str, values: &[(BlobId, u64)]) -> Option<Self> {
        if let Some(name) = name.strip_prefix(RINGS) {
            let (ring, slot) = name.split_once('/')?;
            // A gap in the version numbers is a deletion: the name is still being written.
            let [delta, base, target] = values.first_chunk()?;
            if [base.1 + 1, target.1 + 2] != [delta.1; 2] {
                return None;
            }
            let name = Name::Ring { ring: u64::from_str_radix(ring, 16).ok()?, slot: slot.parse().ok()? };
            return Some(Self { target: target.0, base: base.0, delta: delta.0, name });
        }
        let path = name.strip_prefix(DELTAS)?;
        let (path, name) = match (path.strip_suffix(BESIDE), path.split_once(OTHER)) {
            (Some(path), _) => (path, Name::Beside),
            (_, Some((path, _))) => (path, Name::Other),
            _ => (path, Name::Own),
        };
        let (target, base) = path.split_once('/')?;
        let (target, base) = (BlobId::from_hex(target).ok()?, BlobId::from_hex(base).ok()?);
        Some(Self { target, base, delta: values.first()?.0, name })
    }

    /// Whether the name lasts until the version is removed.
    pub fn is_permanent(&self) -> bool {
        matches!(self.name, Name::Own | Name::Other)
    }

    /// Returns this link with an unused permanent name, or `None` if its delta already has one. `published`
    /// are the existing links to its target.
    pub fn to_publish(self, published: &[Self]) -> Option<Self> {
        if published.iter().any(|link| link.is_permanent() && link.delta == self.delta) {
            return None;
        }
        let is_taken = published.iter().any(|link| link.name == Name::Own && link.base == self.base);
        Some(Self { name: if is_taken { Name::Other } else { Name::Own }, ..self })
    }
}

/// The prefix of the names of one ring.
pub fn ring_prefix(ring: u64) -> String {
    format!("{RINGS}{ring:016x}/")
}

/// The prefix of the names of the deltas that produce `target`, outside of rings.
pub fn target_prefix(target: BlobId) -> String {
    format!("{DELTAS}{}/", target.to_hex())
}

/// Returns the published deltas whose names start with `prefix`.
pub fn published<'a>(refs: &'a Refs, prefix: &'a str) -> impl Iterator<Item = Link> + 'a {
    refs.with_prefix(prefix).filter_map(|entry| {
        entry.current.id()?;
        let record = &entry.current.record;
        let values = record.values.iter().filter_map(|value| Some((value.id?.blob, value.version)));
        Link::parse(record.name.as_str(), &values.collect::<Vec<_>>())
    })
}

/// Returns all deltas on chains to `target`. `list` returns the links whose names start with its argument.
///
/// # Errors
/// Those of `list`.
pub fn leading_to<E>(target: BlobId, list: impl Fn(&str) -> Result<Vec<Link>, E>) -> Result<Vec<Link>, E> {
    let rings = list(RINGS)?;
    let (mut links, mut seen, mut next) = (Vec::new(), HashSet::from([target]), vec![target]);
    while let Some(version) = next.pop() {
        let in_rings = rings.iter().filter(|link| link.target == version).copied();
        for link in list(&target_prefix(version))?.into_iter().chain(in_rings) {
            links.push(link);
            if seen.len() < MAX_VERSIONS && seen.insert(link.base) {
                next.push(link.base);
            }
        }
    }
    Ok(links)
}

/// Returns the delta-only versions that have `blob` as their base or their delta.
pub fn dependents(links: &[Link], blob: BlobId) -> impl Iterator<Item = BlobId> {
    let links = links.iter().filter(|link| link.name != Name::Beside);
    links.filter(move |link| link.base == blob || link.delta == blob).map(|link| link.target)
}

/// A complete version and the deltas that lead from it to a target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    /// The complete version. Without links it is the target.
    pub start: BlobId,
    /// The deltas, in the order of application.
    pub links: Vec<Link>,
}

impl Chain {
    /// The chain of a complete image, which has no deltas.
    pub fn of_image(start: BlobId) -> Self {
        Self { start, links: Vec::new() }
    }

    /// Decodes a record of [`CHAINS`]: the start, then each delta followed by its target.
    pub fn decode(record: &[u8]) -> Option<Self> {
        let (start, steps) = record.as_chunks::<32>().0.split_first()?;
        let mut chain = Self::of_image(BlobId::from_bytes(*start));
        for step in steps.as_chunks::<2>().0 {
            let [delta, target] = step.map(BlobId::from_bytes);
            chain.links.push(Link { target, base: chain.target(), delta, name: Name::Own });
        }
        Some(chain)
    }

    /// Returns each delta with the version that it produces.
    pub fn steps(&self) -> Vec<(BlobId, BlobId)> {
        self.links.iter().map(|link| (link.delta, link.target)).collect()
    }

    /// The version that the chain produces.
    pub fn target(&self) -> BlobId {
        self.links.last().map_or(self.start, |link| link.target)
    }

    /// Appends a link. If it returns to an earlier version, the chain is cut there instead.
    pub fn with_link(mut self, link: Link) -> Self {
        match self.links.iter().position(|earlier| earlier.base == link.target) {
            Some(index) => self.links.truncate(index),
            None => self.links.push(link),
        }
        self
    }

    /// Returns the deltas and the start.
    pub fn blobs(&self) -> impl Iterator<Item = BlobId> {
        self.links.iter().map(|link| link.delta).chain([self.start])
    }

    /// Sums the costs of the chain's blobs.
    pub fn bytes(&self, costs: &HashMap<BlobId, u64>) -> u64 {
        self.blobs().filter_map(|blob| costs.get(&blob).copied()).fold(0, u64::saturating_add)
    }
}

/// Returns the chain to `target` with the fewest bytes to fetch, and among those the shortest. `cost` is 0
/// for a local blob, and `None` for an unavailable one.
pub fn cheapest(target: BlobId, links: &[Link], cost: impl Fn(&BlobId) -> Option<u64>) -> Option<Chain> {
    // For each version: the bytes, the length and the last link of its best chain.
    let mut best: HashMap<BlobId, (u64, usize, Option<Link>)> = HashMap::new();
    for version in links.iter().flat_map(|link| [link.base, link.target]).chain([target]) {
        if let Some(bytes) = cost(&version) {
            best.insert(version, (bytes, 0, None));
        }
    }
    for _ in 0..MAX_STEPS {
        let mut improved = false;
        for link in links {
            let (Some(&(bytes, steps, _)), Some(delta_bytes)) = (best.get(&link.base), cost(&link.delta))
            else {
                continue;
            };
            let (bytes, steps) = (bytes.saturating_add(delta_bytes), steps + 1);
            let is_costlier =
                |&(best_bytes, best_steps, _): &(u64, usize, _)| (bytes, steps) < (best_bytes, best_steps);
            if steps <= MAX_STEPS && best.get(&link.target).is_none_or(is_costlier) {
                best.insert(link.target, (bytes, steps, Some(*link)));
                improved = true;
            }
        }
        if !improved {
            break;
        }
    }
    let (mut start, mut chain) = (target, Vec::new());
    while let Some(link) = best.get(&start)?.2 {
        chain.push(link);
        start = link.base;
    }
    chain.reverse();
    Some(Chain { start, links: chain })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u64) -> BlobId {
        BlobId::of(&number.to_le_bytes())
    }

    fn link(base: u64, target: u64) -> Link {
        Link { target: id(target), base: id(base), delta: id(1000 * (base + 1) + target), name: Name::Own }
    }

    #[test]
    fn a_chain_has_no_cycles() {
        let chain = Chain::of_image(id(0)).with_link(link(0, 1)).with_link(link(1, 2));
        assert_eq!(chain.clone().with_link(link(2, 1)).links, [link(0, 1)]);
        assert_eq!(chain.with_link(link(2, 0)), Chain::of_image(id(0)));
    }

    #[test]
    fn two_encodings_of_a_change_get_different_names() {
        let first = link(1, 2);
        assert_eq!((first.to_publish(&[]), first.to_publish(&[first])), (Some(first), None));
        let second =
            Link { delta: id(9), ..first }.to_publish(&[first]).expect("the second delta is unpublished");
        assert_ne!(second.name(), first.name());
        assert!(second.name().parse::<crate::refs::RefName>().is_ok());
        assert_eq!(Link::parse(&second.name(), &[(id(9), 1)]), Some(second));
    }

    #[test]
    fn a_name_encodes_base_and_target() {
        let link = link(1, 2);
        assert_eq!(Link::parse(&link.name(), &[(link.delta, 1)]), Some(link));
        assert_eq!(Link::parse("deltas/my/own", &[(link.delta, 1)]), None);
        let beside = Link { name: Name::Beside, ..link };
        assert_eq!(Link::parse(&beside.name(), &[(link.delta, 1)]), Some(beside));
        assert_eq!(dependents(&[beside], id(1)).count(), 0, "a complete target has no dependency");
        assert_eq!(dependents(&[link], id(1)).collect::<Vec<_>>(), [id(2)]);
        assert_eq!(dependents(&[link], id(2)).count(), 0);
    }

    #[test]
    fn ring_name_parses_only_when_fully_written() {
        let link = Link { name: Name::Ring { ring: 0xfeed, slot: 31 }, ..link(1, 2) };
        let old = [(id(7), 3), (id(8), 2), (id(9), 1)];
        // Version 4 deleted the name's previous value.
        let new = [(link.delta, 7), (link.base, 6), (link.target, 5)];
        for written in 1..=3 {
            let values = [&new[3 - written..], &old].concat();
            let complete = (written == 3).then_some(link);
            assert_eq!(Link::parse(&link.name(), &values), complete, "{written} of 3");
        }
        assert_eq!(Link::parse(&link.name(), &new[..1]), None, "without its history");
    }

    #[test]
    fn the_cheapest_chain_is_chosen() {
        let links = [link(0, 1), link(1, 2), link(2, 3), link(0, 3), link(3, 2)];
        let costs = |complete: &[(u64, u64)], deltas: &[(u64, u64, u64)]| {
            let complete = complete.iter().map(|(version, bytes)| (id(*version), *bytes));
            let deltas = deltas.iter().map(|(base, target, bytes)| (link(*base, *target).delta, *bytes));
            complete.chain(deltas).collect::<HashMap<BlobId, u64>>()
        };
        let best_chain = |costs: &HashMap<BlobId, u64>| {
            let best_chain = cheapest(id(3), &links, |blob| costs.get(blob).copied())?;
            Some((best_chain.start, best_chain.links.len()))
        };
        let chain = [(0, 1, 5), (1, 2, 5), (2, 3, 5)];
        assert_eq!(
            best_chain(&costs(&[(0, 0), (3, 1000)], &chain)),
            Some((id(0), 3)),
            "deltas beat the image"
        );
        assert_eq!(
            best_chain(&costs(&[(0, 0), (3, 14)], &chain)),
            Some((id(3), 0)),
            "a small image beats them"
        );
        assert_eq!(best_chain(&costs(&[(0, 0), (2, 0)], &chain)), Some((id(2), 1)), "the nearest version");
        assert_eq!(best_chain(&costs(&[(0, 900)], &chain)), Some((id(0), 3)), "the base comes first");
        let with_short = [chain[0], chain[1], chain[2], (0, 3, 15)];
        assert_eq!(
            best_chain(&costs(&[(0, 0)], &with_short)),
            Some((id(0), 1)),
            "fewer deltas for the same bytes"
        );
        assert_eq!(best_chain(&costs(&[(0, 0)], &chain[1..])), None, "unavailable delta");
        assert_eq!(best_chain(&costs(&[], &chain)), None, "no complete version is available");
    }
}
