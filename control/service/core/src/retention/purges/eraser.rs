//! Carries out purges on this node.
//!
//! Files that other content needs are left over, and are erased when it has gone. A purge is resumed if one of its
//! roots reappears, because it may have been fetched from a member that had not erased it yet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use velo_object::{BlobId, Failure, ObjectId};
use velo_order::CollectMap as _;
use velo_pacing::Backoff;
use velo_peers::refs::{CheckedRef, ConflictStatus};
use velo_peers::retention::order::Order;
use velo_peers::retention::{Outcome, Purge};

use super::context::Context;
use super::progress::{Progress, Stage};
use super::scope::Scope;
use super::search::{self, Deltas};
use super::survey::{Survey, present};
use super::{pins, rebuild};
use crate::velod::VelodError;

/// The pauses before a purge with an obstacle is tried again.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(8));
/// Interval at which the store is searched for roots that have reappeared.
const WATCH_INTERVAL: Duration = Duration::from_secs(3);
/// Interval at which the files that stayed for other content are checked.
const RECHECK_INTERVAL: Duration = Duration::from_hours(1);
/// The pause after a pass is at least this multiple of the duration of its work on the store.
const PAUSE_FACTOR: u32 = 4;
const WORKING: &str = "it is erasing the files";

/// Returns what a purge would do.
pub(super) async fn preview(context: &Context, purge: Purge) -> Result<Outcome, Failure> {
    let order = Arc::new(Order::timed(Purge { cutoff_ms: u64::MAX, ..purge }, 0));
    let mut scope = Scope { context, number: 0, order, progress: Progress::default() };
    scope.begin().await?;
    let mut progress = scope.progress;
    Survey::take(context, &progress.roots).await?.erasable(&context.velod, &mut progress).await?;
    let users = search::users(context, &progress.roots).await?;
    let times = users.uses.iter().map(|used| used.position.epoch).chain(users.policies.values().copied());
    let pinned_ms = times
        .chain(progress.pins.into_values().flatten().map(|claim| claim.since_ms))
        .max()
        .unwrap_or_default();
    Ok(Outcome { pinned_ms, ..progress.outcome })
}

/// Returns the outcome of each purge that this node has begun.
pub(super) async fn outcomes(context: &Context, numbers: &[u64]) -> Result<Vec<Option<Outcome>>, VelodError> {
    let reappeared = reappeared(context, numbers).await?;
    let ledger = context.ledger.lock();
    let outcome = |number| {
        let mut outcome = ledger.get(number)?.outcome.clone();
        outcome.obstacle = outcome.obstacle.or(reappeared.contains(number).then(|| WORKING.to_owned()));
        Some(outcome)
    };
    Ok(numbers.iter().map(outcome).collect())
}

/// Returns the purges with a root that has come back into the store.
async fn reappeared(context: &Context, numbers: &[u64]) -> Result<BTreeSet<u64>, VelodError> {
    let mut erased = Vec::new();
    for number in numbers {
        let ledger = context.ledger.lock();
        erased.extend(
            ledger.get(number).into_iter().flat_map(Progress::erased_roots).map(|blob| (*number, blob)),
        );
    }
    let present = present(&context.velod, &Vec::from_iter(erased.iter().map(|(_, blob)| *blob))).await?;
    Ok(erased.into_iter().filter(|(_, blob)| present.contains(blob)).map(|(number, _)| number).collect())
}

/// Carries out each purge when it arrives, and until nothing of it is left. Never returns.
pub(super) async fn erase_loop(context: &Context, released: &Notify) {
    let mut backoff = RETRY;
    let mut next_pass = Instant::now();
    loop {
        let started = Instant::now();
        let mut work = Duration::ZERO;
        let result = async {
            let has_begun = begin_due(context).await?;
            work = started.elapsed();
            if has_begun || started >= next_pass {
                let scopes = clear_unfinished(context).await?;
                let cleared = Instant::now();
                erase(context, scopes, released).await?;
                work += cleared.elapsed();
                let is_blocked = context.ledger.lock().values().any(|purge| purge.outcome.obstacle.is_some());
                next_pass = Instant::now() + if is_blocked { backoff.next_delay() } else { RECHECK_INTERVAL };
            }
            Ok::<(), Failure>(())
        };
        if let Err(error) = result.await {
            tracing::debug!(%error, "cannot purge content; retrying");
            next_pass = Instant::now() + backoff.next_delay();
        }
        let delay = next_pass.saturating_duration_since(Instant::now()).min(WATCH_INTERVAL);
        tokio::select! {
            () = tokio::time::sleep(delay.max(work * PAUSE_FACTOR)) => {}
            () = context.log.changed() => backoff.reset(),
        }
    }
}

