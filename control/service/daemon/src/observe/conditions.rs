//! Three problems that no service of the node meets in its own work: declared content that has failed, a wrong clock, and
//! a member that has stopped.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;
use velo_api::{FAILED_CONTENT_DIR, Severity};
use velo_core::cluster::Cluster;
use velo_core::peers::QUERY_TIMEOUT;
use velo_object::NodeId;
use velo_peers::membership::rank_for;
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_runtime::now_ms;

use super::reports::ReportProblems;

const INTERVAL: Duration = Duration::from_secs(60);
/// The time for which a report of failed content counts.
const REPORT_LIFETIME: Duration = Duration::from_secs(60);
/// The difference of clocks that certificates and leases tolerate, and the number of members that are compared.
const MAX_OFFSET_S: u64 = 5;
const COMPARED_CLOCKS: usize = 3;
/// The time after which a member that has stopped is not just restarting.
const RESTART_TIME: Duration = Duration::from_secs(120);

pub(crate) struct Conditions {
    cluster: Arc<Cluster>,
    stopped_since: Mutex<HashMap<NodeId, Instant>>,
}

impl Conditions {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        Self { cluster, stopped_since: Mutex::default() }
    }

    /// Compares the clock with those of a few members. Never returns.
    pub(crate) async fn watch_loop(self: Arc<Self>) {
        let peers = &self.cluster.peers();
        let offset_s = |node| async move {
            let Ok(PeerResponse::Clock(peer_ms)) =
                peers.request(node, &PeerRequest::Clock, QUERY_TIMEOUT).await
            else {
                return None;
            };
            Some(now_ms().cast_signed().saturating_sub(peer_ms.cast_signed()) / 1000)
        };
        loop {
            tokio::time::sleep(INTERVAL).await;
            let mut members = self.cluster.reachable_members();
            rank_for(self.cluster.node, &mut members);
            members.truncate(COMPARED_CLOCKS);
            // A clock that agrees with any other is not the wrong one.
            let least = join_all(members.into_iter().map(offset_s))
                .await
                .into_iter()
                .flatten()
                .min_by_key(|offset| offset.unsigned_abs());
            peers.metrics.diagnosis.clock_offset_seconds.set(least.unwrap_or(0));
        }
    }

    fn failed_content(&self) -> Vec<String> {
        let files =
            self.cluster.paths.run_dir().join(FAILED_CONTENT_DIR).read_dir().into_iter().flatten().flatten();
        let read = |file: std::fs::DirEntry| {
            file.metadata().ok()?.modified().ok()?.elapsed().ok().filter(|age| *age < REPORT_LIFETIME)?;
            std::fs::read_to_string(file.path()).ok().filter(|text| !text.is_empty())
        };
        files.filter_map(read).collect()
    }

    fn stopped_members(&self) -> Vec<String> {
        let roster = self.cluster.roster();
        let mut since = self.stopped_since.lock();
        let earlier = std::mem::take(&mut *since);
        let mut names = Vec::new();
        for entry in roster.iter().filter(|entry| entry.has_left()) {
            let record = &entry.member.record;
            let node = entry.member.node();
            let at = since.entry(node).or_insert(earlier.get(&node).copied().unwrap_or_else(Instant::now));
            if at.elapsed() >= RESTART_TIME && !record.is_ephemeral() && !record.is_leaving() {
                names.push(record.name.clone());
            }
        }
        names
    }
}

impl ReportProblems for Conditions {
    /// It also sets their metrics.
    fn problems(&self) -> Vec<(Severity, String)> {
        let metrics = &self.cluster.peers().metrics.diagnosis;
        let mut texts = self.failed_content();
        metrics.content_failed.set(texts.len() as i64);
        let offset_s = metrics.clock_offset_seconds.get();
        if offset_s.unsigned_abs() > MAX_OFFSET_S {
            let direction = if offset_s > 0 { "ahead of" } else { "behind" };
            texts.push(format!("the clock of this node is {} s {direction} those of other members: synchronise the hosts with NTP", offset_s.unsigned_abs()));
        }
        let stopped = self.stopped_members();
        metrics.members_stopped.set(stopped.len() as i64);
        if let Some((first, others)) = stopped.split_first() {
            let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
            texts.push(format!("Velo has stopped on {first}{more}, whose workloads get no content: start it, or run `velo cluster revoke` if the host is gone"));
        }
        texts.into_iter().map(|text| (Severity::Warning, text)).collect()
    }
}
