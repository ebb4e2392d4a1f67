//! The problem reports of individual services.

use std::time::Duration;

use velo_api::{LeavingState, Severity};
use velo_core::audit::Audit;
use velo_core::cluster::admission::Admission;
use velo_core::names::Names;
use velo_core::replication::{Placer, Rollouts};
use velo_core::retention::Retention;
use velo_core::transfers::cache::Cache;
use velo_endpoints::uploads::Uploads;
use velo_peers::retention::NameList;
use velo_repositories::Repositories;
use velo_runtime::health::Health;
use velo_runtime::now_ms;

use crate::leaving::Leaving;

/// Remaining validity below which automatic renewal has evidently failed.
const EXPIRY_WARNING_MS: u64 = 7 * 24 * 3_600_000;
/// Time for which the failure of a task is reported.
const FAILURE_REPORT_TIME: Duration = Duration::from_hours(1);

/// Time for which a response of the mirror that may be old is reported.
const OUTAGE_REPORT_TIME: Duration = Duration::from_secs(120);

/// A service that reports its problems.
pub(crate) trait ReportProblems: Send + Sync {
    /// Returns the current problems, each with a suggested fix.
    fn problems(&self) -> Vec<(Severity, String)>;
}

impl ReportProblems for Admission {
    fn problems(&self) -> Vec<(Severity, String)> {
        let remaining_ms = self.cluster.identity.load().expires_ms.saturating_sub(now_ms());
        if remaining_ms == 0 {
            let reason = self.renewal_failure.lock().as_ref().map(|reason| format!(" ({reason})"));
            let text = format!(
                "the certificate of this node has expired, so other members refuse its connections: check that a node that holds the cluster's authority runs and can be reached{}",
                reason.unwrap_or_default()
            );
            return vec![(Severity::Error, text)];
        }
        if !self.cluster.identity.load().is_valid(now_ms()) {
            let text = "the certificate of this node is not yet valid, so a clock is or was wrong: `velo doctor` compares the clocks";
            return vec![(Severity::Error, text.to_owned())];
        }
        if remaining_ms >= EXPIRY_WARNING_MS {
            return Vec::new();
        }
        let text = format!(
            "the certificate of this node expires in {} h and could not be renewed: check that a node that holds the cluster's authority runs and can be reached",
            remaining_ms / 3_600_000
        );
        vec![(Severity::Warning, text)]
    }
}

impl ReportProblems for velo_upstream::imports::Imports {
    fn problems(&self) -> Vec<(Severity, String)> {
        let text = "a volume is stuck: the destination of a download completes no writes: check its disk or server; the node's log has the URL";
        Vec::from_iter(self.has_stuck_destination().then(|| (Severity::Warning, text.to_owned())))
    }
}

impl ReportProblems for velo_upstream::mirror::Mirror {
    fn problems(&self) -> Vec<(Severity, String)> {
        let text = |server| {
            format!("the mirror serves tags and indexes that may be old, because {server} fails: check it")
        };
        Vec::from_iter(self.failed_server(OUTAGE_REPORT_TIME).map(|server| (Severity::Warning, text(server))))
    }
}

impl ReportProblems for Audit {
    fn problems(&self) -> Vec<(Severity, String)> {
        let text = "the audit log cannot be written, so lines are lost: the node's log has the cause";
        Vec::from_iter(self.is_failing().then(|| (Severity::Error, text.to_owned())))
    }
}

impl ReportProblems for velo_core::access::Tokens {
    fn problems(&self) -> Vec<(Severity, String)> {
        let subject = match &self.expiring()[..] {
            [] => return Vec::new(),
            [label] => format!("the access token `{label}` expires"),
            [label, others @ ..] => format!("the access tokens `{label}` and {} more expire", others.len()),
        };
        vec![(
            Severity::Warning,
            format!(
                "{subject} soon: see `velo token ls`, and run `velo token rotate` or `velo token revoke`"
            ),
        )]
    }
}

impl ReportProblems for Health {
    fn problems(&self) -> Vec<(Severity, String)> {
        // The message of a panic stays in the log, because it may contain names that the reader must not see.
        let problem = |name| {
            let text = format!(
                "the task `{name}` of velo-control has failed in the last hour: the node recovers by itself, but this \
                 is a bug, so please report it with the node's log"
            );
            (Severity::Warning, text)
        };
        self.failed_within(FAILURE_REPORT_TIME).into_iter().map(problem).collect()
    }
}

