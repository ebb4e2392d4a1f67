//! The requests that `velo put --base` adds for files of tensors.

use anyhow::{Context, Result, bail};
use velo_files::Version;
use velo_files::tensors::{Pairing, TensorFile, TensorIndex, encode_tensors};
use velo_object::{BlobId, ObjectId, ObjectKind, SizedBlob};
use velo_peers::versions::{Link, Name};
use velo_socket::{Request, Response, memory_file};

use super::api::Api;
use crate::content::{Content, is_packed};
use crate::world::{Connection, World};

/// Stores and publishes a delta for each large file that differs from that of the base.
pub async fn put_deltas(api: Api<'_, impl World>, tree: &Content, base: &Content) -> Result<()> {
    let mut velod = api.world.connect(api.node).await?;
    // The command lists the base, which stores its table.
    api.raw("GET", &format!("blobs/{}", base.id), Vec::new()).await?;
    for (path, new) in tree.files.iter().filter(|(_, bytes)| !is_packed(bytes)) {
        let Some((_, old)) = base.files.iter().find(|(other, old)| other == path && old != new) else {
            continue;
        };
        api.fetch(&[BlobId::of(old).to_string()]).await?;
        let delta = encode(new, old)?;
        let root = ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(&delta) };
        let Response::Put(put) = velod.call(Request::PutBegin, &[]).await? else {
            bail!("velod begins no put")
        };
        velod.call(Request::PutFiles { put, count: 1 }, &[&delta]).await?;
        velod.call(Request::PutPacks { put }, &[]).await?;
        velod.call(Request::PutCommit { put, root }, &[]).await?;
        let name = Name::Tensors { index: 0, count: 1 };
        let link = Link { target: BlobId::of(new), base: BlobId::of(old), delta: root.blob, name };
        api.set_name(&link.name(), link.delta).await?;
    }
    Ok(())
}

fn encode(new: &[u8], base: &[u8]) -> Result<Vec<u8>> {
    let (new, tensors) = open(new)?;
    let (base, base_tensors) = open(base)?;
    let pairing = Pairing::new(&tensors, &[&TensorIndex::new(vec![base_tensors.into()])]);
    let mut delta = Vec::new();
    encode_tensors(&new, &pairing.context("no tensor is in both files")?, &[base], 1, &mut delta, &|_| true)?;
    Ok(delta)
}

fn open(bytes: &[u8]) -> Result<(Version, TensorFile)> {
    let sized = SizedBlob { blob: BlobId::of(bytes), size_bytes: bytes.len() as u64 };
    let version = Version::open_stored(memory_file("tensors", bytes)?, 0, sized, None)?;
    let tensors = TensorFile::read(&version)?.context("the file has no tensors")?;
    Ok((version, tensors))
}
