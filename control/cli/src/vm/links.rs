//! Which deltas lead to a version, and the cheapest way there. The choice knows neither clock nor network.

use std::collections::{HashMap, HashSet};

use velo_control::client::{RefPut, RefView};
use velo_control::refs::DELTAS;
use velo_files::MAX_STEPS;
use velo_object::{BlobId, ObjectId};

use crate::control::{Control, path_of};

/// The most versions that are looked at for one way.
const MOST_VERSIONS: usize = 1000;

/// A delta that makes one version of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    /// What it makes.
    pub target: BlobId,
    /// Of what.
    pub base: BlobId,
    /// The delta itself.
    pub delta: BlobId,
    /// Which name means it.
    pub name: Name,
}

/// Which name means a delta.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Name {
    /// `deltas/TARGET/BASE`.
    Own,
    /// `deltas/TARGET/BASE/beside`: it lies beside its target, which whoever made it keeps whole.
    Beside,
    /// `deltas/ring/RING/PLACE`, one of a few that are used again and again: every deleted name is remembered for months, and a machine's
    /// memory has a new version each second. What the name meant before says what the delta is for: first the target, then the base.
    Ring {
        /// Which ring: a number of whoever writes it.
        ring: u64,
        /// Which of its names.
        place: usize,
    },
}

/// What the names of deltas beside their targets end with.
const BESIDE: &str = "/beside";
/// What the names of all rings begin with.
const RINGS: &str = "deltas/ring/";

impl Link {
    /// The name that means the delta.
    pub fn name(&self) -> String {
        let beside = match self.name {
            Name::Ring { ring, place } => return format!("{}{place}", ring_prefix(ring)),
            Name::Beside => BESIDE,
            Name::Own => "",
        };
        format!("{DELTAS}{}/{}{beside}", self.target.to_hex(), self.base.to_hex())
    }

    /// Lets all members know it.
    pub fn publish(&self, control: &Control) -> anyhow::Result<()> {
        let before = matches!(self.name, Name::Ring { .. }).then_some([self.target, self.base]);
        for id in before.into_iter().flatten().chain([self.delta]) {
            let put = RefPut { id: id.to_string(), expect: None };
            control.put::<RefView>(&format!("/v1/refs/{}", path_of(&self.name())), &put)?;
        }
        Ok(())
    }

    /// What a name says; none where it is no delta's. A name of a ring has to have its history.
    pub fn of(view: &RefView) -> Option<Self> {
        let id = |text: &str| text.parse::<ObjectId>().ok().map(|id| id.blob);
        if let Some(name) = view.name.strip_prefix(RINGS) {
            let (ring, place) = name.split_once('/')?;
            // A version is missing between them where the name was deleted meanwhile: then it is being written.
            let [delta, base, target] = view.history.first_chunk()?;
            if [delta.version, base.version + 1, target.version + 2] != [view.version; 3] {
                return None;
            }
            let name = Name::Ring { ring: u64::from_str_radix(ring, 16).ok()?, place: place.parse().ok()? };
            return Some(Self { target: id(&target.id)?, base: id(&base.id)?, delta: id(&delta.id)?, name });
        }
        let name = view.name.strip_prefix(DELTAS)?;
        let (path, name) = name.strip_suffix(BESIDE).map_or((name, Name::Own), |path| (path, Name::Beside));
        let (target, base) = path.split_once('/')?;
        let (target, base) = (BlobId::from_hex(target).ok()?, BlobId::from_hex(base).ok()?);
        Some(Self { target, base, delta: id(&view.id)?, name })
    }
}

fn ring_prefix(ring: u64) -> String {
    format!("{RINGS}{ring:016x}/")
}

/// The deltas whose names begin so.
fn beginning_with(control: &Control, prefix: &str) -> anyhow::Result<Vec<Link>> {
    let query = [("prefix", prefix), ("history", "true")];
    let named: Vec<RefView> = control.get("/v1/refs", &query)?;
    Ok(named.iter().filter_map(Link::of).collect())
}

/// All deltas that this node knows of.
pub fn known(control: &Control) -> anyhow::Result<Vec<Link>> {
    beginning_with(control, DELTAS)
}

