//! Passes the mappings of a node that leaves for good to one that stays.
//!
//! The node will be revoked, and a revocation distrusts all that it has signed. So its successor signs these mappings in its
//! place. Otherwise pinned URLs would need their servers again.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use parking_lot::Mutex;
use velo_core::cluster::Cluster;
use velo_core::leaving::{Outcome, Successors};
use velo_object::{BlobId, Failure, FailureCode, NodeId};
use velo_peers::leaving::{LeavingRequest, MAX_MAPPINGS};
use velo_peers::messages::PeerRequest;
use velo_peers::signed::Signed;
use velo_runtime::boxed;

use super::mapping::{Mapped, Mapping, Mappings, needs_its_signer};
use super::witnesses::Witnesses;

const SUBJECT: &str = "the records of downloaded URLs";

/// Gives and takes mappings.
pub struct Succession {
    cluster: Arc<Cluster>,
    mappings: Arc<Mappings>,
    witnesses: Arc<Witnesses>,
    /// The hashes of the mappings that a successor has taken.
    passed: Mutex<HashSet<BlobId>>,
}

impl Succession {
    pub(super) fn new(cluster: Arc<Cluster>, mappings: Arc<Mappings>, witnesses: Arc<Witnesses>) -> Self {
        Self { cluster, mappings, witnesses, passed: Mutex::default() }
    }

    /// Passes on the mappings that this node has signed or attested.
    ///
    /// # Errors
    /// velod does not respond.
    #[boxed]
    pub async fn hand_over(&self) -> Result<Outcome, Failure> {
        let hash = |signed: &Signed| BlobId::of(&velo_peers::messages::encode(signed));
        let successors = Successors::of(&self.cluster);
        // Only its signer can renew a mapping of 0.17.0 that this node has merely cross-checked.
        let mut by_signer = BTreeMap::<Option<NodeId>, Vec<Signed>>::new();
        for signed in self.mappings.signed_by(self.cluster.node).await? {
            if !self.passed.lock().contains(&hash(&signed)) {
                let signer = Some(signed.signer)
                    .filter(|signer| *signer != self.cluster.node && needs_its_signer(&signed));
                by_signer.entry(signer).or_default().push(signed);
            }
        }
        let mut batches = Vec::new();
        for (signer, mappings) in &by_signer {
            batches.extend(mappings.chunks(MAX_MAPPINGS).map(|batch| (*signer, batch)));
        }
        let mut outcome = Outcome::default();
        let mut reasons = BTreeSet::new();
        for (signer, batch) in batches {
            let mut nodes = successors.all();
            nodes.retain(|node| signer.is_none_or(|signer| *node == signer));
            if nodes.is_empty() {
                reasons.insert(match signer.filter(|_| !successors.all().is_empty()) {
                    Some(_) => "the node that has signed their records is away, leaving or short-lived",
                    None => "no other node remains",
                });
                continue;
            }
            let ask =
                |node| successors.ask(node, PeerRequest::Leaving(LeavingRequest::Mappings(batch.to_vec())));
            let Err(failure) = Successors::first(nodes, ask).await else {
                self.passed.lock().extend(batch.iter().map(hash));
                continue;
            };
            // Release 0.17.0 refuses the request, which must not keep this node from leaving.
            if failure.code != FailureCode::Unsupported {
                outcome.record(SUBJECT, 0, Err::<(), _>(failure));
                break;
            }
            reasons.insert("other nodes need an upgrade");
        }
        let warning = |reason| format!("once this node is revoked, some URLs are downloaded again: {reason}");
        outcome.warnings.extend(reasons.into_iter().map(warning));
        Ok(outcome)
    }

    /// Signs the mappings of a leaving member in its place. The attestations of other nodes stay.
    ///
    /// # Errors
    /// The member is not leaving, or the mappings cannot be stored.
    #[boxed]
    pub async fn adopt(&self, from: NodeId, mappings: Vec<Signed>) -> Result<(), Failure> {
        if !self.cluster.roster().get(&from).is_some_and(|entry| entry.member.record.is_leaving()) {
            return Err(Failure::unavailable("it has not heard yet that this node leaves"));
        }
        let mut adopted = Vec::new();
        let mut for_attesters = BTreeMap::<NodeId, Vec<Signed>>::new();
        for signed in &mappings {
            let Some((mapping, signed)) = self.renew(signed, from).await else { continue };
            // They pass it on in turn when they leave.
            for attestation in mapping.attestations.iter().filter(|other| other.signer != self.cluster.node) {
                for_attesters.entry(attestation.signer).or_default().push(signed.clone());
            }
            adopted.push((mapping.file.key(), signed));
        }
        self.witnesses.publish(adopted).await?;
        self.witnesses.send(for_attesters.into_iter().collect());
        Ok(self.mappings.unsaved.save().await?)
    }

    /// The member may have missed an earlier renewal, so that only this node's form of the mapping is still trusted.
    async fn renew(&self, signed: &Signed, from: NodeId) -> Option<Mapped> {
        if let Some(renewed) = self.mappings.sign_instead(signed, from) {
            return Some(renewed);
        }
        let key = signed.decode_unverified::<Mapping>().ok()?.file.key();
        self.mappings.sign_instead(&self.mappings.get(&key).await?.1, from)
    }
}
