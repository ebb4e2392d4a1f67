//! Replaces the voters, as in Stoppable Paxos. The outgoing voters choose their successors in one Paxos
//! instance, whose first phase also stops all voting on names.
//!
//! **Invariant:** successors are proposed only after each of them has stored all learned states and undecided
//! proposals of a stopped majority. So any node can complete an interrupted handover.

use futures_util::future::join_all;
use velo_object::NodeId;
use velo_peers::refs::paxos::{Message, Request, Response, Term, Voters};

use crate::exchange::{senior_members, synchronise};
use crate::host::StorageError;
use crate::replica::{Replica, Responses, is_granted, majority};

/// Tries once to replace the voters `old` by `wanted`. It may elect others instead, or nobody.
pub(crate) async fn hand_over(
    replica: &Replica,
    old: &Voters,
    wanted: &[NodeId],
) -> Result<(), StorageError> {
    // Writes wait while the voters are stopped. So check first that the handover can succeed, and copy most
    // of the names.
    let quorum = majority(&old.nodes);
    if replica.gather(&old.nodes, Request::Status.into(), quorum).await.len() < quorum {
        return Ok(());
    }
    let newcomers: Vec<NodeId> = wanted.iter().copied().filter(|node| !old.nodes.contains(node)).collect();
    let are_ready = synchronise_all(replica, &newcomers).await;
    if !are_ready && replica.acceptor.lock().await.stopped_for().is_none() {
        return Ok(());
    }

    let ballot = replica.acceptor.lock().await.issue(Some(old.term), 0).await?;
    let Some(stopped) = vote(replica, old, Request::Stop(ballot)).await? else { return Ok(()) };
    let elected = stopped
        .iter()
        .filter_map(|(_, response)| match &response.body {
            Response::Stopped(elected) => elected.clone(),
            _ => None,
        })
        .max();
    let nodes = match elected {
        Some((_, nodes)) => nodes,
        None if are_ready && wanted != old.nodes && transfer(replica, old.term, &stopped, wanted).await => {
            wanted.to_vec()
        }
        // The same voters need no transfer, so this always ends the stop.
        None => old.nodes.clone(),
    };
    if vote(replica, old, Request::Elect(ballot, nodes.clone())).await?.is_none() {
        return Ok(());
    }

    tracing::info!(voters = ?nodes.iter().map(NodeId::short).collect::<Vec<_>>(), "elected the voters for names");
    let outgoing = old.nodes.iter().filter(|node| !nodes.contains(node) && replica.host.is_active(**node));
    let recipients: Vec<NodeId> = nodes.iter().chain(outgoing).copied().collect();
    replica.adopt(Voters { term: Term { number: old.term.number + 1, ..old.term }, nodes }).await?;
    replica.gather(&recipients, Request::Learn.into(), recipients.len()).await;
    Ok(())
}

/// Returns the responses of a majority that has granted the request.
async fn vote(
    replica: &Replica,
    voters: &Voters,
    request: Request,
) -> Result<Option<Responses>, StorageError> {
    let quorum = majority(&voters.nodes);
    let mut responses = replica.gather(&voters.nodes, request.into(), quorum).await;
    for (_, response) in &responses {
        if let Response::Rejected(round) = response.body {
            replica.acceptor.lock().await.observe_round(round).await?;
        }
    }
    responses.retain(|(_, response)| is_granted(response));
    Ok((responses.len() >= quorum).then_some(responses))
}

async fn synchronise_all(replica: &Replica, nodes: &[NodeId]) -> bool {
    join_all(nodes.iter().map(|node| synchronise(replica, *node))).await.iter().all(Result::is_ok)
}

/// Copies the state of the stopped voters to their successors. Returns whether all have stored it.
async fn transfer(replica: &Replica, term: Term, stopped: &Responses, successors: &[NodeId]) -> bool {
    let sources: Vec<NodeId> = stopped.iter().map(|(node, _)| *node).collect();
    if !synchronise_all(replica, &sources).await || !synchronise_all(replica, successors).await {
        return false;
    }
    for (_, response) in stopped {
        let request = Message { proposals: response.proposals.clone(), ..Request::Transfer(term).into() };
        let responses = replica.gather(successors, request, successors.len()).await;
        if responses.iter().filter(|(_, response)| is_granted(response)).count() < successors.len() {
            return false;
        }
    }
    true
}

/// Makes this node the only voter, without the consent of the present ones. If these still run elsewhere,
/// both sides have a quorum until they meet. Returns false, and does nothing, if a majority responds.
///
/// # Errors
/// Storage has failed.
pub async fn reset_voters(replica: &Replica) -> Result<bool, StorageError> {
    let seniors = senior_members(replica);
    synchronise_all(replica, &seniors).await;
    let old = replica.voters();
    if let Some(Voters { nodes, .. }) = &old
        && replica.gather(nodes, Request::Status.into(), majority(nodes)).await.len() >= majority(nodes)
    {
        return Ok(false);
    }
    replica.start_era(old.map(|voters| voters.term)).await?;
    replica.gather(&seniors, Request::Learn.into(), seniors.len()).await;
    Ok(true)
}