/// What the names of a ring mean and meant.
pub fn in_ring(control: &Control, ring: u64) -> anyhow::Result<Vec<RefView>> {
    let prefix = ring_prefix(ring);
    control.get("/v1/refs", &[("prefix", prefix.as_str()), ("history", "true")])
}

/// Lets all members forget what a name means.
pub fn unpublish(control: &Control, name: &str) -> anyhow::Result<()> {
    control.delete::<RefView>(&format!("/v1/refs/{}", path_of(name))).map(drop)
}

/// The deltas that make `target`, by names of their own.
pub fn making(control: &Control, target: BlobId) -> anyhow::Result<Vec<Link>> {
    beginning_with(control, &format!("{DELTAS}{}/", target.to_hex()))
}

/// All deltas on ways to `target`, as far as this node knows.
pub fn leading_to(control: &Control, target: BlobId) -> anyhow::Result<Vec<Link>> {
    let rings = beginning_with(control, RINGS)?;
    let (mut links, mut seen, mut next) = (Vec::new(), HashSet::from([target]), vec![target]);
    while let Some(version) = next.pop() {
        let in_rings = rings.iter().filter(|link| link.target == version).copied();
        for link in making(control, version)?.into_iter().chain(in_rings) {
            links.push(link);
            if seen.len() < MOST_VERSIONS && seen.insert(link.base) {
                next.push(link.base);
            }
        }
    }
    Ok(links)
}

/// The versions that are kept as deltas and need this blob: as their base, or as the delta itself.
pub fn needing(links: &[Link], blob: BlobId) -> impl Iterator<Item = BlobId> {
    let links = links.iter().filter(|link| link.name != Name::Beside);
    links.filter(move |link| link.base == blob || link.delta == blob).map(|link| link.target)
}

/// A version that is had whole, and the deltas from there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Way {
    /// The version that it begins with; the target itself where there are no links.
    pub start: BlobId,
    /// In order.
    pub links: Vec<Link>,
}

impl Way {
    /// The deltas, and what it begins with.
    pub fn blobs(&self) -> impl Iterator<Item = BlobId> {
        self.links.iter().map(|link| link.delta).chain([self.start])
    }

    /// Bytes that have to come here, by what each blob costs.
    pub fn bytes(&self, costs: &HashMap<BlobId, u64>) -> u64 {
        self.blobs().filter_map(|blob| costs.get(&blob)).sum()
    }
}

/// The way to `target` that brings the fewest bytes here; of equal ones that with the fewest deltas. `cost` says what it takes to have a
/// blob here: nothing where it is, none where nobody has it.
pub fn cheapest(target: BlobId, links: &[Link], cost: impl Fn(&BlobId) -> Option<u64>) -> Option<Way> {
    // Bytes and deltas to each version, and the last delta on the way.
    let mut best: HashMap<BlobId, (u64, usize, Option<Link>)> = HashMap::new();
    for version in links.iter().flat_map(|link| [link.base, link.target]).chain([target]) {
        if let Some(bytes) = cost(&version) {
            best.insert(version, (bytes, 0, None));
        }
    }
    for _ in 0..MAX_STEPS {
        let mut better = false;
        for link in links {
            let (Some(&(bytes, steps, _)), Some(more)) = (best.get(&link.base), cost(&link.delta)) else {
                continue;
            };
            let (bytes, steps) = (bytes.saturating_add(more), steps + 1);
            let worse = |&(known, known_steps, _): &(u64, usize, _)| (bytes, steps) < (known, known_steps);
            if steps <= MAX_STEPS && best.get(&link.target).is_none_or(worse) {
                best.insert(link.target, (bytes, steps, Some(*link)));
                better = true;
            }
        }
        if !better {
            break;
        }
    }
    let (mut start, mut way) = (target, Vec::new());
    while let Some(link) = best.get(&start)?.2 {
        way.push(link);
        start = link.base;
    }
    way.reverse();
    Some(Way { start, links: way })
}

#[cfg(test)]
mod tests {
    use velo_control::client::RefPast;

    use super::*;

    fn id(number: u64) -> BlobId {
        BlobId::of(&number.to_le_bytes())
    }

