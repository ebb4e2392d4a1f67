//! The requests to velod about one draft.

use std::fs::File;

use velo_files::DirectIo;
use velo_object::{BlobId, SizedBlob};
use velo_runtime::boxed;
use velo_socket::{DraftRequest, DraftState, DraftUpdate, MAX_DRAFT_VALUES, PieceValues, Request, Response};

use super::{Velod, VelodError};

/// The connection that owns a draft. Dropping it, or cancelling one of its requests, closes the draft.
pub struct DraftLink(Velod);

impl DraftLink {
    /// Opens a draft, and returns its file.
    #[boxed]
    pub async fn open(
        velod: &Velod,
        key: BlobId,
        size_bytes: Option<u64>,
        is_resumable: bool,
    ) -> Result<(Self, File, DraftState), VelodError> {
        let velod = Velod(velod.0.dedicated());
        let (response, mut files) =
            velod.request(Request::Draft(DraftRequest::Open { key, size_bytes, is_resumable })).await?;
        match (response, files.pop()) {
            (Response::Draft(state), Some(file)) => Ok((Self(velod), file.into(), state)),
            (Response::Error(error), _) => Err(error.into()),
            _ => Err(VelodError::Unexpected("draft")),
        }
    }

    async fn request(&mut self, request: DraftRequest) -> Result<Response, VelodError> {
        match self.0.request(Request::Draft(request)).await?.0 {
            Response::Error(error) => Err(error.into()),
            response => Ok(response),
        }
    }

    /// Returns the descriptor for direct writes and their mode, if the file may have any.
    pub async fn direct_file(&mut self) -> Result<Option<(File, DirectIo)>, VelodError> {
        let (Response::DirectFile { is_forced }, mut files) =
            self.0.request(Request::Draft(DraftRequest::DirectFile)).await?
        else {
            return Ok(None);
        };
        Ok(files
            .pop()
            .map(|file| (file.into(), if is_forced { DirectIo::Always } else { DirectIo::WhenCacheLimits })))
    }

    /// Returns the values that velod knows.
    pub async fn values(&mut self) -> Result<PieceValues, VelodError> {
        let mut values = PieceValues::new();
        loop {
            let first = values.last().map_or(0, |(index, _)| index + 1);
            let Response::Values(page) = self.request(DraftRequest::Values(first)).await? else {
                return Err(VelodError::Unexpected("draft"));
            };
            values.extend(&page);
            if page.len() < MAX_DRAFT_VALUES {
                return Ok(values);
            }
        }
    }

    /// Sends the changes since the last update.
    pub async fn update(&mut self, update: DraftUpdate) -> Result<DraftState, VelodError> {
        match self.request(DraftRequest::Update(update)).await? {
            Response::Draft(state) => Ok(state),
            _ => Err(VelodError::Unexpected("draft")),
        }
    }

    /// Makes the complete draft a blob.
    #[boxed]
    pub async fn commit(&mut self, size_bytes: u64) -> Result<SizedBlob, VelodError> {
        match self.request(DraftRequest::Commit(size_bytes)).await? {
            Response::Ingested(blobs) if blobs.len() == 1 => {
                Ok(SizedBlob { blob: blobs[0].blob, size_bytes })
            }
            _ => Err(VelodError::Unexpected("draft")),
        }
    }

    /// Deletes the pieces.
    #[boxed]
    pub async fn discard(&mut self) -> Result<(), VelodError> {
        self.request(DraftRequest::Discard).await.map(drop)
    }
}
