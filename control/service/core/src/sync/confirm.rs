//! Confirms this node's view with other members before it releases content.
//!
//! A node cannot tell that it was cut off, suspended or restored from a snapshot, or that its clock is wrong. So it asks
//! *witnesses* each time: a majority of the voters, and at least one other member unless all have stopped or departed.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, timeout};
use velo_object::NodeId;
use velo_paxos::majority;
use velo_peers::membership::Tenure;
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_runtime::{boxed, now_ms};

use crate::cluster::Cluster;
use crate::names::Names;
use crate::peers::CALL_TIMEOUT;
use crate::table::AnyTable;

/// Number of other members that are asked even if there are fewer voters.
const MIN_WITNESSES: usize = 2;
/// Timeout of the exchange with one witness.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The lead over the slowest witness up to which a clock may expire records that last for days.
const MAX_LEAD_MS: u64 = 600_000;

/// Too few members have confirmed this node's view.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("too few members confirm the names, rules and time of this node: `velo peers` shows which are down")]
pub struct Unconfirmed;

/// The range of the clocks of this node and its witnesses. It contains the true time if any of them is right.
#[derive(Debug, Clone, Copy)]
pub struct ClusterTime {
    /// The slowest clock.
    pub earliest_ms: u64,
    /// The fastest clock.
    pub latest_ms: u64,
}

/// Fetches the names and the records of `tables` from the witnesses. Returns the time, unless this node has peers and
/// none of them runs. Decide what to release after this call.
///
/// # Errors
/// [`Unconfirmed`].
#[boxed]
pub async fn confirm(
    cluster: &Cluster,
    names: &Names,
    tables: &[&dyn AnyTable],
) -> Result<Option<ClusterTime>, Unconfirmed> {
    let exchanges = witnesses(cluster, names).into_iter().map(|node| exchange(names, tables, node));
    let confirmed = join_all(exchanges).await.into_iter().flatten().collect();
    read_clocks(cluster, names, confirmed).await
}

/// Like [`confirm`], but only for the time.
pub(crate) async fn confirm_time(cluster: &Cluster, names: &Names) -> Option<ClusterTime> {
    read_clocks(cluster, names, witnesses(cluster, names)).await.ok().flatten()
}

/// Returns whether the witnesses confirm that this node's clock is not far ahead, so that it may expire records.
#[boxed]
pub async fn is_clock_confirmed(cluster: &Cluster, names: &Names) -> bool {
    confirm_time(cluster, names)
        .await
        .is_some_and(|time| now_ms().saturating_sub(time.earliest_ms) <= MAX_LEAD_MS)
}

fn witnesses(cluster: &Cluster, names: &Names) -> Vec<NodeId> {
    let voters = names.voters();
    let (mut witnesses, others): (Vec<_>, Vec<_>) =
        cluster.reachable_members().into_iter().partition(|node| voters.contains(node));
    let missing = MIN_WITNESSES.saturating_sub(witnesses.len());
    witnesses.extend(others.into_iter().take(missing));
    witnesses
}

/// Returns the witness if this node has all of its records afterwards.
async fn exchange(names: &Names, tables: &[&dyn AnyTable], node: NodeId) -> Option<NodeId> {
    let exchange = async {
        // Names come first, so that no version is judged by a rule that was replaced before it was written.
        names.synchronise(node).await.ok()?;
        for table in tables {
            if !table.catch_up(node).await.ok()? {
                return None;
            }
        }
        Some(node)
    };
    timeout(EXCHANGE_TIMEOUT, exchange).await.ok()?
}

async fn read_clocks(
    cluster: &Cluster,
    names: &Names,
    witnesses: Vec<NodeId>,
) -> Result<Option<ClusterTime>, Unconfirmed> {
    let started = Instant::now();
    let read = |node| async move {
        match cluster.peers().request(node, &PeerRequest::Clock, CALL_TIMEOUT).await {
            Ok(PeerResponse::Clock(time_ms)) => Some((node, time_ms)),
            _ => None,
        }
    };
    let mut clocks = Vec::from_iter(join_all(witnesses.into_iter().map(read)).await.into_iter().flatten());
    let is_alone = clocks.is_empty();
    clocks.push((cluster.node, now_ms()));
    // The exchange may have brought newer voters.
    let voters = names.voters();
    if !voters.is_empty()
        && clocks.iter().filter(|(node, _)| voters.contains(node)).count() < majority(&voters)
    {
        return Err(Unconfirmed);
    }
    if is_alone {
        let mut has_peers = false;
        for entry in cluster.roster().iter().filter(|entry| entry.member.node() != cluster.node) {
            let record = &entry.member.record;
            if cluster.tenure(entry) != Tenure::Departed && !record.left {
                return Err(Unconfirmed);
            }
            has_peers |= !record.is_ephemeral() && !record.is_leaving();
        }
        if has_peers {
            return Ok(None);
        }
    }
    let times = || clocks.iter().map(|(_, time_ms)| *time_ms);
    Ok(Some(ClusterTime {
        earliest_ms: times().fold(u64::MAX, u64::min),
        latest_ms: times().fold(0, u64::max).saturating_add(started.elapsed().as_millis() as u64),
    }))
}