    fn link(base: u64, target: u64) -> Link {
        Link { target: id(target), base: id(base), delta: id(1000 * (base + 1) + target), name: Name::Own }
    }

    /// A name that has had these values, newest first, each with its version.
    fn view(name: String, values: &[(BlobId, u64)]) -> RefView {
        let text = |id: BlobId| format!("blob:{}", id.to_hex());
        let past =
            |(id, version): &(BlobId, u64)| RefPast { id: text(*id), version: *version, updated_ms: 0 };
        RefView {
            name: name.parse::<velo_control::refs::RefName>().expect("a valid name").into(),
            id: text(values[0].0),
            version: values[0].1,
            writer: String::new(),
            writer_name: String::new(),
            updated_ms: 0,
            history: values.iter().map(past).collect(),
            lost_to_this: None,
        }
    }

    #[test]
    fn a_name_says_what_leads_where() {
        let link = link(1, 2);
        assert_eq!(Link::of(&view(link.name(), &[(link.delta, 1)])), Some(link));
        assert_eq!(Link::of(&view("deltas/my/own".into(), &[(link.delta, 1)])), None);
        let beside = Link { name: Name::Beside, ..link };
        assert_eq!(Link::of(&view(beside.name(), &[(link.delta, 1)])), Some(beside));
        assert_eq!(needing(&[beside], id(1)).count(), 0, "its target is whole");
        assert_eq!(needing(&[link], id(1)).collect::<Vec<_>>(), [id(2)]);
        assert_eq!(needing(&[link], id(2)).count(), 0);
    }

    #[test]
    fn a_name_of_a_ring_means_a_delta_when_all_of_it_is_written() {
        let link = Link { name: Name::Ring { ring: 0xfeed, place: 31 }, ..link(1, 2) };
        let old = [(id(7), 3), (id(8), 2), (id(9), 1)];
        // Version 4 is the deletion of what the name meant before.
        let new = [(link.delta, 7), (link.base, 6), (link.target, 5)];
        for written in 1..=3 {
            let values = [&new[3 - written..], &old].concat();
            let whole = (written == 3).then_some(link);
            assert_eq!(Link::of(&view(link.name(), &values)), whole, "{written} of 3");
        }
        assert_eq!(Link::of(&view(link.name(), &new[..1])), None, "without its history");
    }

    #[test]
    fn the_cheapest_way_is_taken() {
        let links = [link(0, 1), link(1, 2), link(2, 3), link(0, 3), link(3, 2)];
        let costs = |whole: &[(u64, u64)], deltas: &[(u64, u64, u64)]| {
            let whole = whole.iter().map(|(version, bytes)| (id(*version), *bytes));
            let deltas = deltas.iter().map(|(base, target, bytes)| (link(*base, *target).delta, *bytes));
            whole.chain(deltas).collect::<HashMap<BlobId, u64>>()
        };
        let way = |costs: &HashMap<BlobId, u64>| {
            let way = cheapest(id(3), &links, |blob| costs.get(blob).copied())?;
            Some((way.start, way.links.len()))
        };
        let chain = [(0, 1, 5), (1, 2, 5), (2, 3, 5)];
        assert_eq!(way(&costs(&[(0, 0), (3, 1000)], &chain)), Some((id(0), 3)), "deltas beat the image");
        assert_eq!(way(&costs(&[(0, 0), (3, 14)], &chain)), Some((id(3), 0)), "a small image beats them");
        assert_eq!(way(&costs(&[(0, 0), (2, 0)], &chain)), Some((id(2), 1)), "the nearest version");
        assert_eq!(way(&costs(&[(0, 900)], &chain)), Some((id(0), 3)), "the base comes first");
        let with_short = [chain[0], chain[1], chain[2], (0, 3, 15)];
        assert_eq!(way(&costs(&[(0, 0)], &with_short)), Some((id(0), 1)), "fewer deltas for the same bytes");
        assert_eq!(way(&costs(&[(0, 0)], &chain[1..])), None, "a delta that nobody has");
        assert_eq!(way(&costs(&[], &chain)), None, "no version that anybody has");
    }
}
