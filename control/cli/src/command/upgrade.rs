//! `velo upgrade --check`: finds obstacles before a node is upgraded.

use velo_api::{
    IdQuery, JobPhase, PeerState, PeerView, ReplicationView, RepositoryView, Severity, StatusView, routes,
};
use velo_context::control::Control;
use velo_context::exit::Failure;
use velo_context::node::Node;
use velo_context::output;
use velo_object::compat::Release;

use crate::doctor::{self, Finding, Verdict};

/// All releases, oldest first. Only equal or adjacent releases work in one cluster.
const RELEASES: [Release; 5] =
    [Release(0, 1), Release(0, 14), Release(0, 15), Release(0, 16), Release(0, 17)];

/// Check whether this node can be upgraded now, and list the steps to take first
///
/// Run the new `velo` while the node still runs the old release. It changes nothing. Exit status: 0 no
/// obstacles, 6 warnings, 1 the new release would not start.
#[derive(Debug, clap::Args)]
pub struct Upgrade {
    /// Check, and change nothing
    #[arg(long)]
    check: bool,
}

/// Returns the next intermediate release that an upgrade to `target` requires, if any.
fn step_towards(from: Release, target: Release) -> Option<Release> {
    RELEASES.into_iter().find(|&release| from < release && release < target)
}

impl Upgrade {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        if !self.check {
            return Err(Failure::usage(
                "`velo upgrade` installs nothing: `velo upgrade --check` reports obstacles before an upgrade",
            ));
        }
        let mut findings = vec![
            // An unknown key would already have failed when the configuration was loaded.
            Finding::good("configuration", "this release accepts it"),
            match node.paths().check_format() {
                Ok(()) => Finding::good("data directory", "this release can read it"),
                Err(error) => Finding::new(
                    Verdict::Error,
                    "data directory",
                    error.to_string(),
                    "install a later release",
                ),
            },
        ];
        match node.control().and_then(|control| Ok((control.send(routes::GetStatus::request())?, control))) {
            Ok((status, control)) => findings.extend(check_running_node(&control, &status)?),
            Err(error) => findings.push(Finding::new(
                Verdict::Warning,
                "cluster",
                format!("not checked, because the node does not answer: {error:#}"),
                "start the node with its present release, and check again",
            )),
        }
        doctor::report(&node.output, &findings)
    }
}

/// Checks the running node and what it knows of the cluster.
fn check_running_node(control: &Control, status: &StatusView) -> anyhow::Result<Vec<Finding>> {
    let this_version = env!("CARGO_PKG_VERSION");
    let mut findings =
        vec![Finding::good("release", format!("the node runs {}, this is {this_version}", status.version))];
    let problems = status.problems.iter().filter(|problem| problem.severity != Severity::Note);
    findings.extend(problems.map(|problem| {
        Finding::new(Verdict::Warning, "node", &problem.text, "`velo status` shows this until it is fixed")
    }));
    if status.authority {
        findings.push(Finding::new(
            Verdict::Hint,
            "authority",
            "the key of the cluster's authority is on this node",
            "back it up with `velo cluster export FILE`, and upgrade this node first",
        ));
    }
    let members = check_member_releases(Release::current(), &control.send(routes::ListPeers::request())?);
    if members.is_empty() {
        findings.push(Finding::good("members", "their releases are compatible with this one"));
    }
    findings.extend(
        members.into_iter().map(|(verdict, message, fix)| Finding::new(verdict, "members", message, fix)),
    );
    findings.push(check_replication(&control.send(routes::ListReplication::request(&IdQuery::default()))?));
    let mut repositories = Vec::new();
    for view in control.send(routes::ListRepositories::request())? {
        if view.primary == status.node {
            repositories.push(control.send(routes::GetRepository::request(&view.name))?);
        }
    }
    findings.extend(check_repositories(&repositories));
    let jobs = control.send(routes::ListJobs::request())?;
    findings.push(match jobs.iter().filter(|job| job.state == JobPhase::Running).count() {
        0 => Finding::good("transfers", "no transfer to this node is running"),
        count => Finding::new(
            Verdict::Hint,
            "transfers",
            format!("{} to this node", output::count(count as u64, "running transfer")),
            "`velo drain` waits until they end; interrupted transfers continue after the upgrade",
        ),
    });
    Ok(findings)
}

