//! Decides the version of a resource, and points its name to it. The hosts of the resource download a URL together.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use velo_api::client::ClientError;
use velo_api::{ExpectQuery, JobPhase, RefPut, ReferenceQuery, SourceKeys, WarmRequest, WarmView, routes};
use velo_context::control::Control;
use velo_context::{exit, output};
use velo_copy::get::import::is_url;
use velo_pacing::Backoff;

use super::hosts::Hosts;
use super::report::Outcome;
use crate::api::{Api, if_found};
use crate::events;
use crate::resource::{Content, DOWNLOADING, Status, is_object_name};
use crate::rights::Rights;

/// The delays before a failed download is repeated.
const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(120));
/// Time for which the other hosts may finish their downloads after the first. They then fetch by the id.
const STRAGGLER_TIME: Duration = Duration::from_secs(30);
/// Time without a complete copy after which the source is read again. It outlasts a restart of the hosts' nodes.
const LOST_TIME: Duration = Duration::from_mins(5);
const MIN_REFRESH: Duration = Duration::from_secs(60);

/// Removes a name, if it exists.
pub(super) fn remove_name(control: &Control, name: &str) -> anyhow::Result<()> {
    match control.send(routes::RemoveRef::request(name, &ExpectQuery { expect: None })) {
        Err(error) if exit::status(&error) != exit::NOT_FOUND => Err(error),
        _ => Ok(()),
    }
}

/// Returns a function that turns an error into a condition with this reason.
fn because(reason: &'static str) -> impl Fn(anyhow::Error) -> Outcome {
    move |error| match error.downcast_ref().and_then(ClientError::code) {
        Some("quota") => Outcome::failed("QuotaExceeded", &error),
        _ => Outcome::failed(reason, &error),
    }
}

fn read_keys(api: &Api, content: &Content) -> anyhow::Result<Option<SourceKeys>> {
    let Some(name) = &content.spec.secret_name else { return Ok(None) };
    ensure!(is_object_name(name), "`secretName` is not the name of a Secret");
    let secret = if_found(api.secret(&content.key.namespace, name))?;
    let secret =
        secret.with_context(|| format!("the Secret `{name}` does not exist in this namespace: create it"))?;
    SourceKeys::from_variables(&content.spec.source, &secret)
        .map(Some)
        .with_context(|| format!("the Secret `{name}`"))
}

/// Fails if content can never fit the quota. The exact check needs its files, and comes with the name.
fn check_size(control: &Control, namespace: &str, bytes: u64) -> Result<(), Outcome> {
    let prefixes = control.send(routes::ListPrefixes::request()).map_err(because("DownloadFailed"))?;
    let quota = prefixes.iter().find(|view| view.prefix == namespace).and_then(|view| view.quota_bytes);
    let Some(quota) = quota.filter(|quota| bytes > *quota) else { return Ok(()) };
    let [size, quota] = [bytes, quota].map(output::bytes);
    let cause = format!(
        "the source has {size}, and the quota of `{namespace}` is {quota}: select fewer files, or ask for more"
    );
    Err(Outcome::failed("QuotaExceeded", &cause))
}

/// The state of one generation of a resource.
pub(super) struct Resolver {
    /// The number of the running warm request, and the time at which its first host was complete.
    download: Option<u64>,
    first_complete_at: Option<Instant>,
    downloaded_at: Option<Instant>,
    /// The last failure, and the time of the next download.
    failure: Option<(Outcome, Instant)>,
    backoff: Backoff,
    last_copy_at: Instant,
}

impl Resolver {
    pub(super) fn new() -> Self {
        Self {
            download: None,
            first_complete_at: None,
            downloaded_at: None,
            failure: None,
            backoff: RETRY,
            last_copy_at: Instant::now(),
        }
    }

    /// Ends the download. After a failure, the hosts end it because nobody polls them.
    pub(super) fn stop(&mut self, control: &Control) {
        self.first_complete_at = None;
        if let Some(number) = self.download.take() {
            let _ = control.send(routes::StopWarm::request(number));
        }
    }

    /// Takes the next step, and returns the condition `Resolved`.
    pub(super) fn advance(
        &mut self,
        control: &Control,
        api: &Api,
        rights: &Rights<'_>,
        content: &mut Content,
        hosts: &Hosts<'_>,
    ) -> Outcome {
        if let Some((failure, _)) = self.failure.as_ref().filter(|(_, retry_at)| Instant::now() < *retry_at) {
            return failure.clone();
        }
        match self.resolve(control, api, rights, content, hosts) {
            Ok(version) => {
                self.stop(control);
                self.failure = None;
                self.backoff.reset();
                Outcome::done("Resolved", format!("new pods get {version}"))
            }
            Err(outcome) if outcome.is_pending() => outcome,
            Err(failure) => {
                let delay = if self.download.is_some() { self.backoff.next_delay() } else { Duration::ZERO };
                self.stop(control);
                self.failure = Some((failure.clone(), Instant::now() + delay));
                failure
            }
        }
    }

