//! Sends the versions that have left the records of their names to the members that have their content.

use std::collections::{BTreeMap, BTreeSet};

use velo_api::Remainder;
use velo_object::{NodeId, ObjectId, ObjectKind};
use velo_peers::leaving::{LeavingRequest, MAX_VERSIONS};
use velo_peers::messages::PeerRequest;
use velo_runtime::boxed;

use super::outcome::Outcome;
use super::roots::RootHandover;
use super::successors::Successors;
use crate::services::Core;

/// Number of pinned copies after which the search for the holders of a version ends.
const ENOUGH_HOLDERS: usize = 3;
const SUBJECT: &str = "the history of names";

/// Returns the file, or the table of a tree. The holder of a published upload may have no more than that.
fn root_blob(id: ObjectId) -> ObjectId {
    ObjectId { kind: ObjectKind::Blob, ..id }
}

/// Hands the archive over. The content must have moved before.
#[boxed]
pub async fn hand_over_archive(core: &Core, roots: &RootHandover) -> Outcome {
    let archived = core.retention.history.archived().await;
    let ids = BTreeSet::from_iter(archived.iter().filter_map(|(_, value)| value.id.map(root_blob)));
    let counts = core.copies.count(&Vec::from_iter(ids), ENOUGH_HOLDERS).await;
    let successors = Successors::of(&core.cluster);
    let mut batches = BTreeMap::<NodeId, Vec<_>>::new();
    let mut outcome = Outcome::default();
    for (name, value) in archived {
        let Some(id) = value.id else { continue };
        let count = &counts[&root_blob(id)];
        let mut holders = BTreeSet::from_iter(count.complete().chain(roots.successor_of(id)));
        if holders.is_empty() && !count.unanswered.is_empty() && outcome.remaining.is_empty() {
            outcome
                .remaining
                .push(Remainder::blocked(SUBJECT, "a member does not respond: see `velo peers`"));
        }
        holders.retain(|node| successors.contains(node));
        for node in holders {
            batches.entry(node).or_default().push((name.clone(), value.clone()));
        }
    }
    for (node, versions) in batches {
        for batch in versions.chunks(MAX_VERSIONS) {
            let request = PeerRequest::Leaving(LeavingRequest::Versions(batch.to_vec()));
            outcome.record(SUBJECT, 0, successors.ask(node, request).await);
        }
    }
    outcome
}
