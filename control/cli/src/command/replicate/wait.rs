//! Waits until a policy has all its copies.

use std::time::Duration;

use anyhow::Context as _;
use velo_api::{IdQuery, ReplicationPut, RolloutState, routes};
use velo_context::control::Control;
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_context::output;
use velo_context::progress::Progress;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The state of a policy that lacks copies.
struct Missing {
    total_bytes: u64,
    left_bytes: u64,
    copies: String,
    reasons: Vec<String>,
}

/// A wait that ends with an error if the copies make no progress for `timeout`. The policy stays in any case.
pub struct Wait<'a> {
    pub control: &'a Control,
    pub interrupt: &'a Interrupt,
    pub progress: &'a mut Progress,
    pub timeout: Duration,
}

impl Wait<'_> {
    /// The timeout unless the user gives one.
    pub const TIMEOUT: Duration = Duration::from_secs(30);

    /// Waits for the copies of an id that this caller has asked for. Another may have asked for more.
    pub fn for_id(self, id: &str, own: &ReplicationPut) -> anyhow::Result<()> {
        let control = self.control;
        let mut total_bytes = 0;
        self.until_met(|| {
            let views = control.send(routes::ListReplication::request(&IdQuery::only(id)))?;
            let mut unmet = views.into_iter().filter(|view| {
                view.present < Some(if own.zones.is_empty() { own.copies } else { view.desired })
            });
            Ok(unmet.next().map(|view| {
                total_bytes = view.left_bytes.max(total_bytes);
                let copies = format!("{} of {}", view.present.unwrap_or_default(), view.desired);
                Missing { total_bytes, left_bytes: view.left_bytes, copies, reasons: view.deficit }
            }))
        })
    }

    /// Waits until the targets of a followed name have its present version, or a later one.
    pub fn for_name(self, name: &str) -> anyhow::Result<()> {
        let control = self.control;
        let mut wanted = None;
        self.until_met(|| {
            let view = control.send(routes::GetRollout::request(name))?;
            wanted = wanted.or(view.version);
            let targets = Vec::from_iter(view.nodes.iter().filter(|node| node.target));
            let (done, behind): (Vec<_>, Vec<_>) = targets.iter().copied().partition(|node| {
                node.state == RolloutState::Current || node.version >= wanted && node.version < view.version
            });
            let desired =
                targets.len().max(view.targets.as_ref().map_or(1, |targets| targets.copies.max(1).into()));
            let reasons = behind.iter().map(|node| {
                format!("{}: {}", node.name, node.error.clone().unwrap_or(node.state.to_string()))
            });
            Ok((wanted.is_some() && done.len() < desired).then(|| Missing {
                total_bytes: behind.iter().map(|node| node.total_bytes).sum(),
                left_bytes: behind.iter().map(|node| node.total_bytes.saturating_sub(node.done_bytes)).sum(),
                copies: format!("{} of {desired}", done.len()),
                reasons: reasons
                    .chain((targets.len() < desired).then(|| "too few nodes are up".to_owned()))
                    .collect(),
            }))
        })
    }

    fn until_met(self, mut check: impl FnMut() -> anyhow::Result<Option<Missing>>) -> anyhow::Result<()> {
        self.progress.phase("copying");
        let mut last = None;
        let mut changed = std::time::Instant::now();
        while let Some(Missing { total_bytes, left_bytes, copies, reasons }) = check()? {
            self.progress.total(total_bytes);
            let message =
                reasons.first().map_or_else(|| copies.clone(), |reason| format!("{copies}: {reason}"));
            self.progress.set(total_bytes.saturating_sub(left_bytes), &message);
            if last.replace((left_bytes, copies.clone())) != last {
                changed = std::time::Instant::now();
            } else if changed.elapsed() >= self.timeout {
                let reasons = if reasons.is_empty() {
                    "they make no progress".to_owned()
                } else {
                    output::name_list(reasons.iter().map(String::as_str))
                };
                return Err(Failure::unreachable(format!(
                    "only {copies} copies exist ({reasons}): the policy stays, and `velo replicate status` shows its progress"
                )));
            }
            self.interrupt.sleep(POLL_INTERVAL);
            self.interrupt.check().context("the policy stays until `velo replicate rm`")?;
        }
        Ok(())
    }
}
