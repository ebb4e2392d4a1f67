//! The draft of a connection, and the job that exchanges its pieces with peers.

use std::fs::File;

use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_socket::{
    DraftRequest, DraftState, DraftUpdate, Error, ErrorCode, Ingested, JobId, JobState, MAX_DRAFT_VALUES,
    Response,
};
use velo_store::{DraftSpec, OpenDraft};

use super::peer::Credentials;
use super::{Context, error};
use crate::engine::{EngineHandle, PullRequest};
use crate::error::store_error;

/// An open draft. Dropping it ends its job.
pub(super) struct OwnedDraft {
    draft: OpenDraft,
    engine: EngineHandle,
    /// Started when the first source is known.
    job: Option<JobId>,
}

/// Handles a request. `owned` is the draft of the connection.
pub(super) fn handle(
    context: &Context,
    credentials: Credentials,
    owned: &mut Option<OwnedDraft>,
    request: DraftRequest,
) -> Result<(Response, Option<File>), Error> {
    let response = match (request, owned.as_mut()) {
        (DraftRequest::Open { .. }, _) if !credentials.owns_the_store() => {
            return Err(error(
                ErrorCode::Invalid,
                "only velod's user may write drafts: run velo-control as that user",
            ));
        }
        (DraftRequest::Open { key, size_bytes, is_resumable }, _) => {
            *owned = None;
            let draft = context.store.open_draft(key, DraftSpec { size_bytes, is_resumable });
            let draft = draft.map_err(|e| store_error(&e))?;
            let file = draft.file().map_err(|e| store_error(&e))?;
            let draft = owned.insert(OwnedDraft { draft, engine: context.engine.clone(), job: None });
            draft.engine.notify_draft(key, Vec::new(), Vec::new());
            return Ok((Response::Draft(draft.state()?), Some(file)));
        }
        (_, None) => return Err(error(ErrorCode::Cancelled, "this connection has no draft: open it again")),
        (DraftRequest::Values(first), Some(owned)) => {
            Response::Values(owned.draft.values(first, MAX_DRAFT_VALUES))
        }
        (DraftRequest::DirectFile, Some(owned)) => match owned.draft.direct_file() {
            Some((file, mode)) => {
                return Ok((
                    Response::DirectFile { is_forced: mode == velo_files::DirectIo::Always },
                    Some(file),
                ));
            }
            None => Response::Done,
        },
        (DraftRequest::Update(update), Some(owned)) => Response::Draft(owned.update(update)?),
        (DraftRequest::Commit(size_bytes), Some(draft)) => {
            let blob = draft.draft.commit(size_bytes).map_err(|e| store_error(&e))?.blob;
            draft.end_job(JobState::Complete);
            draft.engine.notify_stored(blob, size_bytes);
            *owned = None;
            Response::Ingested(vec![Ingested { blob, size_bytes }])
        }
        (DraftRequest::Discard, Some(draft)) => {
            draft.draft.discard().map_err(|e| store_error(&e))?;
            *owned = None;
            Response::Done
        }
    };
    Ok((response, None))
}

impl OwnedDraft {
    fn key(&self) -> BlobId {
        self.draft.staging().id()
    }

    fn update(&mut self, update: DraftUpdate) -> Result<DraftState, Error> {
        let DraftUpdate { reserve, written, expected, sources } = update;
        if !reserve.is_empty() {
            self.draft.reserve(&reserve).map_err(|e| store_error(&e))?;
        }
        let mut added = self.draft.record_written(&written).map_err(|e| store_error(&e))?;
        added.extend(self.draft.expect(&expected).map_err(|e| store_error(&e))?);
        if !added.is_empty() || !expected.is_empty() {
            self.engine.notify_draft(self.key(), added, expected.iter().map(|(index, _)| *index).collect());
        }
        if !sources.is_empty() {
            self.add_sources(sources)?;
        }
        self.state()
    }

    fn add_sources(&mut self, sources: Vec<NodeId>) -> Result<(), Error> {
        if let Some(job) = self.job {
            // If the job has ended, `state` reports the reason.
            let _ = self.engine.add_sources(job, sources);
            return Ok(());
        }
        let roots = vec![ObjectId { kind: ObjectKind::Blob, blob: self.key() }];
        let sizes = vec![Some(self.draft.staging().size_bytes())];
        self.job = Some(self.engine.pull(PullRequest { roots, sources, sizes, ..PullRequest::default() })?);
        Ok(())
    }

    fn state(&self) -> Result<DraftState, Error> {
        let lacks_source = match self.job.map(|job| self.engine.status(job).map(|status| status.state)) {
            None | Some(Some(JobState::Waiting)) => true,
            Some(Some(JobState::Running)) => false,
            Some(Some(JobState::Failed(error))) => return Err(error),
            Some(_) => return Err(error(ErrorCode::Cancelled, "the job of the download was cancelled")),
        };
        let staging = self.draft.staging();
        Ok(DraftState {
            have: staging.have(),
            is_sink: staging.is_sink(),
            is_clean: self.draft.is_clean(),
            lacks_source,
        })
    }

    fn end_job(&mut self, state: JobState) {
        // The job may have failed already.
        let _ = self.job.take().map(|job| self.engine.end(job, state));
    }
}

impl Drop for OwnedDraft {
    fn drop(&mut self) {
        self.end_job(JobState::Cancelled);
        // The subscribers may have missed the last pieces.
        self.engine.notify_draft(self.key(), Vec::new(), Vec::new());
    }
}
