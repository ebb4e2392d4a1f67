//! Writes the conditions of a resource, and an event when one changes.

use std::fmt::Display;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::api::Api;
use crate::events::{self, Severity};
use crate::resource::{Condition, Content, Status};

/// Interval at which the event of a lasting failure is repeated. Kubernetes deletes it after an hour.
const REPEAT_INTERVAL: Duration = Duration::from_mins(15);
const MAX_MESSAGE_CHARS: usize = 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Done,
    Pending,
    Failed,
}

/// The value of a condition.
#[derive(Debug, Clone)]
pub(super) struct Outcome {
    state: State,
    reason: &'static str,
    message: String,
}

impl Outcome {
    pub(super) fn done(reason: &'static str, message: String) -> Self {
        Self { state: State::Done, reason, message }
    }

    pub(super) fn pending(reason: &'static str, message: String) -> Self {
        Self { state: State::Pending, reason, message }
    }

    pub(super) fn failed(reason: &'static str, cause: &impl Display) -> Self {
        Self {
            state: State::Failed,
            reason,
            message: format!("{cause:#}").chars().take(MAX_MESSAGE_CHARS).collect(),
        }
    }

    /// Returns a failure whose step is running again.
    pub(super) fn retried(&self) -> Self {
        Self { state: State::Pending, ..self.clone() }
    }

    pub(super) fn is_pending(&self) -> bool {
        self.state == State::Pending
    }

    fn to_condition(&self, kind: &str, content: &Content) -> Condition {
        let status = if self.state == State::Done { "True" } else { "False" };
        let same = content
            .status
            .conditions
            .iter()
            .find(|condition| condition.r#type == kind && condition.status == status);
        Condition {
            r#type: kind.to_owned(),
            status: status.to_owned(),
            reason: self.reason.to_owned(),
            message: self.message.clone(),
            observed_generation: content.generation,
            last_transition_time: same
                .map_or_else(events::timestamp, |same| same.last_transition_time.clone()),
        }
    }
}

/// The last reports about one resource.
#[derive(Default)]
pub(super) struct Reporter {
    written: Option<Status>,
    warned_at: Option<Instant>,
}

impl Reporter {
    /// Writes the status, if it has changed.
    pub(super) fn publish(
        &mut self,
        api: &Api,
        content: &mut Content,
        resolved: &Outcome,
        ready: &Outcome,
    ) -> anyhow::Result<()> {
        let conditions =
            vec![resolved.to_condition("Resolved", content), ready.to_condition("Ready", content)];
        let earlier = std::mem::replace(&mut content.status.conditions, conditions);
        content.status.observed_generation = content.generation;
        if self.written.as_ref() != Some(&content.status) {
            // The id keeps the status from reaching a new resource with the same name.
            let patch = json!({ "metadata": { "uid": content.uid }, "status": content.status });
            api.patch_status(&content.key.collection(), &content.key.name, &patch)?;
            self.written = Some(content.status.clone());
        }
        for outcome in [resolved].into_iter().chain((ready.reason != resolved.reason).then_some(ready)) {
            let is_new = earlier.iter().all(|condition| condition.reason != outcome.reason);
            if outcome.state == State::Failed
                && (is_new || self.warned_at.is_none_or(|at| at.elapsed() >= REPEAT_INTERVAL))
            {
                events::create(
                    api,
                    &content.reference(),
                    Severity::Warning,
                    outcome.reason,
                    &outcome.message,
                )?;
                self.warned_at = Some(Instant::now());
            } else if is_new {
                events::create(
                    api,
                    &content.reference(),
                    Severity::Normal,
                    outcome.reason,
                    &outcome.message,
                )?;
            }
        }
        Ok(())
    }
}
