//! Verifies policies of other members and stores new ones.

use std::collections::HashSet;

use velo_proto::replication::Policy;
use velo_proto::signed::Signed;

use super::Replication;
use super::service::key;
use crate::metadata::POLICIES;
use crate::velod::VelodError;
use velo_runtime::now_ms;

impl Replication {
    /// Verifies and stores received policies. Returns for each whether it was new, or the reason for its
    /// rejection.
    pub(crate) async fn apply_policies(&self, signed: Vec<Signed>) -> Vec<Result<bool, String>> {
        let mut results: Vec<Result<bool, String>> = vec![Ok(false); signed.len()];
        // Anti-entropy sends every policy of a range that differs, so most are known.
        let (indexes, unknown): (Vec<usize>, Vec<Signed>) = {
            let policies = self.policies.lock();
            signed.into_iter().enumerate().filter(|(_, signed)| !policies.has(signed)).unzip()
        };
        let (cluster, count) = (self.cluster.id, unknown.len());
        let checked = tokio::task::spawn_blocking(move || Policy::check_all(unknown, &cluster)).await;
        let checked = checked.unwrap_or_else(|error| vec![Err(error.to_string()); count]);
        let (mut accepted, mut accepted_indexes) = (Vec::new(), Vec::new());
        for (index, policy) in indexes.into_iter().zip(checked) {
            match policy {
                Ok(policy) if !self.cluster.was_member(&policy.writer()) => {
                    results[index] =
                        Err(format!("the policy for {} is signed by an unknown node", policy.record.id));
                }
                Ok(policy) => {
                    accepted_indexes.push(index);
                    accepted.push(policy);
                }
                Err(error) => results[index] = Err(error),
            }
        }
        for (index, outcome) in accepted_indexes.into_iter().zip(self.store_policies(accepted).await) {
            results[index] = outcome.map_err(|error| error.to_string());
        }
        results
    }

    /// Persists new policies, then makes them visible. Returns for each whether it was new.
    pub(super) async fn store_policies(&self, policies: Vec<Policy>) -> Vec<Result<bool, VelodError>> {
        let _guard = self.policy_writes.lock().await;
        // Accept only one policy for each id in this batch. Anti-entropy delivers the skipped ones again.
        let mut ids = HashSet::new();
        let mut is_new = |policy: &Policy| {
            self.policies.lock().should_merge(policy, now_ms()) && ids.insert(policy.record.id)
        };
        let new: Vec<bool> = policies.iter().map(&mut is_new).collect();
        let entry = |(policy, _): (&Policy, _)| {
            let value = postcard::to_stdvec(&policy.signed).unwrap_or_default();
            (key(&policy.record.id), Some(self.cluster.mac_key.append(POLICIES, value)))
        };
        let entries = policies.iter().zip(&new).filter(|(_, new)| **new).map(entry).collect();
        let mut write_results = self.velod.metadata_put_all(POLICIES, entries).await.into_iter();
        let merge = |(policy, new): (Policy, bool)| {
            if !new {
                return Ok(false);
            }
            write_results.next().unwrap_or(Err(VelodError::Unexpected("metadata")))?;
            self.policies.lock().merge(policy);
            Ok(true)
        };
        let outcome = policies.into_iter().zip(new).map(merge).collect();
        self.changed.notify_one();
        outcome
    }
}
