//! The drafts of the velod for tests. They cannot be resumed, and every piece reaches every node at once.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;

use parking_lot::Mutex;
use velo_object::{ChainingValue, OutboardBuilder, PIECE_BYTES, PieceSet, Pieces, chaining_value};
use velo_socket::{DraftRequest, DraftState, Ingested, Response};

use super::State;
use crate::velod::Reply;

/// The size of the file of a draft whose size is unknown.
const UNSIZED_BYTES: u64 = 1 << 30;

pub(super) struct Draft {
    file: File,
    pieces: Pieces,
    have: PieceSet,
}

/// The pieces that any node has written.
#[derive(Default)]
pub(super) struct Drafts(Mutex<HashMap<ChainingValue, Vec<u8>>>);

impl Drafts {
    pub(super) fn handle(
        &self,
        owned: &mut Option<Draft>,
        state: &mut State,
        request: DraftRequest,
    ) -> Reply {
        if let DraftRequest::Open { size_bytes, .. } = request {
            let file = tempfile::tempfile().expect("a file");
            let pieces = Pieces::new(size_bytes.unwrap_or(UNSIZED_BYTES));
            file.set_len(pieces.size_bytes()).expect("a sparse file");
            *owned = Some(Draft { file, pieces, have: PieceSet::new(pieces.count()) });
        }
        let Draft { file, pieces, have } = owned.as_mut().expect("an open draft");
        let read = |offset, len| {
            let mut bytes = vec![0; len as usize];
            file.read_exact_at(&mut bytes, offset).map(|()| bytes).expect("read")
        };
        let mut files = Vec::new();
        match request {
            DraftRequest::Open { .. } => files.push(file.try_clone().expect("a descriptor").into()),
            DraftRequest::Update(update) => {
                for (index, value) in update.written {
                    self.0.lock().insert(value, read(index * PIECE_BYTES, pieces.len(index)));
                    have.insert(index);
                }
                for (index, value) in update.expected {
                    file.write_all_at(&self.0.lock()[&value], index * PIECE_BYTES).expect("written");
                    have.insert(index);
                }
            }
            DraftRequest::Commit(size_bytes) => {
                let blob = state.store(&read(0, size_bytes));
                return (Response::Ingested(vec![Ingested { blob, size_bytes }]), files);
            }
            DraftRequest::Values(_) => return (Response::Values(Vec::new()), files),
            DraftRequest::Discard | DraftRequest::DirectFile => return (Response::Done, files),
        }
        (
            Response::Draft(DraftState {
                have: have.clone(),
                is_sink: false,
                is_clean: true,
                lacks_source: false,
            }),
            files,
        )
    }
}

/// Returns the response with the outboard of a blob.
pub(super) fn outboard(content: &[u8]) -> Reply {
    if content.len() as u64 <= PIECE_BYTES {
        return (Response::Done, Vec::new());
    }
    let mut builder = OutboardBuilder::new(content.len() as u64);
    (0..)
        .zip(content.chunks(PIECE_BYTES as usize))
        .for_each(|(index, piece)| builder.set(index, chaining_value(index, piece)));
    let encoded = builder.finish().encode();
    let file = velo_socket::memory_file("outboard", &encoded).expect("a file");
    (
        Response::Opened { offset_bytes: 0, size_bytes: encoded.len() as u64, complete: true },
        vec![file.into()],
    )
}
