//! Keeps the current version of one name or URL on this host.
//!
//! It uses holds instead of pins. They end with the agent, so a removed declaration leaves nothing behind, and
//! never takes a user's pin away.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::bail;
use parking_lot::Mutex;
use velo_api::{PathFilter, redact_url};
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

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which a URL is checked for a new version. It is also the longest delay between its retries.
const URL_INTERVAL: Duration = Duration::from_secs(900);
const MAX_NAME_RETRY_DELAY: Duration = Duration::from_secs(20);
const MAX_BLOBS_PER_HOLD: usize = 50_000;
/// All annotations of a Node share 256 KiB.
const MAX_DETAIL_CHARS: usize = 400;

/// The values of the host's label and annotation.
#[derive(Debug, Clone)]
pub struct Status {
    /// `fetching`, `ready` or `failed`.
    pub state: &'static str,
    /// The id, or the last error.
    pub detail: String,
}

/// Handle of the thread that keeps the content. Dropping it releases the content.
pub struct Keeper {
    pub source: String,
    status: Arc<Mutex<Status>>,
    stop: Interrupt,
}

impl Keeper {
    pub fn start(node: &Node, source: String) -> Self {
        let status = Arc::new(Mutex::new(Status { state: "fetching", detail: String::new() }));
        let stop = Interrupt::never();
        let task = Task {
            node: Node { output: Output { quiet: true, ..node.output }, ..node.clone() },
            source: source.clone(),
            status: Arc::clone(&status),
            stop: stop.clone(),
            held: None,
            last_version: None,
            next_import: Instant::now(),
        };
        std::thread::spawn(move || task.run());
        Self { source, status, stop }
    }

    pub fn status(&self) -> Status {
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
    source: String,
    status: Arc<Mutex<Status>>,
    stop: Interrupt,
    held: Option<Held>,
    /// The last complete version and its soft hold, which protects it while `held` cannot be renewed.
    last_version: Option<(ObjectId, Option<Client>)>,
    next_import: Instant,
}

impl Task {
    fn run(mut self) {
        let is_url = import::is_url(&self.source);
        let mut backoff =
            Backoff::new(POLL_INTERVAL, if is_url { URL_INTERVAL } else { MAX_NAME_RETRY_DELAY });
        let (mut failures, step) = (FailureLog::default(), format!("keep {}", redact_url(&self.source)));
        // A node that has just joined must first learn the members, with whom it shares the download.
        let mut delay = if is_url { POLL_INTERVAL } else { Duration::ZERO };
        while self.sleep(delay) {
            let result = self.update().inspect_err(|error| {
                // The last version of a URL stays usable while its server is down.
                let state = if is_url && self.held.is_some() { "ready" } else { "failed" };
                self.report(state, &format!("{error:#}"));
            });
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
        let path = dir.join(BlobId::of(self.source.as_bytes()).to_hex());
        let Status { state, detail } = self.status.lock().clone();
        // The label of the host shows the failure anyway.
        let _ = match state {
            "failed" => std::fs::create_dir_all(dir).and_then(|()| {
                std::fs::write(
                    path,
                    format!("the declared content {} cannot be fetched: {detail}", redact_url(&self.source)),
                )
            }),
            _ => std::fs::remove_file(path),
        };
    }

    fn report(&self, state: &'static str, detail: &str) {
        *self.status.lock() = Status { state, detail: detail.chars().take(MAX_DETAIL_CHARS).collect() };
    }

    fn update(&mut self) -> anyhow::Result<()> {
        let is_lost =
            |held: &mut Held| !get::all_local(&mut held.velod, held.blobs.iter().copied()).unwrap_or(false);
        if let Some(lost) = self.held.take_if(is_lost) {
            self.report("fetching", &lost.id.to_string());
        }
        let mut progress = Progress::begin(&self.node.output, "getting", 0);
        let id = if !import::is_url(&self.source) {
            self.node.resolve(&self.source)?
        } else if self.held.is_none() || Instant::now() >= self.next_import {
            self.import(&mut progress)?
        } else {
            return Ok(());
        };
        if self.held.as_ref().is_none_or(|held| held.id != id) {
            // Retries leave the error visible.
            if self.status.lock().state != "failed" {
                self.report("fetching", &id.to_string());
            }
            self.held = Some(self.fetch(id, &mut progress)?);
            self.last_version = Some((id, None));
        }
        self.report("ready", &id.to_string());
        Ok(())
    }

    fn import(&mut self, progress: &mut Progress) -> anyhow::Result<ObjectId> {
        self.next_import = Instant::now() + URL_INTERVAL;
        let imported =
            import::import(&self.node, &self.source, &PathFilter::default(), &self.stop, progress)?;
        if let Some(file) = imported.left_out.first() {
            bail!("cannot read {}: {}", file.name, file.reason);
        }
        imported::record_url(&mut self.node.velod()?, imported.id, &self.source)?;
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
