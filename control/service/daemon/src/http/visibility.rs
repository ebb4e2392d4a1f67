//! Removes other teams' names from the state of the node and of the cluster.

use velo_api::{LiveSnapshot, Overview, Problem};
use velo_http_server::Caller;
use velo_peers::access::Right;

/// Any text of a problem can contain a name.
const HIDDEN_PROBLEM: &str =
    "the node reports a problem: a token that observes all names (`*`) sees its text";

/// Returns whether the caller may see the transfers of a name, a version or a URL.
pub(super) fn shows(caller: &Caller, what: &str) -> bool {
    let name = what.split_once('@').filter(|_| !what.contains("://")).map_or(what, |(name, _)| name);
    caller.may_all(Right::Observe) || caller.may(Right::Observe, name)
}

pub(super) fn restrict_problems(caller: &Caller, problems: &mut Vec<Problem>) {
    if !caller.may_all(Right::Observe) {
        problems.iter_mut().for_each(|problem| HIDDEN_PROBLEM.clone_into(&mut problem.text));
        problems.dedup();
    }
}

pub(super) fn restrict_snapshot(caller: &Caller, snapshot: &LiveSnapshot) -> LiveSnapshot {
    let mut snapshot = snapshot.clone();
    snapshot.transfers.retain(|transfer| shows(caller, &transfer.what));
    restrict_problems(caller, &mut snapshot.problems);
    snapshot
}

pub(super) fn restrict_overview(caller: &Caller, overview: &Overview) -> Overview {
    let mut overview = overview.clone();
    if !caller.may_all(Right::Observe) {
        let shows = |name: Option<&String>| name.is_some_and(|name| shows(caller, name));
        overview.rollouts.retain(|rollout| shows(rollout.name.as_ref()));
        overview.policies.retain(|policy| shows(policy.name.as_ref()));
        overview.repositories.retain(|repository| shows(Some(&repository.name)));
        overview.problems.iter_mut().for_each(|problem| HIDDEN_PROBLEM.clone_into(&mut problem.text));
    }
    overview
}
