//! Detects nodes that receive pieces much more slowly than others of their zone. Pieces that a complete holder sends to such a node reach the
//! others late. So a slow node reads from the others instead, and the others do not rely on it. All nodes see the same announcements and come
//! to the same result.

use crate::Planner;

/// Pieces that the median node has got when what all have got is halved: older ones count less and less.
const COUNTED: u64 = 64;
/// From so many on nodes are compared.
const ENOUGH: u64 = 16;
/// Who gets less than this part of the median lags; who gets twice as much does not any more.
const LAGS: u64 = 4;

impl Planner {
    pub(crate) fn find_laggards(&mut self) {
        let pulls = |source: &crate::source::Source| source.is_near() && source.active && !source.is_seed;
        let mut gained: Vec<u64> = self
            .sources
            .iter()
            .filter(|(_, source)| pulls(source))
            .map(|(_, source)| source.recent_pieces)
            .collect();
        gained.push(self.gained);
        let middle = (gained.len() - 1) / 2;
        let median = *gained.select_nth_unstable(middle).1;
        if median < ENOUGH {
            return;
        }
        let lags = |gained: u64, lagged: bool| gained * LAGS < median * (1 + u64::from(lagged));
        let mut changed = false;
        let own = (true, &mut self.lags, &mut self.gained);
        let others = self.sources.iter_mut().map(|(_, s)| (pulls(s), &mut s.lagging, &mut s.recent_pieces));
        for (pulls, lagged, gained) in others.chain([own]) {
            let now = pulls && lags(*gained, *lagged);
            changed |= std::mem::replace(lagged, now) != now;
            *gained >>= u64::from(median >= COUNTED);
        }
        self.epoch += u64::from(changed);
    }
}
