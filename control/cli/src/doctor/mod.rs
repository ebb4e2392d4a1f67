//! `velo doctor`: checks for common problems and suggests fixes.

mod cluster;
mod devices;
mod host;
mod rdma;

use serde::Serialize;
use serde_json::json;

use crate::exit::{FAILED, WARNED};
use crate::node::Node;
use crate::output::{self, Output};
use crate::speed_test::SpeedTest;

/// Check this host and its connections for common problems, and suggest fixes
///
/// Exit status: 0 no problems, 6 warnings, 1 errors.
#[derive(Debug, clap::Args)]
pub struct Doctor {
    /// Also measure the throughput from this node for two seconds (name or id)
    #[arg(long, value_name = "NODE")]
    peer: Option<String>,
}

/// Severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// No problem.
    Good,
    /// Performance could be better.
    Hint,
    /// The node is degraded or will fail soon.
    Warning,
    /// A function of the node does not work.
    Error,
}

/// Result of one check.
#[derive(Debug, Serialize)]
pub struct Finding {
    verdict: Verdict,
    what: String,
    found: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    mend: Option<String>,
}

impl Finding {
    /// Creates the finding of a passed check.
    pub fn good(what: &str, found: impl Into<String>) -> Self {
        Self { verdict: Verdict::Good, what: what.to_owned(), found: found.into(), mend: None }
    }

    /// Creates a finding with a remedy.
    pub fn new(verdict: Verdict, what: &str, found: impl Into<String>, mend: impl Into<String>) -> Self {
        Self { verdict, what: what.to_owned(), found: found.into(), mend: Some(mend.into()) }
    }

    fn line(&self) -> String {
        let sign = match self.verdict {
            Verdict::Good => "ok",
            Verdict::Hint => "hint",
            Verdict::Warning => "warning",
            Verdict::Error => "ERROR",
        };
        let mend = self.mend.as_ref().map(|mend| format!("\n{:25}fix: {mend}", "")).unwrap_or_default();
        format!("{sign:<8} {:<15} {}{mend}", self.what, self.found)
    }
}

impl Doctor {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let mut findings = host::look(node);
        findings.extend(devices::look(node));
        findings.extend(cluster::look(node));
        if let Some(peer) = &self.peer {
            findings.push(measure(node, peer));
        }
        report(&node.output, &findings)
    }
}

/// Prints the findings. The most severe one determines the exit status.
pub fn report(output: &Output, findings: &[Finding]) -> anyhow::Result<()> {
    let worst = findings.iter().map(|finding| finding.verdict).max().unwrap_or(Verdict::Good);
    let count = |verdict| findings.iter().filter(|finding| finding.verdict == verdict).count() as u64;
    let found = |verdict, name| output::count(count(verdict), name);
    let failed = match worst {
        Verdict::Good | Verdict::Hint => None,
        Verdict::Warning => Some((WARNED, found(Verdict::Warning, "warning"))),
        Verdict::Error => Some((FAILED, found(Verdict::Error, "error"))),
    };
    let answer = json!({ "worst": worst, "findings": findings });
    output.conclude(&answer, failed, || findings.iter().map(|finding| finding.line() + "\n").collect())
}

/// The throughput from another node, compared with the rate of the network card.
fn measure(node: &Node, peer: &str) -> Finding {
    let what = format!("from {peer}");
    match SpeedTest::new(node, peer).and_then(|mut speed_test| speed_test.throughput_for_two_seconds()) {
        Ok(measured) => {
            let rate = measured.bytes_per_s * 8.0 / 1e9;
            let found = format!("{rate:.2} Gbit/s over {}", measured.fabric);
            match host::line_rate_gbit(measured.address) {
                Some(line) if rate < line * 0.5 => {
                    let found = format!("{found}; the network card allows {line:.0} Gbit/s");
                    let mend = "see the hints above, check the load of both nodes, and compare with `iperf3`";
                    Finding::new(Verdict::Hint, &what, found, mend)
                }
                _ => Finding::good(&what, found),
            }
        }
        Err(error) => {
            Finding::new(Verdict::Error, &what, format!("{error:#}"), "`velo peers` lists the nodes")
        }
    }
}