    fn resolve(
        &mut self,
        control: &Control,
        api: &Api,
        rights: &Rights<'_>,
        content: &mut Content,
        hosts: &Hosts<'_>,
    ) -> Result<String, Outcome> {
        let name = content.key.velo_name();
        let mut named = hosts.rollout.id.clone();
        // The pods of a new resource must not get the version of a deleted one.
        if content.status.version.is_none() && named.take().is_some() {
            remove_name(control, &name).map_err(because("NameFailed"))?;
        }
        let source = content.spec.source.trim();
        let filter = content.spec.filter().map_err(because("Invalid"))?;
        let version = if !is_url(source) {
            rights.require_read(source, None).map_err(|error| {
                // The schemes of URLs are easily forgotten.
                let hint = format!("; if it is a model of Hugging Face, write hf://{source}");
                let is_model = source.matches('/').count() == 1 && !source.contains([':', '@']);
                Outcome::failed("Forbidden", &format!("{error:#}{}", if is_model { &hint } else { "" }))
            })?;
            control
                .send(routes::Resolve::request(&ReferenceQuery::new(source)))
                .map_err(because("NameFailed"))?
                .id
        } else if let Some(number) = self.download {
            let view = control.send(routes::GetWarm::request(number)).map_err(because("DownloadFailed"))?;
            self.follow(control, content, &view)?
        } else if let Some(version) = self.valid_version(content, hosts).map_err(because("Invalid"))? {
            version
        } else {
            let keys = read_keys(api, content).map_err(because("SecretFailed"))?;
            rights.require_read(source, keys.as_ref()).map_err(because("Forbidden"))?;
            let keys = keys.or_else(|| rights.within(source));
            let nodes = hosts.reachable().join(",");
            if nodes.is_empty() {
                return Err(Outcome::pending(
                    DOWNLOADING,
                    "waiting for a host with a running node".to_owned(),
                ));
            }
            let request =
                WarmRequest { what: source.to_owned(), nodes, keys, filter, ..WarmRequest::default() };
            let view =
                control.send(routes::StartWarm::request(&request)).map_err(because("DownloadFailed"))?;
            self.download = Some(view.warm);
            self.follow(control, content, &view)?
        };
        if named.as_ref() != Some(&version) {
            control
                .send(routes::SetRef::request(&name, &RefPut::of(&version)))
                .map_err(because("NameFailed"))?;
        }
        if self.download.is_some() {
            self.downloaded_at = Some(Instant::now());
            self.last_copy_at = Instant::now();
        }
        content.status.version = Some(version.clone());
        content.status.source_hash = Some(content.spec.fingerprint());
        Ok(version)
    }

    /// Returns the version of a URL, unless that must be read.
    fn valid_version(&mut self, content: &Content, hosts: &Hosts<'_>) -> anyhow::Result<Option<String>> {
        let Status { version, source_hash, .. } = &content.status;
        if hosts.rollout.nodes.iter().any(|member| member.id == *version) {
            self.last_copy_at = Instant::now();
        }
        let refresh = content.spec.refresh.as_deref().map(humantime::parse_duration).transpose();
        let refresh = refresh.context("`refresh` must be a time such as 15m")?;
        let is_due = refresh.is_some_and(|interval| {
            self.downloaded_at.is_none_or(|at| at.elapsed() >= interval.max(MIN_REFRESH))
        });
        let is_valid =
            *source_hash == Some(content.spec.fingerprint()) && self.last_copy_at.elapsed() < LOST_TIME;
        Ok(version.clone().filter(|_| is_valid && !is_due))
    }

    /// Returns the id of a finished download.
    fn follow(
        &mut self,
        control: &Control,
        content: &mut Content,
        view: &WarmView,
    ) -> Result<String, Outcome> {
        let total_bytes = view.nodes.iter().map(|node| node.total_bytes).max().unwrap_or(0);
        if !content.has_current_source() {
            content.status.bytes = total_bytes;
        }
        check_size(control, &content.key.namespace, total_bytes)?;
        let running = view
            .nodes
            .iter()
            .filter(|node| node.state == JobPhase::Running)
            .max_by_key(|node| node.done_bytes);
        let complete =
            view.nodes.iter().find(|node| node.state == JobPhase::Complete).and_then(|node| node.id.clone());
        if let Some(id) = complete
            && (running.is_none()
                || self.first_complete_at.get_or_insert_with(Instant::now).elapsed() >= STRAGGLER_TIME)
        {
            return Ok(id);
        }
        Err(match (running, &self.failure) {
            // The cause stays visible until a retry makes progress.
            (Some(node), Some((failure, _))) if node.done_bytes == 0 && node.waiting.is_none() => {
                failure.retried()
            }
            (Some(node), _) => Outcome::pending(
                DOWNLOADING,
                events::progress(node.done_bytes, total_bytes, node.waiting.as_deref()),
            ),
            (None, _) => {
                let cause = view
                    .nodes
                    .iter()
                    .find_map(|node| Some(format!("{}: {}", node.name, node.error.as_ref()?.message)));
                Outcome::failed("DownloadFailed", &cause.unwrap_or_default())
            }
        })
    }
}
