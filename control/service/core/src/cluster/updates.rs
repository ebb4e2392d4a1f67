//! Applies records, revocations and keys that other members send. Records that arrive together are verified
//! and stored together.

use std::time::Instant;

use velo_authority::MergeOutcome;
use velo_object::NodeId;
use velo_peers::membership::{CheckedMember, Keyring};
use velo_peers::signed::Signed;
use velo_runtime::{boxed, now_ms};

use crate::cluster::Cluster;
use crate::cluster::service::{GOSSIP_KEY, RevocationGuard};
use crate::metadata::{CLUSTER, MEMBERS};

/// Maximum number of members that are evicted at once.
const MAX_EVICTIONS: usize = 500;

impl Cluster {
    /// Verifies and merges member records. Returns whether each was new.
    #[boxed]
    pub async fn apply_members(&self, signed: Vec<Signed>) -> Vec<Result<bool, String>> {
        let mut results = Vec::with_capacity(signed.len());
        let mut new_members = Vec::new();
        for signed in signed {
            results.push(match CheckedMember::check(signed, &self.id) {
                Ok(member) => {
                    let is_new = self.merge_member(&member).await;
                    new_members.extend(is_new.then_some(member));
                    Ok(is_new)
                }
                Err(error) => Err(error),
            });
        }
        self.store_members(&new_members).await;
        results
    }

    pub(crate) async fn apply_member(&self, member: &CheckedMember) -> bool {
        let is_new = self.merge_member(member).await;
        if is_new {
            self.store_members(std::slice::from_ref(member)).await;
        }
        is_new
    }

    async fn merge_member(&self, member: &CheckedMember) -> bool {
        if self.is_revoked(&member.node()) {
            return false;
        }
        if member.node() == self.node {
            return self.correct_own_record(member).await;
        }
        if !self.roster().has_capacity_for(&member.node()) {
            if member.has_expired(now_ms()) {
                return false;
            }
            self.evict_members().await;
        }
        self.roster().merge(member)
    }

    /// Publishes a higher version if a peer has a newer or conflicting record of this node.
    async fn correct_own_record(&self, member: &CheckedMember) -> bool {
        let is_outdated = self.local_member.lock().as_ref().is_some_and(|local_member| {
            local_member.record.version < member.record.version
                || local_member.record.version == member.record.version
                    && local_member.record != member.record
        });
        if is_outdated {
            if member.record.started_ms != self.started_ms {
                self.duplicates.note_foreign_record(&member.record);
            }
            self.roster().merge(member);
            self.publish_own_record(false, true).await;
        }
        is_outdated
    }

    /// Stores new records of other members.
    async fn store_members(&self, members: &[CheckedMember]) {
        let others: Vec<&CheckedMember> =
            members.iter().filter(|member| member.node() != self.node).collect();
        if others.is_empty() {
            return;
        }
        if let Some(gossip) = self.gossip.get() {
            gossip.mark_verified(others.iter().map(|member| member.node()).collect());
        }
        let entry = |member: &&CheckedMember| {
            let value = self.mac_key.append(MEMBERS, postcard::to_vec(&member.signed).unwrap_or_default());
            (member.node().as_bytes().to_vec(), Some(value))
        };
        let entries = others.iter().map(entry).collect();
        // A failure is harmless: stored records only seed the next start.
        for stored in self.velod.metadata_put_all(MEMBERS, entries).await {
            if let Err(error) = stored {
                tracing::debug!(%error, "cannot save a member's record");
            }
        }
        self.members_changed.notify_one();
    }

    /// Evicts inactive members that are short-lived or have expired certificates from a full roster. Signers of
    /// stored records stay, because new nodes accept only signatures of known members.
    async fn evict_members(&self) {
        let mut expired = self.roster().evictable(now_ms(), |entry| self.is_active(entry));
        if expired.is_empty() {
            return;
        }
        let signers = self.signers();
        expired.retain(|node| !signers.contains(node));
        expired.truncate(MAX_EVICTIONS);
        for node in &expired {
            self.roster().remove(node);
        }
        tracing::info!(members = expired.len(), "evicted inactive members from the full roster");
        self.erase_members(expired).await;
    }

