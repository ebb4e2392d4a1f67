//! `velo doctor`: checks for common problems and suggests fixes.

mod cluster;
mod devices;
mod host;
mod network;
mod rdma;

use serde::Serialize;
use serde_json::json;
use velo_context::exit::{FAILED, WARNED};
use velo_context::node::Node;
use velo_context::output::{self, Output};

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
    #[serde(rename = "what")]
    subject: String,
    #[serde(rename = "found")]
    message: String,
    #[serde(rename = "mend", skip_serializing_if = "Option::is_none")]
    remedy: Option<String>,
}

impl Finding {
    /// Creates the finding of a passed check.
    pub fn good(subject: &str, message: impl Into<String>) -> Self {
        Self { verdict: Verdict::Good, subject: subject.to_owned(), message: message.into(), remedy: None }
    }

    /// Creates a finding with a remedy.
    pub fn new(
        verdict: Verdict,
        subject: &str,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self { verdict, subject: subject.to_owned(), message: message.into(), remedy: Some(remedy.into()) }
    }

    fn format_line(&self) -> String {
        let label = match self.verdict {
            Verdict::Good => "ok",
            Verdict::Hint => "hint",
            Verdict::Warning => "warning",
            Verdict::Error => "ERROR",
        };
        let remedy =
            self.remedy.as_ref().map(|remedy| format!("\n{:25}fix: {remedy}", "")).unwrap_or_default();
        format!("{label:<8} {:<15} {}{remedy}", self.subject, self.message)
    }
}

impl Doctor {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let mut findings = host::check(node);
        findings.extend(devices::check(node));
        findings.extend(cluster::check(node));
        if let Some(peer) = &self.peer {
            findings.push(check_throughput(node, peer));
        }
        report(&node.output, &findings)
    }
}

/// Prints the findings. The most severe one determines the exit status.
pub fn report(output: &Output, findings: &[Finding]) -> anyhow::Result<()> {
    let worst = findings.iter().map(|finding| finding.verdict).max().unwrap_or(Verdict::Good);
    let count = |verdict| findings.iter().filter(|finding| finding.verdict == verdict).count() as u64;
    let count_text = |verdict, name| output::count(count(verdict), name);
    let failed = match worst {
        Verdict::Good | Verdict::Hint => None,
        Verdict::Warning => Some((WARNED, count_text(Verdict::Warning, "warning"))),
        Verdict::Error => Some((FAILED, count_text(Verdict::Error, "error"))),
    };
    let result = json!({ "worst": worst, "findings": findings });
    output.result_with_status(&result, failed, || {
        findings.iter().map(|finding| finding.format_line() + "\n").collect()
    })
}

/// The throughput from another node, compared with the rate of the network card.
fn check_throughput(node: &Node, peer: &str) -> Finding {
    let subject = format!("from {peer}");
    match SpeedTest::new(node, peer).and_then(|mut speed_test| speed_test.measure(None)) {
        Ok(measured) => {
            let rate = measured.bytes_per_s * 8.0 / 1e9;
            let message = format!("{rate:.2} Gbit/s over {}", measured.fabric);
            match host::line_rate_gbit(measured.address) {
                Some(line_rate) if rate < line_rate * 0.5 => {
                    let message = format!("{message}; the network card allows {line_rate:.0} Gbit/s");
                    let remedy =
                        "see the hints above, check the load of both nodes, and compare with `iperf3`";
                    Finding::new(Verdict::Hint, &subject, message, remedy)
                }
                _ => Finding::good(&subject, message),
            }
        }
        Err(error) => {
            Finding::new(Verdict::Error, &subject, format!("{error:#}"), "`velo peers` lists the nodes")
        }
    }
}
