//! Finds out what the origin has. A failure proves neither that it has a blob, nor that it lacks one.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::timeout;
use velo_object::{BlobId, ObjectId, ObjectKind, SizedBlob, Tree};
use velo_origin_client::{Ranges, Remote, RemoteError, STALL_TIMEOUT, VersionCheck};
use velo_peers::versions::{Chain, Link, cheapest};

use super::{MAX_READS, MAX_TABLE_BYTES, Origin};
use crate::velod::Velod;

/// The origin's responses about some blobs. Nothing is known about a blob that is in neither field.
#[derive(Debug, Default)]
pub(crate) struct Presence {
    /// The blobs that exist, each with its size if the server states one.
    pub(crate) present: HashMap<BlobId, Option<u64>>,
    pub(crate) absent: HashSet<BlobId>,
    /// Whether the origin has stopped responding.
    is_down: bool,
}

/// Returns whether an object begins like the table of a tree, and has a possible size. Only its first bytes are read.
///
/// # Errors
/// The object cannot be read.
pub async fn may_be_table(remote: Remote, size_bytes: u64) -> Result<bool, RemoteError> {
    const MAGIC: &[u8] = b"VTR";
    if !(MAGIC.len() as u64..=MAX_TABLE_BYTES).contains(&size_bytes) {
        return Ok(false);
    }
    let ranges = Ranges::new(remote, VersionCheck::Hash, Arc::default());
    Ok(ranges.read(0..MAGIC.len() as u64).try_collect::<Vec<_>>().await?.concat() == MAGIC)
}

impl Origin {
    /// Finds out which blobs the origin has. Stops at the first request that gets no response, so an outage costs
    /// one timeout.
    pub(crate) async fn presence(&self, blobs: Vec<BlobId>) -> Presence {
        let mut responses = stream::iter(blobs)
            .map(|blob| async move { (blob, timeout(STALL_TIMEOUT, self.find(&blob, true)).await) })
            .buffer_unordered(MAX_READS);
        let mut presence = Presence::default();
        let mut failure = None;
        while !presence.is_down
            && let Some((blob, response)) = responses.next().await
        {
            match response.unwrap_or_else(|_| Err(RemoteError::Stalled(self.base.clone()))) {
                Ok((_, size_bytes)) => _ = presence.present.insert(blob, size_bytes),
                Err(RemoteError::NotFound(_)) => _ = presence.absent.insert(blob),
                // S3 denies a missing key to callers who may not list the bucket, and still confirms the others.
                Err(error) => {
                    presence.is_down = matches!(
                        error,
                        RemoteError::NoRoute { .. } | RemoteError::NoResponse(..) | RemoteError::Stalled(_)
                    );
                    failure = Some(error);
                }
            }
        }
        if let Some(error) = failure {
            tracing::warn!(%error, "the origin does not confirm some content, so it does not count as a copy");
        }
        presence
    }

    /// Returns the ids of which the origin confirms every blob with its size, each with its bytes. A table alone proves
    /// nothing, because a lifecycle rule can delete an old file that a new tree shares.
    pub(crate) async fn complete_copies(&self, velod: &Velod, ids: Vec<ObjectId>) -> HashMap<ObjectId, u64> {
        let mut complete = HashMap::new();
        let mut found = self.presence(ids.iter().map(|id| id.blob).collect()).await.present;
        if found.is_empty() || self.confirms_anything().await {
            return complete;
        }
        for id in ids {
            let Some(&Some(size_bytes)) = found.get(&id.blob) else { continue };
            let Some(parts) = self.required_parts(velod, id, size_bytes).await else { continue };
            let unchecked = parts.iter().map(|part| part.blob).filter(|blob| !found.contains_key(blob));
            let presence = self.presence(unchecked.collect()).await;
            if presence.is_down {
                break;
            }
            found.extend(presence.present);
            for pack in presence.absent {
                // A version that lacks one part needs no further requests.
                let Some(size_bytes) = self.size_of_split_pack(pack).await else { break };
                found.insert(pack, Some(size_bytes));
            }
            match parts.iter().find(|part| found.get(&part.blob) != Some(&Some(part.size_bytes))) {
                Some(part) => tracing::warn!(%id, blob = %part.blob, "the origin's copy is incomplete"),
                None => {
                    let distinct =
                        HashMap::<_, _>::from_iter(parts.iter().map(|part| (part.blob, part.size_bytes)));
                    complete.insert(id, size_bytes.max(distinct.into_values().sum()));
                }
            }
        }
        complete
    }

