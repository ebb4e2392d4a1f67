//! Compares policies with one member.

use std::ops::Range;

use velo_object::NodeId;
use velo_proto::messages::{MAX_RECORDS, PeerRequest, PeerResponse, SignedRecord};
use velo_proto::replication::PARTITIONS;

use super::{AntiEntropy, log_rejected};
use crate::peers::{CALL_TIMEOUT, PUSH_TIMEOUT, PeerError};
use velo_runtime::now_ms;

/// Maximum number of rounds for one partition.
const MAX_ROUNDS: usize = 100;

impl AntiEntropy {
    /// Exchanges policies with a member whose digest differs.
    pub(super) async fn sync_policies(&self, node: NodeId) -> Result<(), PeerError> {
        let mut peer_digests = Vec::new();
        if self.sync_partitions(node, 0..PARTITIONS, &mut peer_digests).await? {
            return Ok(());
        }
        // The differences exceed one message, and repeating the request would return the same policies. So
        // synchronise one partition at a time: each fits into a message.
        for partition in 0..PARTITIONS {
            self.sync_partitions(node, partition..partition + 1, &mut peer_digests).await?;
        }
        Ok(())
    }

    /// Exchanges the policies of some partitions. `peer_digests` caches the peer's hashes, and may be empty.
    /// Returns whether all differences fitted into the messages.
    async fn sync_partitions(
        &self,
        node: NodeId,
        partitions: Range<usize>,
        peer_digests: &mut Vec<[u8; 8]>,
    ) -> Result<bool, PeerError> {
        // For other partitions, echo the peer's hashes, so that it does not send them.
        let advertised = |peer_digests: &[[u8; 8]]| {
            let mut advertised = self.policies.table.lock().digests(now_ms());
            advertised.iter_mut().zip(peer_digests).enumerate().for_each(|(partition, (local, remote))| {
                if !partitions.contains(&partition) {
                    *local = *remote;
                }
            });
            advertised
        };
        let mut is_complete = true;
        for _ in 0..MAX_ROUNDS {
            let local_digests = advertised(peer_digests);
            if local_digests == *peer_digests {
                return Ok(is_complete);
            }
            let reply = self.peers.request(node, &PeerRequest::Policies(local_digests), CALL_TIMEOUT).await?;
            let PeerResponse::Policies { policies, digests } = reply else {
                return Err(self.peers.unexpected(node));
            };
            *peer_digests = digests;
            is_complete = policies.len() < MAX_RECORDS;
            let results =
                self.policies.sink.merge(node, policies.into_iter().take(MAX_RECORDS).collect()).await;
            log_rejected(node, &results);
            if is_complete || partitions.len() > 1 || !results.contains(&Ok(true)) {
                break;
            }
        }
        let outgoing = {
            let local_digests = advertised(peer_digests);
            let policies = self.policies.table.lock();
            // Use the local hash for equal or excluded partitions, so that they are not pushed.
            let peer_digests: Vec<[u8; 8]> = policies
                .digests(now_ms())
                .into_iter()
                .zip(peer_digests.iter().zip(&local_digests))
                .map(|(local, (remote, advertised))| if remote == advertised { local } else { *remote })
                .collect();
            policies.differing(&peer_digests, MAX_RECORDS, now_ms())
        };
        is_complete &= outgoing.len() < MAX_RECORDS;
        if !outgoing.is_empty() {
            let outgoing = outgoing.into_iter().map(SignedRecord::Policy).collect();
            self.peers.request(node, &PeerRequest::Push(outgoing), PUSH_TIMEOUT).await?;
        }
        Ok(is_complete)
    }
}
