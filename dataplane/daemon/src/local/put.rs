//! The puts of one connection. Uncommitted puts are dropped with it.

use std::collections::HashMap;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

use velo_object::ObjectId;
use velo_object::tree::MAX_TABLE_BYTES;
use velo_socket::{Error, ErrorCode, Ingested, Owner, PutId};
use velo_store::{Put, Store};

use super::error;
use crate::error::store_error;

/// Maximum number of open puts on a connection.
const MAX_PUTS: usize = 16;

#[derive(Default)]
pub(super) struct Puts {
    open: HashMap<PutId, Put>,
    last_id: PutId,
}

/// Converts the store's type to that of the protocol.
pub(super) fn to_protocol_ingested(ingested: velo_store::Ingested) -> Ingested {
    Ingested { blob: ingested.blob, size_bytes: ingested.size_bytes }
}

impl Puts {
    pub(super) fn begin(&mut self, store: &Store) -> Result<PutId, Error> {
        if self.open.len() >= MAX_PUTS {
            return Err(error(
                ErrorCode::Limit,
                format!("this connection has {MAX_PUTS} open puts: commit one first"),
            ));
        }
        let put = store.begin_put().map_err(|e| store_error(&e))?;
        self.last_id += 1;
        self.open.insert(self.last_id, put);
        Ok(self.last_id)
    }

    fn get(&mut self, put: PutId) -> Result<&mut Put, Error> {
        self.open.get_mut(&put).ok_or_else(|| unknown_put_error(put))
    }

    pub(super) fn add_files(&mut self, put: PutId, files: Vec<OwnedFd>) -> Result<Vec<Ingested>, Error> {
        let put = self.get(put)?;
        let files: Vec<File> = files.into_iter().map(File::from).collect();
        let blobs = put.ingest_files(&files).map_err(|e| store_error(&e))?;
        Ok(blobs.into_iter().map(to_protocol_ingested).collect())
    }

    pub(super) fn add_files_in_place(
        &mut self,
        put: PutId,
        files: Vec<OwnedFd>,
    ) -> Result<Vec<Ingested>, Error> {
        let put = self.get(put)?;
        let files: Vec<File> = files.into_iter().map(File::from).collect();
        let blobs = put.ingest_files_in_place(&files).map_err(|e| store_error(&e))?;
        Ok(blobs.into_iter().map(to_protocol_ingested).collect())
    }

    pub(super) fn add_small(&mut self, put: PutId, contents: &[Vec<u8>]) -> Result<Vec<Ingested>, Error> {
        let contents: Vec<&[u8]> = contents.iter().map(Vec::as_slice).collect();
        let blobs = self.get(put)?.ingest_small_batch(&contents).map_err(|e| store_error(&e))?;
        Ok(blobs.into_iter().map(to_protocol_ingested).collect())
    }

    pub(super) fn finish_packs(&mut self, put: PutId) -> Result<Vec<Ingested>, Error> {
        let packs = self.get(put)?.finish_packs().map_err(|e| store_error(&e))?;
        Ok(packs.into_iter().map(to_protocol_ingested).collect())
    }

    pub(super) fn commit(
        &mut self,
        put: PutId,
        root: ObjectId,
        owner: Owner,
        table: Option<OwnedFd>,
    ) -> Result<(), Error> {
        let table = table.map(|table| read_table(&File::from(table))).transpose()?;
        let put = self.open.remove(&put).ok_or_else(|| unknown_put_error(put))?;
        put.commit_as(owner, root, table.as_deref()).map_err(|e| store_error(&e))
    }
}

fn unknown_put_error(put: PutId) -> Error {
    error(ErrorCode::NotFound, format!("unknown put {put} on this connection"))
}

/// Reads a tree table from a regular or memory file, regardless of the file position.
fn read_table(file: &File) -> Result<Vec<u8>, Error> {
    let io = |e: std::io::Error| error(ErrorCode::Io, format!("cannot read the tree's table: {e}"));
    let metadata = file.metadata().map_err(io)?;
    if !metadata.is_file() || metadata.len() > MAX_TABLE_BYTES {
        let message = format!("a tree's table must be a file of at most {MAX_TABLE_BYTES} bytes");
        return Err(error(ErrorCode::Invalid, message));
    }
    let mut table = vec![0; metadata.len() as usize];
    file.read_exact_at(&mut table, 0).map_err(io)?;
    Ok(table)
}