/// Compares the members' releases with this one. Returns a verdict, message and remedy for each problem.
fn check_member_releases(this_release: Release, peers: &[PeerView]) -> Vec<(Verdict, String, String)> {
    let current =
        peers.iter().filter(|peer| !peer.this && !matches!(peer.state, PeerState::Left | PeerState::Revoked));
    let current: Vec<(&PeerView, Release)> =
        current.filter_map(|peer| Some((peer, Release::parse(&peer.version)?))).collect();
    let names_where = |predicate: &dyn Fn(Release) -> bool| -> Option<String> {
        let mut names = current
            .iter()
            .filter(|(_, release)| predicate(*release))
            .map(|(peer, _)| peer.name.as_str())
            .peekable();
        names.peek().is_some().then(|| output::name_list(names))
    };
    let mut problems = Vec::new();
    for step in RELEASES {
        if let Some(names) = names_where(&|release| step_towards(release, this_release) == Some(step)) {
            problems.push((
                Verdict::Warning,
                format!("not compatible with {this_release}: {names}"),
                format!("upgrade all nodes to {step} first"),
            ));
        }
    }
    if let Some(names) = names_where(&|release| release > this_release) {
        problems.push((
            Verdict::Warning,
            format!("newer than {this_release}: {names}"),
            "install the newer release here".to_owned(),
        ));
    }
    problems
}

/// Checks whether the other nodes have enough copies while this one restarts.
fn check_replication(policies: &[ReplicationView]) -> Finding {
    let unmet =
        policies.iter().filter(|policy| policy.present.is_none_or(|present| present < policy.desired));
    match unmet.count() {
        0 => Finding::good("copies", "every replication policy is met"),
        count => Finding::new(
            Verdict::Warning,
            "copies",
            format!("replication policies not met: {count} of {}", policies.len()),
            "wait until `velo replicate status` shows all copies",
        ),
    }
}

/// Checks the repositories of which this node is the primary.
fn check_repositories(repositories: &[RepositoryView]) -> Vec<Finding> {
    if repositories.is_empty() {
        return Vec::new();
    }
    let mut findings = vec![Finding::new(
        Verdict::Hint,
        "repositories",
        format!(
            "pushes fail during the restart: {}",
            output::name_list(repositories.iter().map(|view| view.name.as_str()))
        ),
        "`velo repo promote NAME` on another node moves the primary there",
    )];
    let is_behind = |view: &&RepositoryView| {
        view.copies.iter().any(|copy| !copy.primary && (copy.behind_updates > 0 || copy.problem.is_some()))
    };
    let behind: Vec<&str> = repositories.iter().filter(is_behind).map(|view| view.name.as_str()).collect();
    if !behind.is_empty() {
        findings.push(Finding::new(
            Verdict::Warning,
            "repositories",
            format!("some replicas are not up to date: {}", output::name_list(behind)),
            "wait until `velo repo status NAME` shows that they are",
        ));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(name: &str, version: &str, state: &str) -> PeerView {
        let value = serde_json::json!({
            "node": name, "name": name, "zone": "z", "addresses": [], "gossip": "", "state": state, "this": name == "own",
            "free_bytes": 0, "fabrics": [], "fabric": null, "rtt_us": null, "loss_ppm": null, "version": version, "updated_ms": 0
        });
        serde_json::from_value(value).expect("a member")
    }

    #[test]
    fn adjacent_releases_are_compatible() {
        let found = |this_release, version: &str| -> Vec<String> {
            let findings = check_member_releases(this_release, &[peer("a", version, "alive")]);
            findings.into_iter().map(|(_, found, remedy)| format!("{found}; {remedy}")).collect()
        };
        assert!(found(Release(0, 14), "0.1.0").is_empty());
        assert!(found(Release(0, 15), "0.14.3").is_empty());
        assert!(found(Release(0, 15), "0.15.0").is_empty());
        assert!(found(Release(0, 17), "0.16.0").is_empty());
        assert!(found(Release(0, 18), "0.17.0").is_empty());
        assert_eq!(
            found(Release(0, 18), "0.16.0"),
            ["not compatible with 0.18: a; upgrade all nodes to 0.17 first"]
        );
        assert_eq!(
            found(Release(0, 17), "0.15.0"),
            ["not compatible with 0.17: a; upgrade all nodes to 0.16 first"]
        );
        assert_eq!(
            found(Release(0, 16), "0.14.0"),
            ["not compatible with 0.16: a; upgrade all nodes to 0.15 first"]
        );
        assert_eq!(
            found(Release(0, 15), "0.1.0"),
            ["not compatible with 0.15: a; upgrade all nodes to 0.14 first"]
        );
        assert_eq!(
            found(Release(0, 15), "0.16.1-dev"),
            ["newer than 0.15: a; install the newer release here"]
        );
        assert_eq!(
            check_member_releases(
                Release(0, 15),
                &[peer("a", "0.1.0", "left"), peer("own", "0.1.0", "alive")]
            ),
            []
        );
    }

    #[test]
    fn release_list_matches_changelog() {
        let changelog = include_str!("../../../../CHANGELOG.md");
        let headings = changelog.lines().rev().filter_map(|line| line.strip_prefix("## "));
        assert_eq!(headings.filter_map(Release::parse).collect::<Vec<_>>(), RELEASES);
        assert_eq!(
            RELEASES.into_iter().rfind(|release| *release < Release::current()),
            Some(Release::OLDEST_PEER)
        );
    }
}
