//! The draft of a connection. It takes pieces from its peers at each update.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::Arc;

use velo_object::{NodeId, Pieces};
use velo_socket::{
    DraftRequest, DraftState, DraftUpdate, Error, ErrorCode, Ingested, MAX_DRAFT_VALUES, Response,
};
use velo_store::{DraftSpec, OpenDraft, StoreError};

use super::pieces;
use super::sessions::Sessions;

pub struct Draft {
    open: OpenDraft,
    sources: BTreeSet<NodeId>,
    expected: BTreeSet<u64>,
}

pub fn handle(
    sessions: &Arc<Sessions>,
    owned: &mut Option<Draft>,
    request: DraftRequest,
) -> Result<(Response, Option<File>), StoreError> {
    let response = match (request, owned.as_mut()) {
        (DraftRequest::Open { key, size_bytes, is_resumable }, _) => {
            *owned = None;
            let open = sessions.store.open_draft(key, DraftSpec { size_bytes, is_resumable })?;
            let draft = owned.insert(Draft { open, sources: BTreeSet::new(), expected: BTreeSet::new() });
            return Ok((draft.state(), Some(draft.open.file()?)));
        }
        (_, None) => Response::Error(Error {
            code: ErrorCode::Cancelled,
            message: "this connection has no draft".to_owned(),
        }),
        (DraftRequest::DirectFile, Some(_)) => Response::Done,
        (DraftRequest::Values(first), Some(draft)) => {
            Response::Values(draft.open.values(first, MAX_DRAFT_VALUES))
        }
        (DraftRequest::Update(update), Some(draft)) => {
            draft.update(sessions, update)?;
            draft.state()
        }
        (DraftRequest::Commit(size_bytes), Some(draft)) => {
            let blob = draft.open.commit(size_bytes)?.blob;
            *owned = None;
            Response::Ingested(vec![Ingested { blob, size_bytes }])
        }
        (DraftRequest::Discard, Some(draft)) => {
            draft.open.discard()?;
            *owned = None;
            Response::Done
        }
    };
    Ok((response, None))
}

impl Draft {
    fn update(&mut self, sessions: &Arc<Sessions>, update: DraftUpdate) -> Result<(), StoreError> {
        if !update.reserve.is_empty() {
            self.open.reserve(&update.reserve)?;
        }
        self.open.record_written(&update.written)?;
        self.open.expect(&update.expected)?;
        self.sources.extend(update.sources);
        self.expected.extend(update.expected.iter().map(|(index, _)| index));
        let staging = self.open.staging();
        let layout = Pieces::new(staging.size_bytes());
        for &index in &self.expected {
            let read = |peer: Arc<Sessions>| {
                pieces::read(&peer.store, staging.id(), layout, index, self.open.expected(index))
            };
            if let Some(piece) = sessions.candidates(&self.sources).into_iter().find_map(read) {
                staging.write(&piece)?;
            }
        }
        self.expected.retain(|index| !staging.has(*index));
        Ok(())
    }

    fn state(&self) -> Response {
        let staging = self.open.staging();
        Response::Draft(DraftState {
            have: staging.have(),
            is_sink: staging.is_sink(),
            is_clean: self.open.is_clean(),
            lacks_source: self.sources.is_empty() || !self.expected.is_empty(),
        })
    }
}
