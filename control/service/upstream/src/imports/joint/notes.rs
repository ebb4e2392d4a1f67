//! Signs the pieces that this node has downloaded, and verifies those of other nodes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use tokio::task::JoinSet;
use velo_core::drafts::{Draft, DraftError};
use velo_object::{BlobId, ChainingValue, NodeId};
use velo_peers::drafts::{MAX_NOTE_PIECES, Note, Participant, Peers, PieceRanges, PieceValues};
use velo_peers::payloads::SourceFile;
use velo_peers::signed::Signed;
use velo_runtime::task::scoped;

use super::super::ImportError;
use super::super::context::Context;
use super::super::download::Access;

type Piece = (u64, ChainingValue);

/// The statements about one draft.
pub(super) struct Notes {
    context: Arc<Context>,
    access: Access,
    key: BlobId,
    pub(super) participant: Participant,
    /// One for each node that has downloaded or checked a piece.
    attestations: BTreeMap<NodeId, Signed>,
    pub(super) peers: Peers,
    /// The pieces that are published when a second node has checked them.
    unchecked: Vec<u64>,
    checks: JoinSet<Result<(Piece, Option<Signed>), ImportError>>,
}

impl Notes {
    pub(super) fn new(context: &Arc<Context>, access: &Access, key: BlobId) -> Self {
        let (participant, attestations, unchecked, checks) = Default::default();
        Self {
            context: Arc::clone(context),
            access: access.clone(),
            key,
            participant,
            attestations,
            peers: Peers::new(context.cluster.node),
            unchecked,
            checks,
        }
    }

    pub(super) fn attestations(&self) -> Vec<Signed> {
        self.attestations.values().cloned().collect()
    }

    /// Returns the pieces that wait for their cross-check.
    pub(super) fn unchecked(&self) -> impl Iterator<Item = Range<u64>> {
        self.unchecked.iter().map(|index| *index..index + 1)
    }

    /// Publishes downloaded pieces. A sample of them is cross-checked first.
    pub(super) fn add_downloaded(&mut self, mut pieces: Vec<Piece>) {
        let is_alone = || self.context.cluster.reachable_members().is_empty();
        for piece in
            pieces.extract_if(.., |_| self.context.cross_checker.is_due(&self.access.file) && !is_alone())
        {
            let checker = Arc::clone(&self.context.cross_checker);
            let access = self.access.clone();
            self.unchecked.push(piece.0);
            self.checks.spawn(scoped(async move {
                Ok((piece, checker.request(&access.file, access.token.as_deref(), piece).await?))
            }));
        }
        self.publish(&pieces);
    }

    /// Waits until a cross-check has ended, and publishes its piece. It is safe to cancel.
    pub(super) async fn next_check(&mut self) -> Result<(), ImportError> {
        let Some(joined) = self.checks.join_next().await else { return std::future::pending().await };
        let (piece, attestation) =
            joined.map_err(|_| ImportError::Cancelled(self.access.file.url.clone()))??;
        self.unchecked.retain(|index| *index != piece.0);
        attestation.into_iter().for_each(|attestation| self.publish_attestation(attestation));
        self.publish(&[piece]);
        Ok(())
    }

    fn publish_attestation(&mut self, attestation: Signed) {
        if self.attestations.insert(attestation.signer, attestation.clone()).is_none() {
            self.participant.publish(Note::Attestation(attestation.signer, attestation));
        }
    }

    fn publish(&mut self, pieces: &[Piece]) {
        let context = Arc::clone(&self.context);
        let file = &self.access.file;
        if !pieces.is_empty() && !self.attestations.contains_key(&context.cluster.node) {
            // The id is unknown, so the attestation is that of a part.
            let part = SourceFile { part: Some((0, file.size_bytes.unwrap_or(0))), ..file.clone() };
            self.publish_attestation(context.mappings.attest(&part, self.key, pieces.len() as u64));
        }
        for values in pieces.chunks(MAX_NOTE_PIECES) {
            let ranges: PieceRanges = values.iter().map(|(index, _)| *index..index + 1).collect();
            let statement = PieceValues {
                cluster: context.cluster.id,
                key: *self.key.as_bytes(),
                values: values.to_vec(),
            };
            let signed = context.cluster.identity.load().signer.sign(&statement);
            self.participant.publish(Note::Values(ranges.into_iter().collect(), signed));
        }
    }

    /// Applies the notes of the board. Values without a trusted signature are ignored, so that their pieces count as
    /// lost, and are downloaded again.
    pub(super) fn receive(&mut self, notes: Vec<Note>, draft: &Draft) -> Result<(), DraftError> {
        let cluster = &self.context.cluster;
        let mappings = &self.context.mappings;
        for note in notes {
            match note {
                Note::Joined(node) => self.peers.add(node),
                Note::Attestation(_, signed) => {
                    if mappings.verify_attestation(&signed, &self.access.file, self.key).is_ok() {
                        self.attestations.entry(signed.signer).or_insert(signed);
                    }
                }
                // This node's own notes come back too.
                Note::Values(ranges, signed)
                    if signed.signer == cluster.node
                        && ranges.iter().cloned().flatten().all(|index| draft.has(index)) => {}
                Note::Values(_, signed) => {
                    let is_trusted = self.attestations.contains_key(&signed.signer)
                        && mappings.check_signer(&signed.signer).is_ok();
                    if let Ok(statement) = signed.open::<PieceValues>()
                        && is_trusted
                        && (statement.cluster, &statement.key) == (cluster.id, self.key.as_bytes())
                    {
                        draft.expect(&statement.values)?;
                    }
                }
            }
        }
        Ok(())
    }
}