    /// Returns the size of a pack of which the origin confirms the index and every file.
    async fn size_of_split_pack(&self, pack: BlobId) -> Option<u64> {
        let pack = timeout(STALL_TIMEOUT, self.split_pack(&pack)).await.ok()?.ok()??;
        let present = self.presence(pack.files().map(|file| file.blob).collect()).await.present;
        let is_complete = pack.files().all(|file| present.get(&file.blob) == Some(&Some(file.size_bytes)));
        is_complete.then(|| pack.size_bytes())
    }

    /// Returns whether the origin confirms every blob of some content.
    #[velo_runtime::boxed]
    pub async fn has_all(&self, velod: &Velod, id: ObjectId) -> bool {
        self.complete_copies(velod, vec![id]).await.contains_key(&id)
    }

    /// Returns a chain to an image of which the origin confirms every blob.
    #[velo_runtime::boxed]
    pub async fn chain(&self, target: BlobId, links: &[Link]) -> Option<Chain> {
        let blobs: HashSet<BlobId> = links.iter().flat_map(|link| [link.base, link.delta]).collect();
        let present = self.presence(blobs.into_iter().collect()).await.present;
        let chain = cheapest(target, links, |blob| *present.get(blob)?)?;
        (!self.confirms_anything().await).then_some(chain)
    }

    /// Returns whether the server confirms an id that no content has, as one with a maintenance page does.
    async fn confirms_anything(&self) -> bool {
        let remote = self.storage.remote(&super::Space::Permanent.key(&BlobId::from_bytes([0; 32])));
        let confirms = matches!(timeout(STALL_TIMEOUT, remote.size()).await, Ok(Ok(_)));
        if confirms {
            tracing::warn!("the origin confirms an object that cannot exist, so it does not count as a copy");
        }
        confirms
    }

    /// Returns whether a blob is the table of a tree. It is false for one that the origin lacks.
    ///
    /// # Errors
    /// The origin cannot be read.
    #[velo_runtime::boxed]
    pub async fn is_table(&self, blob: BlobId) -> Result<bool, RemoteError> {
        let (remote, size_bytes) = match self.find(&blob, false).await {
            Err(RemoteError::NotFound(_)) => return Ok(false),
            found => found?,
        };
        let size_bytes = size_bytes.unwrap_or(MAX_TABLE_BYTES);
        if !may_be_table(remote.clone(), size_bytes).await? {
            return Ok(false);
        }
        let table = remote.read_small(&VersionCheck::Hash, size_bytes, &0.into()).await?;
        Ok(velo_runtime::spawn_blocking(move || Tree::parse(table).is_ok()).await.unwrap_or(false))
    }

    /// Reads the table of a tree without storing it. The caller must check its hash.
    pub(crate) async fn read_table(&self, table: BlobId, size_bytes: u64) -> Option<Vec<u8>> {
        if size_bytes > MAX_TABLE_BYTES {
            return None;
        }
        let (remote, _) = self.find(&table, false).await.ok()?;
        remote.read_small(&VersionCheck::Hash, size_bytes, &0.into()).await.ok()
    }

    /// Returns the blobs of a copy whose sizes are known, or `None` if they cannot be listed. `size_bytes` is the
    /// size of the root in the origin.
    async fn required_parts(&self, velod: &Velod, id: ObjectId, size_bytes: u64) -> Option<Vec<SizedBlob>> {
        let root = |size_bytes| SizedBlob { blob: id.blob, size_bytes };
        if id.kind == ObjectKind::Blob {
            let local = velod.stat(vec![id.blob]).await.ok()?.pop().flatten().filter(|stat| stat.complete);
            return Some(Vec::from_iter(local.and_then(|stat| stat.size_bytes).map(root)));
        }
        let table = match super::read(velod, id.blob, MAX_TABLE_BYTES).await {
            Ok(table) => table,
            Err(_) => self.read_table(id.blob, size_bytes).await?,
        };
        let root = root(table.len() as u64);
        let list = move || {
            let tree = Tree::parse(table).ok().filter(|tree| tree.id() == id.blob)?;
            Some(tree.packs().chain(tree.blobs()).chain([root]).collect())
        };
        velo_runtime::spawn_blocking(list).await.ok()?
    }
}
