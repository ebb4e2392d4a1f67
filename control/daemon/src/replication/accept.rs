//! Verifies policies of other members and stores new ones.

use std::collections::HashSet;

use velo_proto::replication::Policy;
use velo_proto::signed::Signed;

use super::Replication;
use super::service::key;
use crate::metadata::POLICIES;
use crate::now_ms;
use crate::velod::VelodError;

impl Replication {
    /// Verifies and stores received policies. Returns for each whether it was new, or the reason for its
    /// rejection.
    pub(crate) async fn apply_policies(&self, signed: Vec<Signed>) -> Vec<Result<bool, String>> {
        let mut heard: Vec<Result<bool, String>> = vec![Ok(false); signed.len()];
        // Anti-entropy sends every policy of a range that differs, so most are known.
        let (places, unknown): (Vec<usize>, Vec<Signed>) = {
            let policies = self.policies.lock();
            signed.into_iter().enumerate().filter(|(_, signed)| !policies.has(signed)).unzip()
        };
        let (cluster, count) = (self.cluster.id, unknown.len());
        let checked = tokio::task::spawn_blocking(move || Policy::check_all(unknown, &cluster)).await;
        let checked = checked.unwrap_or_else(|error| vec![Err(error.to_string()); count]);
        let (mut believed, mut believed_places) = (Vec::new(), Vec::new());
        for (place, policy) in places.into_iter().zip(checked) {
            match policy {
                Ok(policy) if !self.cluster.was_member(&policy.writer()) => {
                    heard[place] =
                        Err(format!("the policy for {} is signed by an unknown node", policy.record.id));
                }
                Ok(policy) => {
                    believed_places.push(place);
                    believed.push(policy);
                }
                Err(error) => heard[place] = Err(error),
            }
        }
        for (place, taken) in believed_places.into_iter().zip(self.take_policies(believed).await) {
            heard[place] = taken.map_err(|error| error.to_string());
        }
        heard
    }

    /// Persists new policies, then makes them visible. Returns for each whether it was new.
    pub(super) async fn take_policies(&self, policies: Vec<Policy>) -> Vec<Result<bool, VelodError>> {
        let _one = self.policy_writes.lock().await;
        // Accept one policy for each id. Anti-entropy delivers a second one again.
        let mut ids = HashSet::new();
        let mut is_news =
            |policy: &Policy| self.policies.lock().is_news(policy, now_ms()) && ids.insert(policy.record.id);
        let news: Vec<bool> = policies.iter().map(&mut is_news).collect();
        let entry = |(policy, _): (&Policy, _)| {
            let value = postcard::to_stdvec(&policy.signed).unwrap_or_default();
            (key(&policy.record.id), Some(self.cluster.seal.close(POLICIES, value)))
        };
        let entries = policies.iter().zip(&news).filter(|(_, news)| **news).map(entry).collect();
        let mut kept = self.velod.metadata_put_all(POLICIES, entries).await.into_iter();
        let merge = |(policy, news): (Policy, bool)| {
            if !news {
                return Ok(false);
            }
            kept.next().unwrap_or(Err(VelodError::Unexpected("book")))?;
            self.policies.lock().merge(policy);
            Ok(true)
        };
        let taken = policies.into_iter().zip(news).map(merge).collect();
        self.news.notify_one();
        taken
    }
}
