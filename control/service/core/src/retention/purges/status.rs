//! Collects what the members have done about purges, or would do.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use velo_api::{PurgeNode, PurgeState, PurgeView};
use velo_object::NodeId;
use velo_order::Order as _;
use velo_peers::retention::order::Order;
use velo_peers::retention::{Outcome, RetentionRequest, RetentionResponse};

use super::context::{CONCURRENT_QUERIES, Context, SEARCH_TIMEOUT};
use super::eraser;
use super::progress::CONFIRMATIONS;
use crate::peers::CALL_TIMEOUT;

const MAX_LISTED_PURGES: usize = 20;

/// The state and the outcome of each member that has responded.
type Reports = HashMap<NodeId, (PurgeState, Outcome)>;

/// Asks all members what a purge would do.
pub(super) async fn preview(context: &Context, order: &Order) -> PurgeView {
    let own = eraser::preview(context, order.purge.clone()).await.ok();
    let outcomes =
        query(context, RetentionRequest::Preview(order.purge.clone()), SEARCH_TIMEOUT, vec![own]).await;
    let planned = |(node, mut outcomes): (_, Vec<_>)| Some((node, (PurgeState::Planned, outcomes.pop()??)));
    view(context, None, order, outcomes.into_iter().filter_map(planned).collect())
}

/// Implements [`super::Purges::status`].
pub(super) async fn collect(
    context: &Context,
    is_selected: &(dyn Fn(u64, &str) -> bool + Sync),
) -> Vec<PurgeView> {
    let selected = context
        .log
        .all()
        .into_iter()
        .rev()
        .filter(|(number, order)| is_selected(*number, &order.purge.subject));
    let orders = Vec::from_iter(selected.take(MAX_LISTED_PURGES));
    let numbers = Vec::from_iter(orders.iter().map(|(number, _)| *number));
    let own = eraser::outcomes(context, &numbers).await.unwrap_or_default();
    let outcomes = query(context, RetentionRequest::Outcomes(numbers), CALL_TIMEOUT, own).await;
    let mut views = Vec::new();
    for (index, (number, order)) in orders.iter().enumerate() {
        let report = |(node, outcomes): (&NodeId, &Vec<Option<Outcome>>)| {
            let outcome = outcomes.get(index).cloned().flatten();
            let has_finished = outcome.as_ref().is_some_and(|outcome| outcome.obstacle.is_none());
            let state = if has_finished { PurgeState::Erased } else { PurgeState::Pending };
            (*node, (state, outcome.unwrap_or_default()))
        };
        let mut reports = outcomes.iter().map(report).collect();
        add_confirmations(context, *number, &mut reports).await;
        views.push(view(context, Some(*number), order, reports));
    }
    views
}

/// Returns the outcomes of the members that respond.
async fn query(
    context: &Context,
    request: RetentionRequest,
    timeout: Duration,
    own: Vec<Option<Outcome>>,
) -> HashMap<NodeId, Vec<Option<Outcome>>> {
    let request = &request;
    let query = |node| async move {
        match context.request(node, request.clone(), timeout).await? {
            RetentionResponse::Outcomes(outcomes) => Some((node, outcomes)),
            _ => None,
        }
    };
    let replies =
        stream::iter(context.cluster.reachable_members()).map(query).buffer_unordered(CONCURRENT_QUERIES);
    replies.collect::<Vec<_>>().await.into_iter().flatten().chain([(context.cluster.node, own)]).collect()
}

/// Adds the absent members whose last response to this node was a confirmation, and stores the new ones.
async fn add_confirmations(context: &Context, number: u64, reports: &mut Reports) {
    let key = number.to_be_bytes();
    let stored = context.velod.metadata_get(CONFIRMATIONS, &key).await.unwrap_or_default();
    let known: BTreeSet<NodeId> =
        stored.and_then(|bytes| postcard::from_bytes(&bytes).ok()).unwrap_or_default();
    for node in &known {
        reports.entry(*node).or_insert((PurgeState::Erased, Outcome::default()));
    }
    let erased = reports.iter().filter(|(_, (state, _))| *state == PurgeState::Erased);
    let confirmed: BTreeSet<NodeId> = erased.map(|(node, _)| *node).collect();
    if confirmed != known {
        // After a failure, a member is only listed as unconfirmed while it is away.
        let _ = context.velod.metadata_put(CONFIRMATIONS, &key, postcard::to_vec(&confirmed).ok()).await;
    }
}

fn view(context: &Context, number: Option<u64>, order: &Order, mut reports: Reports) -> PurgeView {
    let roster = context.cluster.roster();
    let members =
        roster.iter().filter(|entry| context.cluster.is_active(entry) || !entry.member.record.is_ephemeral());
    let nodes = members.map(|entry| {
        let record = &entry.member.record;
        let silent = if record.is_outdated() { PurgeState::Unsupported } else { PurgeState::Unreachable };
        let (state, outcome) = reports.remove(&entry.member.node()).unwrap_or((silent, Outcome::default()));
        let Outcome { bytes, obstacle, kept_files, kept_for, user_files, .. } = outcome;
        let node = entry.member.node().to_hex();
        PurgeNode {
            node,
            name: record.name.clone(),
            state,
            obstacle,
            bytes,
            kept_files,
            kept_for,
            user_files,
        }
    });
    let mut nodes: Vec<PurgeNode> = nodes.collect();
    nodes.order_by(|a, b| (&a.name, &a.node).cmp(&(&b.name, &b.node)));
    PurgeView {
        number,
        what: order.purge.subject.clone(),
        started_ms: number.and(Some(order.started_ms)),
        restricted: false,
        nodes,
    }
}
