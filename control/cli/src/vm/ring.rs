//! A ring of names for the deltas of a machine's memory, which come and go with every second.
//!
//! All members remember a deleted name for months. So these are used again: however long a machine is watched, there are never more of them
//! than deltas that are kept at a time. How such a name says what its delta is for stands at [`Name::Ring`].

use std::collections::HashSet;

use velo_api::RefView;
use velo_object::BlobId;

use super::links::{Link, Name, in_ring, parse, unpublish};
use crate::control::Control;

/// The names of one ring, and which of them mean a delta.
#[derive(Debug)]
pub struct Ring {
    number: u64,
    taken: HashSet<usize>,
}

impl Ring {
    /// The ring of what is watched as `name`, and the deltas that an earlier run on `node` left in it. What a crash left half written is deleted.
    pub fn open(control: &Control, name: &str, node: &str) -> anyhow::Result<(Self, Vec<Link>)> {
        let number = BlobId::of(name.as_bytes()).as_bytes().first_chunk().copied().map(u64::from_le_bytes);
        let mut ring = Self { number: number.expect("an id has 32 bytes"), taken: HashSet::new() };
        let mut left = Vec::new();
        let named: Vec<RefView> = in_ring(control, ring.number)?;
        for view in &named {
            match parse(view) {
                Some(link) => {
                    ring.take(&link);
                    left.extend((view.writer == node).then_some(link));
                }
                None => unpublish(control, &view.name)?,
            }
        }
        Ok((ring, left))
    }

    /// The first name that means nothing.
    pub fn free(&self) -> Name {
        let place = (0..).find(|place| !self.taken.contains(place)).expect("not all numbers are taken");
        Name::Ring { ring: self.number, place }
    }

    /// A delta has its name now.
    pub fn take(&mut self, link: &Link) {
        if let Some(place) = self.place(link) {
            self.taken.insert(place);
        }
    }

    /// Its name means nothing any more.
    pub fn give_back(&mut self, link: &Link) {
        if let Some(place) = self.place(link) {
            self.taken.remove(&place);
        }
    }

    /// Where in this ring its name stands.
    fn place(&self, link: &Link) -> Option<usize> {
        match link.name {
            Name::Ring { ring, place } if ring == self.number => Some(place),
            _ => None,
        }
    }
}
