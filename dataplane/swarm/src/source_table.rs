//! All sources, and the choice of the source that gets the next read.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;

use slab::Slab;
use velo_object::NodeId;

use crate::source::{Source, SourceSlot, WindowLimits};

/// Number of sources whose expected waits are compared for each read.
const CANDIDATES_PER_PICK: usize = 4;

#[derive(Debug)]
pub(crate) struct SourceTable {
    pub(crate) window: WindowLimits,
    sources: Slab<Source>,
    by_node: HashMap<NodeId, SourceSlot>,
    /// Sources that can take a read and may have a useful piece.
    runnable: BTreeSet<SourceSlot>,
    /// The runnable sources that are [preferred](Source::is_preferred).
    preferred: BTreeSet<SourceSlot>,
    last_picked: SourceSlot,
}

impl SourceTable {
    pub(crate) fn new(window: WindowLimits) -> Self {
        Self {
            window,
            sources: Slab::new(),
            by_node: HashMap::new(),
            runnable: BTreeSet::new(),
            preferred: BTreeSet::new(),
            last_picked: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.sources.len()
    }

    pub(crate) fn slot_of(&self, node: &NodeId) -> Option<SourceSlot> {
        self.by_node.get(node).copied()
    }

    pub(crate) fn get(&self, slot: SourceSlot) -> Option<&Source> {
        self.sources.get(slot as usize)
    }

    pub(crate) fn get_mut(&mut self, slot: SourceSlot) -> Option<&mut Source> {
        self.sources.get_mut(slot as usize)
    }

    pub(crate) fn route(&self, slot: SourceSlot) -> &[String] {
        self.get(slot).map_or(&[], |source| &source.route)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Source> {
        self.sources.iter().map(|(_, source)| source)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Source> {
        self.sources.iter_mut().map(|(_, source)| source)
    }

    /// Returns a range that covers all occupied slots, for loops that modify the planner.
    pub(crate) fn slots(&self) -> Range<SourceSlot> {
        0..self.sources.capacity() as SourceSlot
    }

    pub(crate) fn insert(&mut self, source: Source) {
        self.by_node.insert(source.node, self.sources.insert(source) as SourceSlot);
    }

    /// Hides a source from [`Self::slot_of`]. Its slot stays valid until [`Self::remove`].
    pub(crate) fn start_removal(&mut self, node: &NodeId) -> Option<SourceSlot> {
        self.by_node.remove(node)
    }

    pub(crate) fn remove(&mut self, slot: SourceSlot) {
        self.sources.try_remove(slot as usize);
        self.unschedule(slot);
    }

    pub(crate) fn can_take_read(&self, now: u64, source: &Source) -> bool {
        source.is_usable(now) && !source.is_busy(now) && source.has_capacity(&self.window)
    }

    pub(crate) fn start_read(&mut self, now: u64, slot: SourceSlot, bytes: u64) {
        if let Some(source) = self.sources.get_mut(slot as usize) {
            source.start_read(now, bytes, &self.window);
        }
        self.reschedule(now, slot);
    }

    /// Updates whether a source is runnable. Call it after any change to the source.
    pub(crate) fn reschedule(&mut self, now: u64, slot: SourceSlot) {
        let Some(source) = self.get(slot) else { return };
        if source.ready.is_empty() || !self.can_take_read(now, source) {
            return self.unschedule(slot);
        }
        if source.is_preferred() {
            self.preferred.insert(slot);
        } else {
            self.preferred.remove(&slot);
        }
        self.runnable.insert(slot);
    }

    pub(crate) fn unschedule(&mut self, slot: SourceSlot) {
        self.runnable.remove(&slot);
        self.preferred.remove(&slot);
    }

    pub(crate) fn any_preferred(&self) -> bool {
        !self.preferred.is_empty()
    }

    pub(crate) fn any_runnable(&self) -> bool {
        !self.runnable.is_empty()
    }

    /// Chooses the source for the next read. Preferred sources go first, round robin. Otherwise the shortest
    /// expected wait among the next few wins, so a slow or loaded source gets less work.
    pub(crate) fn pick(&mut self, now: u64) -> Option<SourceSlot> {
        let start = self.last_picked + 1;
        let preferred = self.preferred.range(start..).next().or_else(|| self.preferred.first());
        self.last_picked = *preferred.or_else(|| {
            let candidates = self.runnable.range(start..).chain(&self.runnable);
            let wait_us =
                |slot: &&SourceSlot| self.get(**slot).map_or(u64::MAX, |source| source.expected_wait_us(now));
            candidates.take(CANDIDATES_PER_PICK.min(self.runnable.len())).min_by_key(wait_us)
        })?;
        Some(self.last_picked)
    }
}