impl ReportProblems for Leaving {
    fn problems(&self) -> Vec<(Severity, String)> {
        let view = self.view();
        let text = match view.state {
            LeavingState::Staying => return Vec::new(),
            LeavingState::Moving => format!("this node is leaving: {}", view.summary()),
            LeavingState::Finished => "this node has finished leaving, and can be removed".to_owned(),
        };
        let is_blocked = view.remaining.first().is_some_and(|first| first.blocked);
        let severity = if is_blocked { Severity::Warning } else { Severity::Note };
        let mut problems = vec![(severity, format!("{text}; `velo drain --undo` ends this"))];
        problems.extend(view.warnings.into_iter().take(3).map(|text| (Severity::Warning, text)));
        problems
    }
}

impl ReportProblems for Names {
    fn problems(&self) -> Vec<(Severity, String)> {
        const MAX_LISTED: usize = 3;
        let mut problems = Vec::new();
        if self.lacks_quorum() {
            let text = "no majority of the voters for names is running, so changes with `--expect` fail: start the nodes that `velo ref voters` lists, or run `velo ref voters --reset` if they are lost for good";
            problems.push((Severity::Warning, text.to_owned()));
        }
        if let Some((name, node)) = self.bypassed_fence() {
            let text = format!(
                "node {node} has changed `{name}` without etcd: give all nodes the same `names.fenced` and `repositories.etcd`"
            );
            problems.push((Severity::Warning, text));
        }
        let refs = self.refs();
        let listed: Vec<String> =
            refs.conflicted().take(MAX_LISTED).map(|state| format!("`{}`", state.name())).collect();
        if !listed.is_empty() {
            let others = match refs.conflicted().count() - listed.len() {
                0 => String::new(),
                count => format!(" and {count} more"),
            };
            let text = format!(
                "conflict in {}{others}, which disconnected nodes changed concurrently: `velo ref conflicts` shows the changes that lost, and `velo ref resolve` ends this warning",
                listed.join(", ")
            );
            problems.push((Severity::Warning, text));
        }
        problems
    }
}

impl ReportProblems for Placer {
    fn problems(&self) -> Vec<(Severity, String)> {
        let under_replicated = self.deficit();
        let text = format!(
            "the cluster has fewer copies than requested for {under_replicated} of its replication policies: `velo replicate status` gives the reasons"
        );
        let mut problems = Vec::from_iter((under_replicated > 0).then_some(text));
        if self.relies_on_short_lived_members() {
            let text =
                "all copies are on short-lived nodes, and end with them: add a node without `node.ephemeral`";
            problems.push(text.to_owned());
        }
        if let versions @ 1.. = self.versions_without_space() {
            problems.push(format!(
                "this node has no space for {versions} of the versions that rules keep: see `velo du`, or keep fewer"
            ));
        }
        problems.into_iter().map(|text| (Severity::Warning, text)).collect()
    }
}

impl ReportProblems for Retention {
    fn problems(&self) -> Vec<(Severity, String)> {
        let list = |names: &NameList| {
            let listed = Vec::from_iter(names.first.iter().map(|name| format!("`{name}`"))).join(", ");
            match names.count - names.first.len() as u64 {
                0 => listed,
                more => format!("{listed} and {more} more"),
            }
        };
        let shortage = self.census.shortage();
        let mut problems = Vec::new();
        if shortage.without_copy.count > 0 {
            let text = format!(
                "no reachable node has all of {}: start the nodes that are down, put the content again, or run `velo ref rm`",
                list(&shortage.without_copy)
            );
            problems.push((Severity::Warning, text));
        }
        if shortage.too_few.count > 0 {
            let text = format!(
                "there are too few copies of {}: `velo replicate status NAME` gives the reason",
                list(&shortage.too_few)
            );
            problems.push((Severity::Warning, text));
        }
        problems
    }
}

impl ReportProblems for Uploads {
    fn problems(&self) -> Vec<(Severity, String)> {
        self.failures().into_iter().map(|text| (Severity::Warning, text)).collect()
    }
}

impl ReportProblems for Rollouts {
    fn problems(&self) -> Vec<(Severity, String)> {
        let problem = |(name, error)| {
            (
                Severity::Warning,
                format!("this node cannot follow {name} ({error}): see `velo replicate status {name}`"),
            )
        };
        self.goals().into_iter().filter_map(|goal| Some((goal.name, goal.error?))).map(problem).collect()
    }
}

impl ReportProblems for velo_backup::Backups {
    fn problems(&self) -> Vec<(Severity, String)> {
        Self::problems(self).into_iter().map(|text| (Severity::Warning, text)).collect()
    }
}

impl ReportProblems for Cache {
    fn problems(&self) -> Vec<(Severity, String)> {
        self.problem().map(|text| (Severity::Warning, text)).into_iter().collect()
    }
}

impl ReportProblems for Repositories {
    fn problems(&self) -> Vec<(Severity, String)> {
        self.repository_problems()
    }
}
