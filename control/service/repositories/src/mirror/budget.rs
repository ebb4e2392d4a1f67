//! On-demand mirrors are cache. The first node of a source keeps its mirrors within a budget, and the other nodes tell
//! it which ones clients read.
//!
//! A mirror in use is never removed, because its next client would make the forge send it again. While such mirrors
//! fill the budget, no new one is made.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_core::cluster::Cluster;
use velo_core::peers::CALL_TIMEOUT;
use velo_core::velod::store_free_bytes;
use velo_git::RepositoryName;
use velo_object::{Failure, FailureCode, NodeId};
use velo_order::Order as _;
use velo_peers::payloads::RepositoryRequest;
use velo_runtime::bounded::BoundedCache;

use super::sources::Upstream;
use crate::client::Client;
use crate::primary::Primary;

/// Time without a client after which a mirror may be removed.
const MIN_IDLE: Duration = Duration::from_hours(1);
/// Minimum interval between two reports of a node about one mirror.
const REPORT_INTERVAL: Duration = Duration::from_mins(10);
/// The file in a mirror whose time is that of the last report.
const USED_FILE: &str = "velo-used";
/// The default budget is the size of the store divided by this.
const STORE_DIVISOR: u64 = 4;

/// The disk use of one mirror.
struct Usage {
    name: RepositoryName,
    size_bytes: u64,
    idle: Duration,
    /// Whether the forge no longer has the repository.
    is_deleted: bool,
}

fn size_bytes(dir: &Path) -> u64 {
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => size_bytes(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.len()),
    };
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(size).sum()
}

fn idle_time(dir: &Path) -> Duration {
    // Git writes its configuration when it creates a repository.
    let age = |name| std::fs::metadata(dir.join(name)).ok()?.modified().ok()?.elapsed().ok();
    [USED_FILE, "config"].into_iter().filter_map(age).min().unwrap_or_default()
}

/// Returns the mirrors to remove, and the bytes of the others.
fn select(mut mirrors: Vec<Usage>, budget_bytes: u64) -> (Vec<RepositoryName>, u64) {
    let mut used_bytes: u64 = mirrors.iter().map(|mirror| mirror.size_bytes).sum();
    mirrors.order_by_key(|mirror| std::cmp::Reverse((mirror.is_deleted, mirror.idle)));
    let mut removed = Vec::new();
    for mirror in mirrors {
        if mirror.idle >= MIN_IDLE && (mirror.is_deleted || used_bytes >= budget_bytes) {
            used_bytes -= mirror.size_bytes;
            removed.push(mirror.name);
        }
    }
    (removed, used_bytes)
}

/// The budget of this node.
pub(super) struct Budget {
    /// `repositories.on_demand_cache`.
    configured_bytes: u64,
    cluster: Arc<Cluster>,
    client: Arc<Client>,
    primary: Arc<Primary>,
    /// The node has missed the reports before this time.
    started: Instant,
    is_exhausted: AtomicBool,
    reported: Mutex<BoundedCache<RepositoryName, Instant, 10_000>>,
}

impl Budget {
    pub(super) fn new(
        configured_bytes: u64,
        cluster: Arc<Cluster>,
        client: Arc<Client>,
        primary: Arc<Primary>,
    ) -> Self {
        let (is_exhausted, reported) = Default::default();
        Self { configured_bytes, cluster, client, primary, started: Instant::now(), is_exhausted, reported }
    }

    /// Returns the problem while no mirror may be added.
    pub(super) fn problem(&self) -> Option<&'static str> {
        self.is_exhausted.load(Relaxed).then_some(
            "on-demand mirrors that are in use fill their budget, so other repositories pass through to their forge: raise `repositories.on_demand_cache`",
        )
    }

    pub(super) fn check_room(&self, upstream: &Upstream) -> Result<(), Failure> {
        let problem = self.problem().filter(|_| upstream.source.is_cache());
        problem.map_or(Ok(()), |problem| Err(Failure::new(FailureCode::Full, problem)))
    }

    /// Tells the first node of a mirror's source that a client has read it.
    pub(super) fn report_use(&self, name: &RepositoryName, first_node: impl FnOnce() -> Option<NodeId>) {
        {
            let mut reported = self.reported.lock();
            if reported.get(name).is_some_and(|at| at.elapsed() < REPORT_INTERVAL) {
                return;
            }
            reported.insert(name.clone(), Instant::now());
        }
        self.record_use(name);
        if let Some(node) = first_node().filter(|node| *node != self.cluster.node) {
            let client = Arc::clone(&self.client);
            let request = RepositoryRequest::Used(name.clone());
            velo_runtime::spawn(async move { client.request(node, request, CALL_TIMEOUT).await });
        }
    }

    pub(super) fn record_use(&self, name: &RepositoryName) {
        if name.is_mirror() {
            // A mirror that does not exist yet counts as used when it is made.
            let _ = std::fs::write(self.primary.registry.repository_path(name).join(USED_FILE), b"\n");
        }
    }

    async fn budget_bytes(&self) -> Option<u64> {
        if self.configured_bytes > 0 {
            return Some(self.configured_bytes);
        }
        let status = self.cluster.peers().velod.status().await.ok()?;
        Some((status.gauge("store_used_bytes") + store_free_bytes(&status)) / STORE_DIVISOR)
    }

    /// Removes the unused ones of these mirrors until the others fit.
    pub(super) async fn enforce(self: Arc<Self>, names: Vec<RepositoryName>) {
        let registry = Arc::clone(&self.primary.registry);
        let uptime = self.started.elapsed();
        let measure = move |name: RepositoryName| {
            let repository = registry.get_or_insert(&name);
            let is_deleted = repository
                .state
                .lock()
                .forge_problem
                .as_ref()
                .is_some_and(|failure| failure.code == FailureCode::NotFound);
            let dir = repository.git.dir();
            Usage { name, size_bytes: size_bytes(dir), idle: idle_time(dir).min(uptime), is_deleted }
        };
        let mirrors = velo_runtime::spawn_blocking(move || names.into_iter().map(measure).collect()).await;
        let (Ok(mirrors), Some(budget_bytes)) = (mirrors, self.budget_bytes().await) else { return };
        let (removed, used_bytes) = select(mirrors, budget_bytes);
        self.is_exhausted.store(used_bytes >= budget_bytes.max(1), Relaxed);
        for name in removed {
            match self.primary.heads.remove_repository(&name).await {
                Ok(()) => tracing::info!(repository = name.base(), "removed an unused on-demand mirror"),
                Err(error) => {
                    tracing::warn!(repository = name.base(), %error, "cannot remove an unused mirror")
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_unused_mirrors_go_until_the_others_fit() {
        let removed = |budget_bytes| {
            let mirrors = [("busy", 0, false), ("idle", 2, false), ("old", 9, false), ("gone", 1, true)];
            let usage = |(name, hours, is_deleted): (&str, u32, bool)| Usage {
                name: name.parse().expect("a name"),
                size_bytes: 10,
                idle: MIN_IDLE * hours,
                is_deleted,
            };
            let (names, used_bytes) = select(mirrors.map(usage).into(), budget_bytes);
            (names.iter().map(RepositoryName::as_str).collect::<Vec<_>>().join(" "), used_bytes)
        };
        assert_eq!(removed(100), ("gone".to_owned(), 30));
        assert_eq!(removed(25), ("gone old".to_owned(), 20));
        assert_eq!(removed(5), ("gone old idle".to_owned(), 10));
    }
}
