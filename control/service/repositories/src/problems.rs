//! The problems of repositories, for `velo status` and the alerts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use velo_api::Severity;
use velo_object::{NodeId, plural};

use super::heads::{Head, Heads};
use super::registry::{LocalRepository, Registry};
use super::replicas::ReplicaStore;
use super::survey::BEHIND_FORGE;

/// Time for which a failure must persist before the status reports it. Most failures are transient.
const REPORT_DELAY: Duration = Duration::from_secs(10);
/// Time for which a refused push is reported, unless a later one succeeds.
const REFUSAL_REPORT_TIME: Duration = Duration::from_mins(5);
/// Time for which a repair is reported.
const REPAIR_REPORT_TIME: Duration = Duration::from_hours(1);

const CONFLICT: &str = "conflict";
const HOOKS: &str = "hooks";
const NO_PRIMARY: &str = "no_primary";
const NO_QUORUM: &str = "no_quorum";
const REPAIRED: &str = "repaired";
const OTHER: &str = "other";
/// The values of the metric's label.
pub(super) const KINDS: [&str; 6] = [CONFLICT, HOOKS, NO_PRIMARY, NO_QUORUM, REPAIRED, OTHER];

/// A kind, a severity, and a description with the remedy.
pub(super) type Problem = (&'static str, Severity, String);

/// Finds the problems from this node's own knowledge.
pub(super) struct Problems {
    pub(super) node: NodeId,
    pub(super) heads: Arc<Heads>,
    pub(super) registry: Arc<Registry>,
    pub(super) replicas: Arc<ReplicaStore>,
}

fn persists(since: Option<Instant>) -> bool {
    since.is_some_and(|since| since.elapsed() >= REPORT_DELAY)
}

impl Problems {
    pub(super) fn list(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (name, head) in self.heads.all() {
            let Some(repository) = self.registry.find(&name) else { continue };
            problems.extend(
                of_copy(&repository, head.primary == self.node)
                    .into_iter()
                    .map(|(severity, text)| (OTHER, severity, text)),
            );
            if !name.is_mirror() {
                problems.extend(self.of_replication(&repository, head));
            }
        }
        problems
    }

    fn of_replication(&self, repository: &LocalRepository, head: Head) -> Vec<Problem> {
        let name = &repository.name;
        let state = repository.state.lock().clone();
        let mut problems = Vec::new();
        let is_up = |node| self.heads.is_up(node);
        let is_primary = head.primary == self.node;
        let own_problem = state.term_problem.clone().filter(|_| is_primary);
        let refusal = state
            .refusal
            .filter(|(at, _)| is_primary && repository.needs_quorum() && at.elapsed() < REFUSAL_REPORT_TIME);
        let refusal = refusal.map(|(_, text)| format!("the last push was refused. {text}"));
        let is_quorum_level = repository.needs_quorum() || state.acknowledgement.is_none();
        if let Some(replicas) = self
            .replicas
            .cached(name)
            .filter(|replicas| is_quorum_level && !replicas.current.has_write_quorum(is_up))
        {
            let down = self.heads.list_nodes(replicas.current.nodes().filter(|node| !is_up(*node)));
            let remedy = own_problem
                .unwrap_or_else(|| format!("start {down}, or revoke those that are lost for good"));
            let text = format!("the repository `{name}` has lost its quorum, and refuses pushes: {remedy}");
            problems.push((NO_QUORUM, Severity::Error, text));
        } else if let Some(problem) = own_problem.or(refusal) {
            problems.push((NO_QUORUM, Severity::Warning, format!("the repository `{name}`: {problem}")));
        }
        let is_empty = |zone: &&String| {
            !self.replicas.cluster.roster().iter().any(|entry| entry.member.record.zone == **zone)
        };
        for zone in state.zones.iter().filter(|_| is_primary).filter(is_empty) {
            let text = format!(
                "the repository `{name}` has no replica in the zone `{zone}`, because no node is there: `velo peers` lists the zones"
            );
            problems.push((OTHER, Severity::Warning, text));
        }
        if persists(state.primary_down_since) {
            let remedy = state
                .term_problem
                .unwrap_or_else(|| format!("start it, or run `velo repo promote {name}` on a replica"));
            let text = format!(
                "the repository `{name}` takes no pushes, because its primary, {}, is down: {remedy}",
                self.heads.describe_node(&head.primary)
            );
            problems.push((NO_PRIMARY, Severity::Warning, text));
        }
        if let Some(first) = state.conflicts.first() {
            let count = plural::count(state.conflicts.len() as u64, "conflict");
            let text = format!(
                "the repository `{name}` has {count}, such as {first}: merge the commits that you need, and delete the ref on the primary with `git update-ref -d`"
            );
            problems.push((CONFLICT, Severity::Warning, text));
        }
        if let Some(problem) = state.rules_problem.filter(|_| is_primary) {
            let text = format!(
                "the settings and hooks of the repository `{name}` do not reach its replicas: {problem}"
            );
            problems.push((OTHER, Severity::Warning, text));
        }
        // A primary of 0.17.0 logs no hooks.
        let hooks = of_hooks(repository, self.node, is_primary)
            .filter(|_| is_primary || self.heads.shares_rules(head.primary));
        problems.extend(hooks.map(|text| (HOOKS, Severity::Warning, text)));
        if let Some((_, text)) = state.repair.filter(|(at, _)| at.elapsed() < REPAIR_REPORT_TIME) {
            let text = format!(
                "the repository `{name}` {text}: if you want an earlier state, use `velo repo revert`"
            );
            problems.push((REPAIRED, Severity::Warning, text));
        }
        problems
    }
}

/// Describes how the hooks of a copy differ from those in its log.
pub(super) fn of_hooks(repository: &LocalRepository, node: NodeId, is_primary: bool) -> Option<String> {
    let name = &repository.name;
    let hooks = repository.differing_hooks().filter(|hooks| !hooks.is_empty())?.join(", ");
    let rules = repository.state.lock().rules.clone()?;
    let is_source = rules.hooks.is_empty() || rules.hooks_source == node.short();
    match is_primary {
        // It is about to log them.
        true if is_source => None,
        true => Some(format!(
            "pushes to the repository `{name}` no longer meet the hooks of its former primary ({hooks}): install them in {} with their `hooks.*` settings, or accept those of this node with `velo repo promote --force {name}`",
            repository.git.dir().join("hooks").display()
        )),
        false => Some(format!(
            "the repository `{name}` has other hooks on this node than on its primary ({hooks}), so a failover would change its rules: install the same ones in {}, with the same `hooks.*` settings",
            repository.git.dir().join("hooks").display()
        )),
    }
}

fn of_copy(repository: &LocalRepository, is_primary: bool) -> Vec<(Severity, String)> {
    let name = &repository.name;
    let path = repository.git.dir();
    let mut problems = Vec::new();
    if is_primary && !path.is_dir() {
        let target = std::fs::read_link(path).unwrap_or_else(|_| path.to_owned());
        problems.push((
                    Severity::Error,
                    format!(
                        "the repository `{name}`, whose primary is this node, is gone from {}: restore it (check that its disk is mounted), or run `velo repo promote --force {name}` on a node that has a replica; the replicas keep what they have",
                        target.display()
                    ),
                ));
        return problems;
    }
    let state = repository.state.lock();
    if let Some((missing, total)) = state.lost_refs.filter(|_| is_primary) {
        let total = plural::count(total as u64, "ref");
        let have = plural::agree(missing as u64, "has", "have");
        problems.push((
                    Severity::Error,
                    format!(
                        "{missing} of {total} of the repository `{name}` {have} disappeared from {} without a push (is `packed-refs` damaged?): the replicas keep them, and `velo repo promote {name}` on another node brings them back here; to give them up, remove the repository from Velo and add it again",
                        path.display()
                    ),
                ));
    }
    if let Some(problem) = state.forge_problem.as_ref().filter(|_| is_primary) {
        problems.push((
            Severity::Warning,
            format!("the mirror `{}` is {BEHIND_FORGE}{}", name.base(), problem.message),
        ));
    }

    if let Some(damage) = &state.damage {
        let text = format!(
            "the repository `{name}` is damaged on this node ({damage}): repair it, then run `velo repo verify {name}`"
        );
        problems.push((Severity::Error, text));
    } else if let Some(problem) = state.problem.as_ref().filter(|_| persists(state.failing_since)) {
        let severity = if is_primary { Severity::Error } else { Severity::Warning };
        problems.push((severity, format!("the repository `{name}`: {problem}")));
    }
    problems
}