/// Begins the new purges, resumes others, and returns whether there are any. Forgets those that have ended.
async fn begin_due(context: &Context) -> Result<bool, Failure> {
    let orders = context.log.all();
    let known: BTreeMap<u64, bool> =
        context.ledger.lock().iter().map(|(number, progress)| (*number, progress.is_timed)).collect_map();
    for ended in known.keys().filter(|number| !orders.contains_key(number)) {
        context.ledger.forget(*ended).await?;
    }
    let reappeared = reappeared(context, &Vec::from_iter(known.keys().copied())).await?;
    let mut has_begun = false;
    for (number, order) in orders {
        // The copy for 0.16.0 may arrive before its order.
        let is_new = known.get(&number).is_none_or(|was_timed| *was_timed && !order.is_timed);
        if !is_new && !reappeared.contains(&number) {
            continue;
        }
        tracing::info!(number, subject = order.purge.subject, "purging content");
        let mut scope =
            Scope { context, number, order, progress: context.ledger.get(number).unwrap_or_default() };
        if is_new {
            scope.progress = Progress { files: scope.progress.files, ..Progress::default() };
            scope.progress.add_files(context.ledger.files_left_before_upgrade(number).await?);
            scope.begin().await?;
        } else {
            scope.resume().await;
        }
        scope.progress.outcome.obstacle = Some(WORKING.to_owned());
        // The list of files must outlive the tables.
        scope.save().await;
        has_begun = true;
    }
    Ok(has_begun)
}

/// Records the result of a pass.
async fn finish(mut scope: Scope<'_>, result: Result<(), Failure>) {
    scope.progress.outcome.obstacle = result.err().map(|failure| failure.to_string());
    scope.save().await;
}

/// Returns the purges with work for which this node knows all acknowledged names.
async fn clear_unfinished(context: &Context) -> Result<Vec<Scope<'_>>, Failure> {
    let mut scopes = Vec::new();
    for (number, order) in context.log.all() {
        let progress = context.ledger.lock().get(&number).filter(|progress| progress.has_work()).cloned();
        scopes.extend(progress.map(|progress| Scope { context, number, order, progress }));
    }
    if scopes.is_empty() {
        return Ok(scopes);
    }
    let voters = context.read_quorum().await;
    let deltas = Deltas::load(context).await?;
    let mut cleared = Vec::new();
    for mut scope in scopes {
        let result = match &voters {
            Some(voters) => scope.clear(voters, &deltas).await,
            None => Err(Failure::unavailable("it reaches no majority of the voters")),
        };
        if result.is_ok() {
            // Writes must see the new roots before the decision about them.
            scope.save().await;
            cleared.push(scope);
        } else {
            finish(scope, result).await;
        }
    }
    Ok(cleared)
}

fn all_roots(scopes: &[Scope<'_>]) -> BTreeSet<ObjectId> {
    scopes.iter().flat_map(|scope| &scope.progress.roots).copied().collect()
}

/// Spares later content, and returns the purges for which all of that is decided.
async fn decide<'a>(
    context: &Context,
    scopes: Vec<Scope<'a>>,
    deltas: &Deltas,
) -> Result<Vec<Scope<'a>>, Failure> {
    let pins = pins::of(&context.velod, &all_roots(&scopes)).await?;
    let users = search::users(context, &all_roots(&scopes)).await?;
    let mut decided = Vec::new();
    for mut scope in scopes {
        match scope.spare_later(&users, &pins, deltas).await {
            Ok(()) => decided.push(scope),
            failed => finish(scope, failed).await,
        }
    }
    Ok(decided)
}

