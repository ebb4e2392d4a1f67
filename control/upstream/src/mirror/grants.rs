//! Records of the documents that upstream gave to each caller, in the record store of the hub.
//!
//! A *grant* is upstream's last response to one caller for one document. A *revocation* is the time of that
//! caller's last refusal, and ends all its older grants in the scope. Credentials are stored only as part of
//! the hash that is a record's key.

use std::sync::Arc;

use serde::Serialize;
use velo_proto::mirror::{DocumentOutcome, DocumentRecord, DocumentRequest};
use velo_proto::readers::Key;
use velo_runtime::now_ms;

use crate::hub::records::{
    DOCUMENT_PREFIX, MIRROR_SUFFIX, REVOCATION_PREFIX, RecordStore, parse_time, timed_record,
};

/// A stored response.
pub(super) struct Grant {
    pub(super) time_ms: u64,
    pub(super) record: DocumentRecord,
}

impl Grant {
    /// Returns `None` also for the record of a deleted document.
    fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok().map(|(time_ms, record)| Self { time_ms, record })
    }

    pub(super) fn is_fresh(&self, request: &DocumentRequest) -> bool {
        now_ms().abs_diff(self.time_ms) < u64::from(request.max_age_s) * 1000
    }
}

#[derive(Clone)]
pub(super) struct Grants {
    pub(super) records: Arc<RecordStore>,
    /// The salt of all keys.
    pub(super) cluster: [u8; 32],
}

impl Grants {
    fn hash(&self, prefix: [u8; 4], subject: &impl Serialize) -> Key {
        let subject = postcard::to_stdvec(subject).expect("plain data");
        let mut key = *blake3::keyed_hash(&self.cluster, &subject).as_bytes();
        key[..prefix.len()].copy_from_slice(&prefix);
        key[size_of::<Key>() - MIRROR_SUFFIX.len()..].copy_from_slice(&MIRROR_SUFFIX);
        key
    }

    pub(super) fn key(&self, request: &DocumentRequest) -> Key {
        let DocumentRequest { url, accept, authorization, method, checksum, .. } = request;
        self.hash(DOCUMENT_PREFIX, &(url, accept, authorization, method, checksum))
    }

    fn revocation_key(&self, request: &DocumentRequest) -> Key {
        let scope = if request.scope.is_empty() { &request.url } else { &request.scope };
        self.hash(REVOCATION_PREFIX, &(scope, &request.authorization))
    }

    /// Returns the caller's own grant, as this node knows it.
    pub(super) async fn local(&self, request: &DocumentRequest) -> Option<Grant> {
        let grant = Grant::decode(&self.records.get_local(&self.key(request)).await?)?;
        let revocation = self.records.get_local(&self.revocation_key(request)).await;
        (Some(grant.time_ms) > revocation.as_deref().and_then(parse_time)).then_some(grant)
    }

    /// Returns the cluster's newest grant of the caller, or else of the anonymous caller.
    pub(super) async fn newest(&self, request: &DocumentRequest) -> Option<Grant> {
        let anonymous = DocumentRequest { authorization: None, ..request.clone() };
        let callers = [request, &anonymous];
        for request in &callers[..=usize::from(request.authorization.is_some())] {
            if let Some(record) = self.records.get_newest(&self.key(request)).await
                && let Some(grant) = Grant::decode(&record)
                && grant.time_ms > self.records.revoked_ms(&self.revocation_key(request)).await
            {
                return Some(grant);
            }
        }
        None
    }

    /// Returns the record that an outcome changes, if any.
    pub(super) fn update(
        &self,
        request: &DocumentRequest,
        time_ms: u64,
        outcome: &DocumentOutcome,
    ) -> Option<(Key, Vec<u8>)> {
        match outcome {
            DocumentOutcome::Found(record) => Some((self.key(request), timed_record(time_ms, record))),
            DocumentOutcome::Refused(refusal) => match refusal.status {
                401 | 403 => Some((self.revocation_key(request), time_ms.to_le_bytes().to_vec())),
                404 | 410 | 451 => Some((self.key(request), timed_record(time_ms, ()))),
                _ => None,
            },
            DocumentOutcome::Failed(..) => None,
        }
    }
}
