//! The background loop of mirrors: polls the forges, renews tokens, maintains the local copies, and removes the
//! mirrors that are unused or whose source is gone.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinHandle};
use velo_core::loops::Loops;
use velo_git::{Git, ObjectStore, RepositoryName};
use velo_object::BlobId;

use super::organisation;
use super::service::Mirrors;
use super::sources::Upstream;
use crate::error::blocking;
use crate::heads::Head;

const TICK: Duration = Duration::from_secs(5);
const GRANT_EXPIRY_INTERVAL: Duration = Duration::from_hours(1);
/// Interval between checks of the budget while the number of mirrors stays the same.
const BUDGET_INTERVAL: Duration = Duration::from_mins(5);
/// Interval between the polls of a mirror that has none of its own, while its updates fail.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum interval between two bitmaps of a mirror. Git walks the commits that are newer.
const BITMAP_INTERVAL: Duration = Duration::from_mins(10);
/// Maximum number of concurrent polls.
const MAX_POLLS: usize = 8;

/// Work that recurs, and never overlaps itself.
#[derive(Default)]
struct Recurring(Option<(JoinHandle<()>, Instant)>);

impl Recurring {
    /// Starts the work if the last run has ended, and began at least `interval` ago. Returns whether it did.
    fn start_if_due(&mut self, interval: Duration, work: impl Future<Output = ()> + Send + 'static) -> bool {
        let is_due = self.0.as_ref().is_none_or(|(task, at)| task.is_finished() && at.elapsed() >= interval);
        if is_due {
            self.0 = Some((velo_runtime::spawn(work), Instant::now()));
        }
        is_due
    }
}

/// The progress of one mirror.
#[derive(Default)]
struct Schedule {
    /// The head at the last tick, at the last repack, and at the last bitmap.
    head: Option<BlobId>,
    repacked: Option<BlobId>,
    indexed: Option<BlobId>,
    poll: Recurring,
    repack: Recurring,
    bitmap: Recurring,
}

/// The loop that follows an organisation. It ends with this value, so a restarted poller does not run it twice.
struct OrganisationLoop(AbortHandle);

impl Drop for OrganisationLoop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

struct Poller {
    mirrors: Arc<Mirrors>,
    poll_permits: Arc<Semaphore>,
    /// Has one permit, because a bitmap must not be written during a repack.
    maintenance: Arc<Semaphore>,
    organisations: HashMap<BlobId, OrganisationLoop>,
}

impl Poller {
    async fn follow_sources(&mut self) {
        let mirrors = &self.mirrors;
        let mut replaced = std::mem::take(&mut self.organisations);
        mirrors.sources.delete_unused().await;
        let heads = mirrors.sources.heads();
        mirrors.listing_problems.lock().retain(|name, _| heads.iter().any(|(other, _)| other == name));
        for (name, head) in heads {
            // This also fetches the credentials, which a replica needs before the primary fails.
            let Ok(source) = mirrors.sources.load(head).await else { continue };
            if let Some(renewed) = source.renewed(mirrors.cluster.node) {
                match mirrors.sources.set(&name, Some(&renewed)).await {
                    Ok(()) => mirrors.sources.distribute().await,
                    Err(error) => tracing::warn!(source = %name, %error, "cannot store a new token"),
                }
            } else if let Some(kind) = source.settings.organisation {
                let follow = move |mirrors| {
                    organisation::follow(mirrors, name.clone(), head, Arc::clone(&source), kind)
                };
                let start =
                    || OrganisationLoop(velo_runtime::spawn_loop("git_organisation", mirrors, follow));
                self.organisations.insert(head.id, replaced.remove(&head.id).unwrap_or_else(start));
            }
        }
    }

    fn maintain(
        &self,
        git: &Git,
        work: fn(&Git) -> Result<(), velo_git::GitError>,
    ) -> impl Future<Output = ()> + use<> {
        let git = git.clone();
        let permits = Arc::clone(&self.maintenance);
        async move {
            let _permit = permits.acquire().await;
            let dir = git.dir().to_owned();
            if let Err(error) = blocking(move || work(&git)).await {
                tracing::info!(dir = %dir.display(), %error, "cannot optimise a mirror");
            }
        }
    }

