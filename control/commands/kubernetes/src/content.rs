//! Keeps the current version of one name or URL on this host.
//!
//! It uses holds instead of pins. They end with the agent, so a removed declaration leaves nothing behind, and
//! never takes a user's pin away.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::bail;
use parking_lot::Mutex;
use velo_api::{PathFilter, ReferenceQuery, redact_url, routes};
use velo_context::exit;
use velo_context::interrupt::Interrupt;
use velo_context::job::{Limits, SOURCE_TIMEOUT};
use velo_context::node::Node;
use velo_context::output::Output;
use velo_context::progress::Progress;
use velo_copy::get::{self, import};
use velo_copy::imported;
use velo_copy::mount::blobs_of;
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_pacing::Backoff;
use velo_socket::{Client, Priority};

use super::FailureLog;
use super::resource::Spec;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which a URL is checked for a new version. It is also the longest delay between its retries.
const URL_INTERVAL: Duration = Duration::from_mins(15);
const MAX_NAME_RETRY_DELAY: Duration = Duration::from_secs(20);
const MAX_BLOBS_PER_HOLD: usize = 50_000;
/// All annotations of a Node share 256 KiB.
const MAX_DETAIL_CHARS: usize = 400;

/// The values of the host's label and annotation.
#[derive(Debug, Clone)]
pub struct Status {
    /// `fetching`, `ready` or `failed`.
    pub state: &'static str,
    /// The id, the last error, or both with a semicolon between them.
    pub detail: String,
}

/// Handle of the thread that keeps the content. Dropping it releases the content.
pub struct Keeper {
    pub fingerprint: String,
    pub source: String,
    status: Arc<Mutex<Option<Status>>>,
    stop: Interrupt,
}

impl Keeper {
    /// `labelled` is the version that the host has reported before this process started.
    pub fn start(node: &Node, spec: Spec, labelled: Option<ObjectId>) -> Self {
        let fingerprint = spec.fingerprint();
        let source = spec.source.clone();
        let status = Arc::default();
        let stop = Interrupt::never();
        let task = Task {
            node: Node { output: Output { quiet: true, ..node.output }, ..node.clone() },
            spec,
            status: Arc::clone(&status),
            stop: stop.clone(),
            held: None,
            last_version: labelled.map(|id| (id, None)),
            next_import: Instant::now(),
        };
        std::thread::spawn(move || task.run());
        Self { fingerprint, source, status, stop }
    }

    /// Returns `None` while the label from before a restart may still be right.
    pub fn status(&self) -> Option<Status> {
        self.status.lock().clone()
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.stop.set();
    }
}

/// A complete version, and the connection that holds it.
struct Held {
    id: ObjectId,
    blobs: Vec<BlobId>,
    velod: Client,
}

struct Task {
    node: Node,
    spec: Spec,
    status: Arc<Mutex<Option<Status>>>,
    stop: Interrupt,
    held: Option<Held>,
    /// The last complete version and its soft hold, which protects it while `held` cannot be renewed.
    last_version: Option<(ObjectId, Option<Client>)>,
    next_import: Instant,
}

impl Task {
    fn run(mut self) {
        if self.usable_version().is_none() {
            self.report("fetching", "");
        }
        let is_url = import::is_url(&self.spec.source);
        let mut backoff =
            Backoff::new(POLL_INTERVAL, if is_url { URL_INTERVAL } else { MAX_NAME_RETRY_DELAY });
        let mut failures = FailureLog::default();
        let step = format!("keep {}", redact_url(&self.spec.source));
        // A node that has just joined must first learn the members, with whom it shares the download.
        let mut delay = if is_url { POLL_INTERVAL } else { Duration::ZERO };
        while self.sleep(delay) {
            let result = self.update();
            if failures.check(&step, result).is_some() {
                backoff.reset();
            }
            delay = backoff.next_delay();
        }
    }

    /// Sleeps, and returns false if the task must end. It renews the soft hold meanwhile, because a retry can
    /// take longer than a restarted velod waits for holds.
    fn sleep(&mut self, mut delay: Duration) -> bool {
        loop {
            if let Some((id, hold)) = &mut self.last_version
                && hold.as_mut().is_none_or(|velod| velod.stat(Vec::new()).is_err())
            {
                *hold = self.node.soft_hold(vec![*id]);
            }
            self.publish_failure();
            let is_running = self.stop.sleep(delay.min(POLL_INTERVAL));
            delay = delay.saturating_sub(POLL_INTERVAL);
            if !is_running || delay.is_zero() {
                return is_running;
            }
        }
    }

    /// Renews or removes the file from which the node reports a failure as its problem.
    fn publish_failure(&self) {
        let dir = self.node.paths().run_dir().join(velo_api::FAILED_CONTENT_DIR);
        let path = dir.join(BlobId::of(self.spec.source.as_bytes()).to_hex());
        let Some(Status { state, detail }) = self.status.lock().clone() else { return };
        // The label of the host shows the failure anyway.
        let _ = match state {
            "failed" => std::fs::create_dir_all(dir).and_then(|()| {
                std::fs::write(
                    path,
                    format!(
                        "the declared content {} cannot be fetched: {detail}",
                        redact_url(&self.spec.source)
                    ),
                )
            }),
            _ => std::fs::remove_file(path),
        };
    }

