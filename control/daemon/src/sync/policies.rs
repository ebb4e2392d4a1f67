//! Compares policies with one member.

use std::ops::Range;

use velo_object::NodeId;
use velo_proto::messages::{MAX_RECORDS, PeerRequest, PeerResponse, SignedRecord};
use velo_proto::replication::PARTITIONS;

use super::{AntiEntropy, log_rejected};
use crate::now_ms;
use crate::peers::{CALL_TIMEOUT, PUSH_TIMEOUT, PeerError};

/// Maximum number of rounds for one partition.
const MAX_ROUNDS: usize = 100;

impl AntiEntropy {
    /// Exchanges policies with a member whose digest differs.
    pub(super) async fn sync_policies(&self, node: NodeId) -> Result<(), PeerError> {
        let mut theirs = Vec::new();
        if self.sync_parts(node, 0..PARTITIONS, &mut theirs).await? {
            return Ok(());
        }
        // The differences exceed one message, and a repeat would return the same ones. A single partition
        // fits.
        for part in 0..PARTITIONS {
            self.sync_parts(node, part..part + 1, &mut theirs).await?;
        }
        Ok(())
    }

    /// Exchanges the policies of some partitions. `theirs` caches the peer's hashes, and may be empty.
    /// Returns whether all differences fitted into the messages.
    async fn sync_parts(
        &self,
        node: NodeId,
        parts: Range<usize>,
        theirs: &mut Vec<[u8; 8]>,
    ) -> Result<bool, PeerError> {
        // For other partitions, echo the peer's hashes, so that it does not send them.
        let advertised = |theirs: &[[u8; 8]]| {
            let mut advertised = self.policies.table.lock().digests(now_ms());
            advertised.iter_mut().zip(theirs).enumerate().for_each(|(part, (own, theirs))| {
                if !parts.contains(&part) {
                    *own = *theirs;
                }
            });
            advertised
        };
        let mut all = true;
        for _ in 0..MAX_ROUNDS {
            let mine = advertised(theirs);
            if mine == *theirs {
                return Ok(all);
            }
            let reply = self.peers.request(node, &PeerRequest::Policies(mine), CALL_TIMEOUT).await?;
            let PeerResponse::Policies { policies, digests } = reply else {
                return Err(PeerError::Unexpected(node));
            };
            *theirs = digests;
            all = policies.len() < MAX_RECORDS;
            let results =
                self.policies.sink.merge(node, policies.into_iter().take(MAX_RECORDS).collect()).await;
            log_rejected(node, &results);
            if all || parts.len() > 1 || !results.contains(&Ok(true)) {
                break;
            }
        }
        let push = {
            let mine = advertised(theirs);
            let policies = self.policies.table.lock();
            // Use the local hash for equal or excluded partitions, so that they are not pushed.
            let theirs: Vec<[u8; 8]> = policies
                .digests(now_ms())
                .into_iter()
                .zip(theirs.iter().zip(&mine))
                .map(|(own, (theirs, advertised))| if theirs == advertised { own } else { *theirs })
                .collect();
            policies.differing(&theirs, MAX_RECORDS, now_ms())
        };
        all &= push.len() < MAX_RECORDS;
        if !push.is_empty() {
            let push = push.into_iter().map(SignedRecord::Policy).collect();
            self.peers.request(node, &PeerRequest::Push(push), PUSH_TIMEOUT).await?;
        }
        Ok(all)
    }
}