    fn schedule(&self, schedule: &mut Schedule, upstream: Upstream, head: Head) {
        let mirrors = Arc::clone(&self.mirrors);
        let id = Some(head.id);
        if std::mem::replace(&mut schedule.head, id) != id {
            velo_runtime::spawn(Arc::clone(&mirrors.access).renew_public(upstream.clone()));
        }
        let repository = mirrors.registry.get_or_insert(&upstream.name);
        if repository.git.dir().is_dir() {
            let repack = self.maintain(&repository.git, Git::repack_if_needed);
            if schedule.repacked != id && schedule.repack.start_if_due(Duration::ZERO, repack) {
                schedule.repacked = id;
            }
            let bitmap = self.maintain(&repository.git, |git| ObjectStore::new(git).write_bitmap());
            if schedule.indexed != id && schedule.bitmap.start_if_due(BITMAP_INTERVAL, bitmap) {
                schedule.indexed = id;
            }
        }
        let interval = match Duration::from_secs(upstream.source.settings.interval_s) {
            Duration::ZERO => repository.state.lock().forge_problem.as_ref().map(|_| RETRY_INTERVAL),
            interval => Some(interval),
        };
        if let Some(interval) = interval.filter(|_| head.primary == mirrors.cluster.node) {
            let permits = Arc::clone(&self.poll_permits);
            schedule.poll.start_if_due(interval, async move {
                let _permit = permits.acquire().await;
                mirrors.poll(&upstream).await;
            });
        }
    }
}

/// Starts the loop.
pub(crate) fn start_polling(mirrors: &Arc<Mirrors>, loops: &Loops) {
    // The permits outlive a restart of the loop, as their holders do.
    let polls = Arc::new(Semaphore::new(MAX_POLLS));
    let maintenance = Arc::new(Semaphore::new(1));
    loops.start("git_mirrors", mirrors, move |mirrors| {
        poll(mirrors, Arc::clone(&polls), Arc::clone(&maintenance))
    });
}

async fn poll(mirrors: Arc<Mirrors>, poll_permits: Arc<Semaphore>, maintenance: Arc<Semaphore>) {
    let mut poller =
        Poller { mirrors: Arc::clone(&mirrors), poll_permits, maintenance, organisations: HashMap::new() };
    let mut schedules: HashMap<RepositoryName, Schedule> = HashMap::new();
    let mut budget = Recurring::default();
    let mut budgeted_count = 0;
    let mut expiry = Recurring::default();
    loop {
        velo_runtime::tick(TICK).await;
        poller.follow_sources().await;
        let mut previous = std::mem::take(&mut schedules);
        let mut cached = Vec::new();
        let node = mirrors.cluster.node;
        // The first node is the same for all mirrors of a source.
        let mut is_first = HashMap::new();
        for (name, head) in mirrors.heads.all().into_iter().filter(|(name, _)| name.is_mirror()) {
            let Ok(upstream) = mirrors.sources.upstream(&name).await else { continue };
            let Some(upstream) = upstream else {
                if head.primary == node
                    && let Err(error) = mirrors.heads.remove_repository(&name).await
                {
                    tracing::warn!(repository = %name, %error, "cannot remove a mirror that is no longer followed");
                }
                continue;
            };
            let find_first = || mirrors.sources.creators(&upstream).first() == Some(&node);
            if upstream.source.is_cache() && *is_first.entry(upstream.source.salt).or_insert_with(find_first)
            {
                cached.push(name.clone());
            }
            let mut schedule = previous.remove(&name).unwrap_or_default();
            poller.schedule(&mut schedule, upstream, head);
            schedules.insert(name, schedule);
        }
        let count = cached.len();
        let access = Arc::clone(&mirrors.access);
        let interval = if count == budgeted_count { BUDGET_INTERVAL } else { Duration::ZERO };
        if count + budgeted_count > 0
            && budget.start_if_due(interval, Arc::clone(&mirrors.budget).enforce(cached))
        {
            budgeted_count = count;
        }
        expiry.start_if_due(GRANT_EXPIRY_INTERVAL, async move { access.expire().await });
    }
}
