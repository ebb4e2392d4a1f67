//! The next deadline of each path, in a binary heap with at most one entry for each path.

/// Marks a path that is not in the heap.
const ABSENT: u32 = u32::MAX;

/// Deadlines by the index of their path.
#[derive(Debug, Default)]
pub(super) struct Deadlines {
    /// A min-heap of (deadline, path).
    heap: Vec<(u64, u32)>,
    /// The position of each path in the heap.
    positions: Vec<u32>,
}

impl Deadlines {
    /// Returns the earliest deadline.
    pub(super) fn first(&self) -> Option<u64> {
        self.heap.first().map(|(deadline, _)| *deadline)
    }

    /// Removes the earliest deadline if it has expired, and returns its path.
    pub(super) fn take_due(&mut self, now: u64) -> Option<u32> {
        let (_, path) = *self.heap.first().filter(|(deadline, _)| *deadline <= now)?;
        self.clear(path);
        Some(path)
    }

    /// Sets the deadline of a path, unless it has an earlier one.
    pub(super) fn set_if_earlier(&mut self, path: u32, deadline: u64) {
        if self.positions.len() <= path as usize {
            self.positions.resize(path as usize + 1, ABSENT);
        }
        match self.positions[path as usize] {
            ABSENT => {
                self.heap.push((deadline, path));
                self.sift_up(self.heap.len() - 1);
            }
            position if deadline < self.heap[position as usize].0 => {
                self.heap[position as usize].0 = deadline;
                self.sift_up(position as usize);
            }
            _ => {}
        }
    }

    /// Removes the deadline of a path.
    pub(super) fn clear(&mut self, path: u32) {
        let Some(position) =
            self.positions.get(path as usize).copied().filter(|position| *position != ABSENT)
        else {
            return;
        };
        self.positions[path as usize] = ABSENT;
        self.heap.swap_remove(position as usize);
        if (position as usize) < self.heap.len() {
            let position = self.sift_up(position as usize);
            self.sift_down(position);
        }
    }

    fn sift_up(&mut self, mut at: usize) -> usize {
        while at > 0 && self.heap[at] < self.heap[(at - 1) / 2] {
            self.heap.swap(at, (at - 1) / 2);
            self.positions[self.heap[at].1 as usize] = at as u32;
            at = (at - 1) / 2;
        }
        self.positions[self.heap[at].1 as usize] = at as u32;
        at
    }

    fn sift_down(&mut self, mut at: usize) {
        loop {
            let mut smallest = at;
            for child in [2 * at + 1, 2 * at + 2] {
                if child < self.heap.len() && self.heap[child] < self.heap[smallest] {
                    smallest = child;
                }
            }
            self.positions[self.heap[at].1 as usize] = at as u32;
            if smallest == at {
                return;
            }
            self.heap.swap(at, smallest);
            self.positions[self.heap[at].1 as usize] = at as u32;
            at = smallest;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Compares the heap with a sorted map.
        #[test]
        fn matches_a_reference_map(steps in prop::collection::vec((0u8..3, 0u32..12, 0u64..50), 1..200)) {
            let mut deadlines = Deadlines::default();
            let mut model = BTreeMap::<u32, u64>::new();
            for (step, path, when) in steps {
                match step {
                    0 => {
                        deadlines.set_if_earlier(path, when);
                        model.entry(path).and_modify(|at| *at = when.min(*at)).or_insert(when);
                    }
                    1 => { deadlines.clear(path); model.remove(&path); }
                    _ => {
                        let due = model.iter().map(|(path, at)| (*at, *path)).min().filter(|(at, _)| *at <= when);
                        prop_assert_eq!(deadlines.take_due(when), due.map(|(_, path)| path));
                        if let Some((_, path)) = due { model.remove(&path); }
                    }
                }
                prop_assert_eq!(deadlines.first(), model.values().min().copied());
            }
        }
    }
}
