//! The documents of the mirrors in the record of access ([`crate::access`]). An item is one kind of request for one
//! URL. Its grant holds the document, or upstream's refusal, which is repeated in an outage.

use std::sync::Arc;

use velo_peers::mirror::{DocumentMethod, DocumentOutcome, DocumentRecord, DocumentRequest, Refusal};
use velo_peers::readers::Key;
use velo_runtime::now_ms;

use crate::access::{
    DOCUMENT_PREFIX, Grant, Permit, REVOCATION_PREFIX, RecordStore, revocation_record, timed_record,
};

/// Maximum size of the text of a stored refusal.
const MAX_REFUSAL_BYTES: usize = 4 << 10;

pub(super) fn is_fresh(grant: &Grant<DocumentRecord>, request: &DocumentRequest) -> bool {
    now_ms().abs_diff(grant.time_ms) < u64::from(request.max_age_s) * 1000
}

#[derive(Clone)]
pub(super) struct Grants {
    pub(super) records: Arc<RecordStore>,
}

impl Grants {
    pub(super) fn permit(&self, request: &DocumentRequest) -> Permit {
        let DocumentRequest { url, accept, authorization, method, checksum, scope, .. } = request;
        let scope = if scope.is_empty() { url } else { scope };
        Permit {
            grant: self.records.mirror_key(DOCUMENT_PREFIX, &(url, accept, authorization, method, checksum)),
            revocation: self.records.mirror_key(REVOCATION_PREFIX, &(scope, authorization)),
        }
    }

    /// Returns the caller's own grant, as this node knows it.
    pub(super) async fn local(&self, request: &DocumentRequest) -> Option<Grant<DocumentRecord>> {
        self.records.local_grant(self.permit(request)).await
    }

    /// Returns the cluster's newest document of the caller, or else of the anonymous caller.
    pub(super) async fn newest(&self, request: &DocumentRequest) -> Option<DocumentRecord> {
        let anonymous = DocumentRequest { authorization: None, ..request.clone() };
        let callers = [request, &anonymous];
        for request in &callers[..=usize::from(request.authorization.is_some())] {
            if let Some(grant) = self.records.newest_grant(self.permit(request)).await {
                return Some(grant.response);
            }
        }
        None
    }

    /// Returns the caller's own last refusal. [`Self::newest`] brings it from other nodes.
    pub(super) async fn refusal(&self, request: &DocumentRequest) -> Option<Refusal> {
        Some(self.records.last_response(self.permit(request)).await?.response)
    }

    pub(super) async fn revoke(&self, request: &DocumentRequest, time_ms: u64) {
        self.records.set_revoked(self.permit(request).revocation, time_ms).await;
    }

    /// Stores upstream's decision, if the outcome is one.
    pub(super) async fn update(&self, request: &DocumentRequest, time_ms: u64, outcome: &DocumentOutcome) {
        for (key, record) in self.changes(request, time_ms, outcome) {
            self.records.put(key, record).await;
        }
    }

    /// Like [`Self::update`], for an outcome that another node has sent to the witnesses.
    pub(super) async fn update_local(
        &self,
        request: &DocumentRequest,
        time_ms: u64,
        outcome: &DocumentOutcome,
    ) {
        for (key, record) in self.changes(request, time_ms, outcome) {
            self.records.put_local(&key, record).await;
        }
    }

    fn changes(
        &self,
        request: &DocumentRequest,
        time_ms: u64,
        outcome: &DocumentOutcome,
    ) -> Vec<(Key, Vec<u8>)> {
        let permit = self.permit(request);
        match outcome {
            DocumentOutcome::Found(record) => vec![(permit.grant, timed_record(time_ms, record))],
            DocumentOutcome::Refused(refusal) if matches!(refusal.status, 401 | 403 | 404 | 410 | 451) => {
                // Some servers refuse every HEAD of a file, so `Mirror::head` decides about those.
                let is_file_head = request.method == DocumentMethod::Head && request.accept.is_empty();
                let revokes = matches!(refusal.status, 401 | 403) && !is_file_head;
                let mut refusal = refusal.clone();
                if refusal.body.len() > MAX_REFUSAL_BYTES {
                    refusal.body.clear();
                }
                let revocation = revokes.then(|| (permit.revocation, revocation_record(time_ms)));
                revocation.into_iter().chain([(permit.grant, timed_record(time_ms, refusal))]).collect()
            }
            DocumentOutcome::Refused(_) | DocumentOutcome::Failed(..) => Vec::new(),
        }
    }
}
