//! Elects one builder for each missing package, with leases on top of names.
//!
//! A package's name points to its tree. During a build it holds a claim instead: a random blob id, set by
//! compare-and-set. The builder rewrites `deltas/envs/builder:CLAIM` as its heartbeat. A waiter that sees
//! no heartbeat for a while, by its own clock, claims the package itself.
//!
//! Leases only save work. If two nodes build a package, both results are valid.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use velo_object::plural::count;
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_order::Order as _;
use velo_peers::refs::ENVIRONMENTS;

use crate::cluster::{Cluster, NameState};
use crate::package::Package;
use crate::parallel;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// A name can arrive before the announcement of its tree's holder.
const ANNOUNCEMENT_DELAY: Duration = Duration::from_secs(2);

/// Builds packages, and returns the directory of each.
pub type Build<'a> = &'a dyn Fn(&[&Package]) -> Result<Vec<PathBuf>>;

/// Returns an available tree for each key. Builds those that no other node has or is building.
pub fn find_or_build(
    cluster: &dyn Cluster,
    mut missing: Vec<&Package>,
    takeover_timeout: Duration,
    build: Build<'_>,
) -> Result<HashMap<BlobId, ObjectId>> {
    // All nodes claim in the same order, so the first claim decides between them.
    missing.order_by_key(|package| &package.name);
    missing.dedup_by_key(|package| package.key);
    let mut trees = HashMap::new();
    let mut observer = Observer { cluster, takeover_timeout, last_change: HashMap::new() };
    while !missing.is_empty() {
        let states = parallel::map(&missing, |package| cluster.name(&package.name))?;
        let mut pending: Vec<_> = missing.iter().copied().zip(states).collect();
        let published = pending.iter().filter_map(|(package, state)| Some((package.key, (*state)?.id)));
        let published: Vec<_> = published.filter(|(_, id)| id.kind == ObjectKind::Tree).collect();
        let available = cluster.available(&published.iter().map(|(_, id)| *id).collect::<Vec<_>>())?;
        trees.extend(published.into_iter().zip(available).filter_map(|(tree, found)| found.then_some(tree)));
        pending.retain(|(package, _)| !trees.contains_key(&package.key));
        if !pending.is_empty() && !observer.wait_for_others(&pending)? {
            trees.extend(with_lease(cluster, |claim| claim_and_build(cluster, claim, &pending, build))?);
        }
        missing.retain(|package| !trees.contains_key(&package.key));
        cluster.check_interrupt()?;
    }
    Ok(trees)
}

/// Watches claims and trees without a holder.
struct Observer<'a> {
    cluster: &'a dyn Cluster,
    takeover_timeout: Duration,
    /// The last heartbeat of each, and the time at which it was first seen.
    last_change: HashMap<BlobId, (Option<NameState>, Instant)>,
}

impl Observer<'_> {
    /// Waits if another node may still deliver one of the packages. Returns whether it did.
    fn wait_for_others(&mut self, pending: &[(&Package, Option<NameState>)]) -> Result<bool> {
        for state in pending.iter().filter_map(|(_, state)| *state) {
            self.last_change.entry(state.id.blob).or_insert_with(|| {
                if state.id.kind == ObjectKind::Blob {
                    self.cluster.note("waiting for packages that another process is building");
                }
                (None, Instant::now())
            });
        }
        // The builder publishes the last package last.
        for (package, state) in pending.iter().rev() {
            let Some(state) = *state else { continue };
            let mut has_waited = false;
            while !self.has_expired(state.id)? {
                std::thread::sleep(POLL_INTERVAL);
                self.cluster.check_interrupt()?;
                has_waited = true;
                if self.cluster.name(&package.name)? != Some(state) {
                    break;
                }
            }
            if has_waited {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn has_expired(&mut self, id: ObjectId) -> Result<bool> {
        let (last, since) = self.last_change.entry(id.blob).or_insert((None, Instant::now()));
        if id.kind == ObjectKind::Tree {
            return Ok(since.elapsed() >= ANNOUNCEMENT_DELAY);
        }
        let heartbeat = self.cluster.name(&lease_name(id))?;
        if heartbeat.is_some() && heartbeat != *last {
            (*last, *since) = (heartbeat, Instant::now());
        }
        let has_expired = since.elapsed() >= self.takeover_timeout;
        if has_expired && heartbeat.is_some() {
            self.cluster.note("the builder has stopped responding");
            let _ = self.cluster.remove_name(&lease_name(id), None);
        }
        Ok(has_expired)
    }
}

fn lease_name(claim: ObjectId) -> String {
    format!("{ENVIRONMENTS}builder:{}", claim.blob.to_hex())
}

fn random_id() -> Result<ObjectId> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).map_err(|error| anyhow!("cannot get random bytes: {error}"))?;
    Ok(ObjectId { kind: ObjectKind::Blob, blob: BlobId::from_bytes(bytes) })
}

/// Runs `work` with a new claim, and sends heartbeats meanwhile.
fn with_lease<T>(cluster: &dyn Cluster, work: impl FnOnce(ObjectId) -> Result<T>) -> Result<T> {
    let claim = random_id()?;
    let (running, stopped) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let name = lease_name(claim);
            while stopped.recv_timeout(HEARTBEAT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let _ = random_id().and_then(|id| cluster.set_name(&name, id, None));
            }
            let _ = cluster.remove_name(&name, None);
        });
        let _running = running;
        work(claim)
    })
}

/// Builds packages, and points their names at the results.
pub fn build_and_publish(
    cluster: &dyn Cluster,
    packages: &[&Package],
    build: Build<'_>,
) -> Result<Vec<(BlobId, ObjectId)>> {
    cluster.note(&match packages {
        [package] => format!("building {}", package.label),
        _ => format!("building {}", count(packages.len() as u64, "package")),
    });
    let built: Vec<_> = packages.iter().zip(build(packages)?).collect();
    parallel::map(&built, |(package, dir)| {
        let tree = cluster.put(dir)?;
        cluster.set_name(&package.name, tree, None)?;
        Ok((package.key, tree))
    })
}

fn claim_and_build(
    cluster: &dyn Cluster,
    claim: ObjectId,
    pending: &[(&Package, Option<NameState>)],
    build: Build<'_>,
) -> Result<Vec<(BlobId, ObjectId)>> {
    let mut claimed = Vec::new();
    let mut attempt = || {
        for (package, state) in pending {
            if !cluster.set_name(&package.name, claim, Some(state.map_or(0, |state| state.version)))? {
                break;
            }
            claimed.push(*package);
        }
        if claimed.is_empty() {
            std::thread::sleep(POLL_INTERVAL);
            return Ok(Vec::new());
        }
        build_and_publish(cluster, &claimed, build)
    };
    let result = attempt();
    if result.is_err() {
        // Waiters then start at once. A claim that cannot be removed expires.
        for package in claimed {
            if let Ok(Some(state)) = cluster.name(&package.name)
                && state.id == claim
            {
                let _ = cluster.remove_name(&package.name, Some(state.version));
            }
        }
        cluster.check_interrupt()?;
    }
    result
}