    fn report(&self, state: &'static str, detail: &str) {
        *self.status.lock() = Some(Status { state, detail: detail.chars().take(MAX_DETAIL_CHARS).collect() });
    }

    /// `usable` is the version that pods still get.
    fn report_error(&self, usable: Option<ObjectId>, error: &anyhow::Error) {
        match usable {
            Some(id) => self.report("ready", &format!("{id}; {error:#}")),
            None => self.report("failed", &format!("{error:#}")),
        }
    }

    /// Returns the last complete version, unless it is lost. A node that restarts keeps its store.
    fn usable_version(&self) -> Option<ObjectId> {
        let id = self.last_version.as_ref()?.0;
        let Ok(mut velod) = self.node.velod() else { return Some(id) };
        let is_complete = blobs_of(&mut velod, id).and_then(|blobs| get::all_local(&mut velod, blobs));
        is_complete.unwrap_or_else(|_| velod.stat(Vec::new()).is_err()).then_some(id)
    }

    /// A host stays `ready` for as long as pods can get a complete version there. Kubernetes would delete the pods of a
    /// DaemonSet that requires the label.
    fn update(&mut self) -> anyhow::Result<()> {
        self.held
            .take_if(|held| !get::all_local(&mut held.velod, held.blobs.iter().copied()).unwrap_or(false));
        let usable = self.held.as_ref().map(|held| held.id).or_else(|| self.usable_version());
        let has_failed = self.status.lock().as_ref().is_some_and(|status| status.state == "failed");
        // Retries leave the error visible.
        if usable.is_none() && !has_failed {
            self.report("fetching", "");
        }
        let mut progress = Progress::begin(&self.node.output, "getting", 0);
        let id = self.find_version(&mut progress).inspect_err(|error| {
            // The last version stays usable while its server or this node is down, but not after the end of its name.
            let has_ended = !import::is_url(&self.spec.source) && exit::status(error) == exit::NOT_FOUND;
            self.report_error(usable.filter(|_| !has_ended), error);
        })?;
        let Some(id) = id else { return Ok(()) };
        if self.held.as_ref().is_none_or(|held| held.id != id) {
            if usable.is_none() && !has_failed {
                self.report("fetching", &id.to_string());
            }
            let held = self.fetch(id, &mut progress).inspect_err(|error| {
                // New pods get the current version of a name, but the last one of a URL.
                let is_usable =
                    usable == Some(id) || import::is_url(&self.spec.source) || self.node.velod().is_err();
                self.report_error(usable.filter(|_| is_usable), error);
            })?;
            self.held = Some(held);
            self.last_version = Some((id, None));
        }
        self.report("ready", &id.to_string());
        Ok(())
    }

    /// Returns the current version, or `None` if a URL need not be checked yet.
    fn find_version(&mut self, progress: &mut Progress) -> anyhow::Result<Option<ObjectId>> {
        let filter = self.spec.filter()?;
        if !import::is_url(&self.spec.source) {
            // The error is shown to a team, so it must not suggest the names of others.
            let request = routes::Resolve::request(&ReferenceQuery::new(&self.spec.source));
            return Ok(Some(self.node.control()?.send(request)?.id.parse()?));
        }
        let is_due = self.held.is_none() || Instant::now() >= self.next_import;
        is_due.then(|| self.import(&filter, progress)).transpose()
    }

    fn import(&mut self, filter: &PathFilter, progress: &mut Progress) -> anyhow::Result<ObjectId> {
        self.next_import = Instant::now() + URL_INTERVAL;
        let imported = import::import(&self.node, &self.spec.source, filter, &self.stop, progress)?;
        if let Some(file) = imported.left_out.first() {
            bail!("cannot read {}: {}", file.name, file.reason);
        }
        imported::record_url(&mut self.node.velod()?, imported.id, &self.spec.source)?;
        Ok(imported.id)
    }

    fn fetch(&self, id: ObjectId, progress: &mut Progress) -> anyhow::Result<Held> {
        let limits = Limits { priority: Priority::Normal, interrupt: &self.stop, timeout: SOURCE_TIMEOUT };
        let mut velod = self.node.velod()?;
        if id.kind == ObjectKind::Tree {
            get::fetch(&self.node, &[id], true, limits, progress)?;
        }
        let blobs = blobs_of(&mut velod, id)?;
        for batch in blobs.chunks(MAX_BLOBS_PER_HOLD) {
            velod.hold(batch.to_vec())?;
        }
        get::fetch(&self.node, &[id], false, limits, progress)?;
        Ok(Held { id, blobs, velod })
    }
}
