//! Anti-entropy for names with their lineages, and the search for the current voters.

use velo_object::NodeId;
use velo_peers::refs::paxos::{MAX_ITEMS, Message, Request, Response};
use velo_peers::refs::{RefName, RefState};

use crate::host::CallError;
use crate::replica::{Replica, take_batch};

/// Number of members that are queried at once.
pub(crate) const FAN_OUT: usize = 8;

fn busy() -> CallError {
    CallError::Failed("the node is busy".to_owned())
}

/// Exchanges names with a member. After success, each has all states that the other had before the call.
///
/// # Errors
/// [`CallError`].
pub async fn synchronise(replica: &Replica, node: NodeId) -> Result<(), CallError> {
    if node == replica.host.node() {
        return Ok(());
    }
    let Response::Status { digest, .. } = replica.call(node, Request::Status.into()).await?.body else {
        return Err(busy());
    };
    if digest == replica.refs.lock().state_digest(replica.host.now_ms()) {
        return Ok(());
    }
    let mut after: Option<RefName> = None;
    loop {
        let page = replica.refs.lock().state_page(after.as_ref(), MAX_ITEMS, replica.host.now_ms());
        let page_end = page.get(MAX_ITEMS - 1).map(|digest| digest.name.clone());
        let request = Request::Compare { after: after.clone(), page, last: page_end.is_none() };
        let Response::Differences { want, truncated_at } = replica.call(node, request.into()).await?.body
        else {
            return Err(busy());
        };
        let wanted: Vec<RefState> =
            want.iter().take(MAX_ITEMS).filter_map(|name| replica.state(name)).collect();
        let mut wanted = wanted.iter().peekable();
        while wanted.peek().is_some() {
            let request = Message { learned: take_batch(&mut wanted), ..Request::Learn.into() };
            if replica.call(node, request).await?.body != Response::Done {
                return Err(busy());
            }
        }
        after = truncated_at.filter(|name| Some(name) > after.as_ref()).or(page_end);
        if after.is_none() {
            return Ok(());
        }
    }
}

/// Returns the most senior active members, without those that do not respond.
pub(crate) fn senior_members(replica: &Replica) -> Vec<NodeId> {
    let active = replica.host.members().into_iter().filter(|member| member.is_active);
    active.map(|member| member.node).take(FAN_OUT).filter(|node| !replica.is_suspected(*node)).collect()
}

/// Asks other members for newer voters. If every member confirms that it knows none, the most senior
/// one becomes the first voter.
pub async fn discover_voters(replica: &Replica) {
    let seniors = senior_members(replica);
    replica.gather(&seniors, Request::Status.into(), seniors.len()).await;
    // A node that has left may be a voter, and may return.
    if replica.term().is_some() || replica.host.has_former_members() {
        return;
    }
    let members: Vec<NodeId> = replica.host.members().iter().map(|member| member.node).collect();
    if members.iter().any(|node| replica.is_suspected(*node)) {
        return;
    }
    for nodes in members.chunks(FAN_OUT) {
        let responses = replica.gather(nodes, Request::Learn.into(), nodes.len()).await;
        let confirmed = responses.iter().filter(|(_, response)| response.body == Response::Done).count();
        if confirmed < nodes.len() || replica.term().is_some() {
            return;
        }
    }
    if let Some(&founder) = members.first()
        && let Err(error) = replica.call(founder, Request::Bootstrap.into()).await
    {
        tracing::debug!(%error, "cannot appoint the first voter");
    }
}