    /// Removes long absent members.
    #[boxed]
    pub async fn expire_absent_members(&self) {
        let signers = self.signers();
        let expired = self.roster().expire_absent(now_ms(), |entry| self.is_active(entry), &signers);
        if !expired.is_empty() {
            tracing::info!(members = expired.len(), "removed members that have been absent for months");
            self.erase_members(expired).await;
        }
    }

    /// Removes the short-lived members that have gone. Call it every few seconds.
    #[boxed]
    pub async fn expire_ephemeral_members(&self, now: Instant) {
        if !self.roster().has_departures() {
            return;
        }
        let signers = self.signers();
        let expired = self.roster().expire_ephemeral(now, &signers);
        if !expired.is_empty() {
            tracing::info!(members = expired.len(), "removed short-lived members that have gone");
            self.erase_members(expired).await;
        }
    }

    /// Removes members from the metadata database, from gossip and from velod.
    async fn erase_members(&self, expired: Vec<NodeId>) {
        let entries = expired.iter().map(|node| (node.as_bytes().to_vec(), None)).collect();
        self.velod.metadata_put_all(MEMBERS, entries).await;
        if let Some(gossip) = self.gossip.get() {
            gossip.remove(expired).await;
        }
        self.members_changed.notify_one();
    }

    pub(crate) async fn apply_gossip_key(&self, signed: &Signed) -> Result<bool, String> {
        let guard = self.revocation_lock.lock().await;
        self.apply_gossip_key_locked(&guard, signed).await
    }

    /// Like [`Self::apply_gossip_key`], for a caller that holds the lock.
    pub(crate) async fn apply_gossip_key_locked(
        &self,
        _guard: &RevocationGuard<'_>,
        signed: &Signed,
    ) -> Result<bool, String> {
        let authority = self.identity.load().authority;
        let serial = self.revocations().serial();
        let key = Keyring::check(signed, &self.id, authority, serial)?;
        if !self.keyring.lock().is_newer(&key) {
            return Ok(false);
        }
        // Store first: after a failure, the key must still count as new when it arrives again.
        let value = postcard::to_vec(signed).map_err(|error| error.to_string())?;
        let stored = self.velod.metadata_put(CLUSTER, GOSSIP_KEY, Some(value)).await;
        stored.map_err(|error| error.to_string())?;
        let is_new = self.keyring.lock().merge(signed, &self.id, authority, serial, now_ms());
        tracing::info!(epoch = key.epoch, "the gossip key has changed");
        Ok(is_new)
    }

    pub(crate) async fn apply_revocations(&self, signed: &Signed) -> Result<bool, String> {
        let guard = self.revocation_lock.lock().await;
        self.apply_revocations_locked(&guard, signed).await
    }

    /// Like [`Self::apply_revocations`], for a caller that holds the lock.
    pub(crate) async fn apply_revocations_locked(
        &self,
        _guard: &RevocationGuard<'_>,
        signed: &Signed,
    ) -> Result<bool, String> {
        let mut updated = self.revocations().clone();
        let outcome = updated.merge(signed);
        match outcome {
            MergeOutcome::Known => return Ok(false),
            MergeOutcome::Invalid => {
                return Err(
                    "rejected a revocation list that the cluster's authority has not signed".to_owned()
                );
            }
            MergeOutcome::Newer | MergeOutcome::Diverged => {}
        }
        updated.store(&self.paths).map_err(|error| error.to_string())?;
        let serial = updated.serial();
        let nodes = updated.nodes();
        *self.revocations() = updated;
        tracing::warn!(serial, revoked = nodes.len(), "the revocation list has changed");
        for node in &nodes {
            self.roster().remove(node);
            let _ = self.velod.metadata_put(MEMBERS, node.as_bytes(), None).await;
        }
        if let Some(gossip) = self.gossip.get() {
            gossip.block(nodes.clone()).await;
            gossip.broadcast_revocation_serial(serial).await;
        }
        // If velod is down, it gets the list when it reconnects.
        if let Err(error) = self.velod.set_revoked(nodes).await {
            tracing::warn!(%error, "cannot send the revocation list to velod; retrying when it reconnects");
        }
        self.members_changed.notify_one();
        if outcome == MergeOutcome::Diverged {
            self.revocations_diverged.notify_one();
        }
        Ok(true)
    }
}