/// Rebuilds the versions that depend on purged ones. Returns the failures by version.
async fn rebuild_dependents(
    context: &Context,
    purged: &BTreeSet<ObjectId>,
    deltas: &Deltas,
) -> Result<BTreeMap<BlobId, Failure>, Failure> {
    let mut failures = BTreeMap::new();
    if !deltas.touching(purged, &BTreeSet::new()).is_empty() {
        let survey = Survey::take(context, purged).await?;
        for (chain, _) in rebuild::dependents(&survey, deltas, purged) {
            if let Err(failure) = rebuild::restart_chain(context, &chain, purged).await {
                failures.insert(chain.target(), failure);
            }
        }
    }
    Ok(failures)
}

async fn erase(context: &Context, scopes: Vec<Scope<'_>>, released: &Notify) -> Result<(), Failure> {
    if scopes.is_empty() {
        return Ok(());
    }
    let deltas = Deltas::load(context).await?;
    let scopes = decide(context, scopes, &deltas).await?;
    let failures = rebuild_dependents(context, &all_roots(&scopes), &deltas).await?;
    let files = scopes.iter().flat_map(|scope| &scope.progress.files).copied().collect();
    let unpacked = rebuild::unpack(context, &files, &all_roots(&scopes)).await;

    // A rebuild can take minutes, for which writes must not wait.
    let _guard = context.erasing.lock().await;
    let deltas = Deltas::load(context).await?;
    let scopes = decide(context, scopes, &deltas).await?;
    let survey = Survey::take(context, &all_roots(&scopes)).await?;
    for mut scope in scopes {
        let is_first = scope.progress.stage < Stage::Released;
        let result = async {
            release(&mut scope).await?;
            unpacked.clone()?;
            // The survey protects the chains that were not rebuilt. Erasing the rest may make space for them.
            let erased = survey.erase(context, &mut scope.progress).await;
            let dependents = rebuild::dependents(&survey, &deltas, &scope.progress.roots);
            let Some((chain, version)) = dependents.first() else { return erased };
            Err(Failure::unavailable(match failures.get(&chain.target()) {
                Some(failure) => format!("{version} depends on it, and cannot be rebuilt: {failure}"),
                None => format!("{version} depends on it, and is not rebuilt yet"),
            }))
        };
        let result = result.await;
        finish(scope, result).await;
        if is_first {
            released.notify_one();
        }
    }
    Ok(())
}

/// Releases the transfers, pins, policies and conflicts that precede a purge.
async fn release(scope: &mut Scope<'_>) -> Result<(), Failure> {
    let Scope { context, order, progress, .. } = scope;
    // A later transfer may read content that was put again on another node.
    if progress.stage < Stage::Released {
        for job in context.velod.jobs().await? {
            if job.state.is_active() && job.roots.iter().any(|root| progress.roots.contains(root)) {
                // It may have ended meanwhile.
                let _ = context.velod.cancel(job.job).await;
            }
        }
        progress.stage = Stage::Released;
    }
    pins::release(&context.velod, &progress.pins).await?;
    progress.pins.clear();
    for (id, version) in progress.policies.iter().filter(|(id, _)| progress.roots.contains(id)) {
        search::remove_policy(context, *id, *version).await?;
    }
    for (name, mark) in order.marks.iter().filter(|(name, _)| order.overrides(name)) {
        // An open conflict keeps the uploads of its loser.
        let is_purged = |loser: &CheckedRef| {
            loser.record.epoch <= mark.epoch
                && (order.name().is_some() || loser.id().is_some_and(|id| progress.roots.contains(&id)))
        };
        let conflicts = context.names.refs().get(name).map(|state| state.conflicts()).unwrap_or_default();
        if conflicts
            .iter()
            .any(|conflict| conflict.status == ConflictStatus::Open && is_purged(&conflict.loser))
        {
            context.names.mark_conflicts(name, ConflictStatus::Dismissed, is_purged).await?;
        }
    }
    Ok(())
}
