//! A ring of reusable names for the short-lived deltas of `velo vm watch`.
//!
//! Deleted names leave tombstones for months. Reuse bounds their number by the number of live deltas.
//! [`Name::Ring`] describes the encoding.

use std::collections::HashSet;

use velo_api::RefView;
use velo_context::control::Control;
use velo_object::BlobId;

use super::links::{Link, Name, list_ring_refs, parse, unpublish};

/// A ring and its occupied slots.
#[derive(Debug)]
pub struct Ring {
    number: u64,
    occupied_slots: HashSet<usize>,
}

impl Ring {
    /// Opens the ring of the watched `name`, and returns the deltas that an earlier run on `node` left.
    /// Deletes names that a crash left half written.
    pub fn open(control: &Control, name: &str, node: &str) -> anyhow::Result<(Self, Vec<Link>)> {
        let number = BlobId::of(name.as_bytes()).as_bytes().first_chunk().copied().map(u64::from_le_bytes);
        let mut ring = Self { number: number.expect("an id has 32 bytes"), occupied_slots: HashSet::new() };
        let mut leftover_deltas = Vec::new();
        let refs: Vec<RefView> = list_ring_refs(control, ring.number)?;
        for view in &refs {
            match parse(view) {
                Some(link) => {
                    ring.reserve(&link);
                    leftover_deltas.extend((view.writer == node).then_some(link));
                }
                None => unpublish(control, &view.name)?,
            }
        }
        Ok((ring, leftover_deltas))
    }

    /// Returns the first unused name.
    pub fn next_free_name(&self) -> Name {
        let slot = (0..).find(|slot| !self.occupied_slots.contains(slot)).expect("a free slot exists");
        Name::Ring { ring: self.number, slot }
    }

    /// Marks the link's slot as occupied.
    pub fn reserve(&mut self, link: &Link) {
        if let Some(slot) = self.slot(link) {
            self.occupied_slots.insert(slot);
        }
    }

    /// Frees the link's slot.
    pub fn release(&mut self, link: &Link) {
        if let Some(slot) = self.slot(link) {
            self.occupied_slots.remove(&slot);
        }
    }

    /// Returns the link's slot if it belongs to this ring.
    fn slot(&self, link: &Link) -> Option<usize> {
        match link.name {
            Name::Ring { ring, slot } if ring == self.number => Some(slot),
            _ => None,
        }
    }
}
