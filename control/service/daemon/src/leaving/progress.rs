//! The results of the steps of leaving, for the operator.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use velo_api::{LeavingState, LeavingView, Remainder};
use velo_core::leaving::Outcome;
use velo_object::Failure;
use velo_order::Order as _;

const MAX_LISTED: usize = 100;

/// A part of a pass. Its warnings are listed in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    Roles,
    Repositories,
    Policies,
    Roots,
    Uploads,
    History,
    Mappings,
}

impl Step {
    const ALL: [Self; 7] = [
        Self::Policies,
        Self::Roots,
        Self::Uploads,
        Self::Repositories,
        Self::History,
        Self::Mappings,
        Self::Roles,
    ];

    fn subject(self) -> &'static str {
        match self {
            Self::Roles => "names and roles",
            Self::Repositories => "repositories",
            Self::Policies => "policies",
            Self::Roots => "content",
            Self::Uploads => "uploads",
            Self::History => "the history of names",
            Self::Mappings => "the records of downloaded URLs",
        }
    }
}

#[derive(Default)]
struct State {
    phase: LeavingState,
    moved: u64,
    outcomes: BTreeMap<Step, Outcome>,
    /// The number of roots that the running pass has left, and one of them.
    copying: Option<(usize, Remainder)>,
}

/// The last result of each step since one request to leave.
#[derive(Default)]
pub(super) struct Progress(Mutex<State>);

impl Progress {
    pub(super) fn set_phase(&self, phase: LeavingState) {
        if std::mem::replace(&mut self.0.lock().phase, phase) != phase {
            tracing::info!(?phase, "this node is leaving");
        }
    }

    pub(super) fn set_copying(&self, count: usize, first: String) {
        self.0.lock().copying = Some((count, Remainder::moving(first, "another node is fetching it")));
    }

    pub(super) fn record(&self, step: Step, result: Result<Outcome, Failure>) {
        let failed = |failure| Outcome {
            remaining: vec![Remainder::blocked(step.subject(), failure)],
            ..Outcome::default()
        };
        let outcome = result.unwrap_or_else(failed);
        let mut state = self.0.lock();
        state.copying.take_if(|_| step == Step::Roots);
        state.moved += outcome.moved;
        state.outcomes.insert(step, outcome);
    }

    pub(super) fn is_clean(&self) -> bool {
        self.0.lock().outcomes.values().all(|outcome| outcome.remaining.is_empty())
    }

    pub(super) fn view(&self) -> LeavingView {
        let state = self.0.lock();
        let warnings =
            state.outcomes.values().flat_map(|outcome| &outcome.warnings).take(MAX_LISTED).cloned();
        let mut view = LeavingView {
            state: state.phase,
            moved: state.moved,
            warnings: warnings.collect(),
            ..LeavingView::default()
        };
        for step in Step::ALL.into_iter().filter(|_| state.phase == LeavingState::Moving) {
            let (count, listed) = match (&state.copying, state.outcomes.get(&step)) {
                (Some((count, first)), _) if step == Step::Roots => (*count, vec![first.clone()]),
                (_, Some(Outcome { remaining, .. })) => {
                    (remaining.len(), remaining.iter().take(MAX_LISTED).cloned().collect())
                }
                (_, None) => (1, vec![Remainder::moving(step.subject(), "not confirmed yet")]),
            };
            view.remaining_count += count as u64;
            view.remaining.extend(listed);
        }
        view.remaining.order_by_key(|remainder| remainder.blocked);
        view.remaining.truncate(MAX_LISTED);
        view
    }
}
