//! The disk model: what a power cut does to the writes since the last flush, and the choice of cuts in a
//! record.
//!
//! A cut lies just before a flush completes. An earlier cut in the same epoch gives an image that this one
//! can give, too, and has no more acknowledgements before it. So the later cut is the stricter test.

use std::collections::HashSet;
use std::ops::{AddAssign, RangeInclusive};

use rand::RngExt;
use rand::seq::SliceRandom as _;
use serde::{Deserialize, Serialize};

use super::image::Image;
use super::record::{Epoch, Position, Write};

/// The unit that a disk writes atomically.
pub const SECTOR_BYTES: usize = 512;
/// Maximum number of passes over the record in the search for distinct images.
const PASSES: usize = 200;

/// The probabilities of one power cut.
#[derive(Debug, Clone, Copy)]
pub struct Probabilities {
    /// A write is lost as a whole.
    pub drop: f64,
    /// A write that is not lost reaches the medium with only some of its sectors.
    pub tear: f64,
    /// The writes reach the medium in a random order.
    pub reorder: f64,
}

impl Probabilities {
    fn draw(random: &mut impl RngExt) -> Self {
        let drop = [0.0, 0.1, 0.5, 0.9][random.random_range(0..4)];
        Self { drop, tear: [0.0, 0.1, 0.5][random.random_range(0..3)], reorder: 0.75 }
    }
}

/// Counts of unflushed writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Faults {
    /// Writes that were lost as a whole.
    pub dropped: usize,
    /// Writes of which only some sectors reached the medium.
    pub torn: usize,
    /// Writes that reached the medium while an earlier write had not.
    pub reordered: usize,
}

impl AddAssign for Faults {
    fn add_assign(&mut self, other: Self) {
        self.dropped += other.dropped;
        self.torn += other.torn;
        self.reordered += other.reordered;
    }
}

/// One power cut.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cut<'a> {
    /// The index of its epoch. All earlier epochs are on the medium.
    pub epoch: usize,
    /// The parts of this epoch's writes that reach the medium, in that order.
    pub landed: Vec<Write<'a>>,
    /// Counts of this epoch's dropped, torn and reordered writes.
    pub faults: Faults,
}

/// Decides which parts of unflushed writes reach the medium, and in which order.
pub fn cut_power<'a>(
    unflushed: &[Write<'a>],
    odds: Probabilities,
    random: &mut impl RngExt,
) -> (Vec<Write<'a>>, Faults) {
    let mut kept: Vec<usize> = (0..unflushed.len()).filter(|_| !random.random_bool(odds.drop)).collect();
    if random.random_bool(odds.reorder) {
        kept.shuffle(random);
    }
    let mut faults = Faults { dropped: unflushed.len() - kept.len(), ..Faults::default() };
    let mut landed = Vec::new();
    let mut arrived = vec![false; unflushed.len()];
    let mut first_missing = 0;
    for index in kept {
        faults.reordered += usize::from(index > first_missing);
        arrived[index] = true;
        while arrived.get(first_missing) == Some(&true) {
            first_missing += 1;
        }
        let write = unflushed[index];
        if write.bytes.len() > SECTOR_BYTES && random.random_bool(odds.tear) {
            faults.torn += 1;
            landed.extend(tear(write, random));
        } else {
            landed.push(write);
        }
    }
    (landed, faults)
}

/// Some sectors of a write, neither none nor all: its start, its end, or any.
fn tear<'a>(write: Write<'a>, random: &mut impl RngExt) -> Vec<Write<'a>> {
    let part = |start: usize, bytes| Write { offset_bytes: write.offset_bytes + start, bytes };
    let count = random.random_range(1..write.bytes.len().div_ceil(SECTOR_BYTES));
    let (start, end) = write.bytes.split_at(count * SECTOR_BYTES);
    match random.random_range(0..3) {
        0 => vec![part(0, start)],
        1 => vec![part(start.len(), end)],
        _ => {
            let sectors = write.bytes.chunks(SECTOR_BYTES).enumerate();
            let mut sectors: Vec<_> =
                sectors.map(|(index, bytes)| part(index * SECTOR_BYTES, bytes)).collect();
            sectors.shuffle(random);
            sectors.truncate(count);
            sectors
        }
    }
}

/// Chooses `count` cuts within `span` whose images all differ, sorted by their epochs. The result is shorter
/// if the record gives no more.
///
/// Up to half of the cuts directly follow an acknowledgement and drop every unflushed write. The others are
/// spread evenly over the epochs.
pub fn choose<'a>(
    epochs: &[Epoch<'a>],
    span: RangeInclusive<Position>,
    acknowledgements: &[Position],
    count: usize,
    random: &mut impl RngExt,
) -> Vec<Cut<'a>> {
    let epoch_at = |position: &Position| epochs.partition_point(|epoch| epoch.end < *position);
    let mut strict: Vec<usize> =
        acknowledgements.iter().filter(|at| span.contains(at)).map(epoch_at).collect();
    strict.sort_unstable();
    strict.dedup();
    strict.shuffle(random);
    strict.truncate(count.div_ceil(2));
    let mut candidates: Vec<usize> = (epoch_at(span.start())..=epoch_at(span.end())).collect();
    candidates.retain(|index| !epochs[*index].writes.is_empty());
    candidates.shuffle(random);
    let mut candidates = candidates.into_iter().cycle();

    let mut cuts = Vec::new();
    let mut seen = HashSet::new();
    for pass in 0..PASSES {
        let mut chosen: Vec<usize> = match pass {
            0 => std::mem::take(&mut strict),
            _ if cuts.len() == count => break,
            _ => candidates.by_ref().take(count - cuts.len()).collect(),
        };
        chosen.sort_unstable();
        let mut medium = Medium::new(epochs);
        let mut drawn = Vec::new();
        for epoch in chosen {
            let odds = if pass == 0 {
                Probabilities { drop: 1.0, tear: 0.0, reorder: 0.0 }
            } else {
                Probabilities::draw(random)
            };
            let (landed, faults) = cut_power(&epochs[epoch].writes, odds, random);
            drawn.push((medium.before(epoch).fingerprint_with(&landed), Cut { epoch, landed, faults }));
        }
        // Of two cuts with the same image, the later one is the stricter test.
        cuts.extend(drawn.into_iter().rev().filter(|(image, _)| seen.insert(*image)).map(|(_, cut)| cut));
    }
    cuts.sort_by_key(|cut| cut.epoch);
    cuts
}

/// The flushed content of the disk, as it moves forward through a record.
pub struct Medium<'a> {
    epochs: &'a [Epoch<'a>],
    flushed: usize,
    image: Image,
}

impl<'a> Medium<'a> {
    /// The medium before the first write.
    pub fn new(epochs: &'a [Epoch<'a>]) -> Self {
        Self { epochs, flushed: 0, image: Image::default() }
    }

    /// The image with all writes before this epoch. The epoch must not be less than that of the previous
    /// call.
    pub fn before(&mut self, epoch: usize) -> &mut Image {
        self.epochs[self.flushed..epoch].iter().for_each(|flushed| self.image.apply(&flushed.writes));
        self.flushed = epoch;
        &mut self.image
    }
}

#[cfg(test)]
mod tests;
