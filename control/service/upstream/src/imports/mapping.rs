//! Mappings: signed records of the blob that one version of a URL contained.
//!
//! The node that completes a download signs a mapping, and every requesting node stores it in its metadata database.
//! Signatures of revoked nodes are not trusted.

use std::sync::Arc;

use futures_util::StreamExt as _;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use velo_core::cluster::Cluster;
use velo_core::directory::{Holders, Purpose};
use velo_core::velod::{Velod, VelodError};
use velo_object::{BlobId, Failure, NodeId, ObjectId, ObjectKind};
use velo_origin_client::redact_url;
use velo_peers::mapping;
use velo_peers::payloads::SourceFile;
use velo_peers::readers::Key;
use velo_peers::signed::{Signed, Statement};
use velo_runtime::bounded::BoundedCache;
use velo_runtime::{boxed, now_ms};

pub(crate) use velo_peers::mapping::Mapping;

use super::unsaved::Unsaved;
use super::urls::Urls;

/// Table in the metadata database: file key → signed mapping, and listing key → tree id.
const TABLE: &str = "urls";

/// Maximum number of mappings in memory.
const MAX_CACHED: usize = 1000;
/// Maximum number of concurrent reads of the table.
const CONCURRENT_READS: usize = 16;

/// A verified mapping and its signed form.
pub(crate) type Mapped = (Mapping, Signed);

/// A cache of mappings with verified signatures. A client reads a large file with hundreds of requests.
#[derive(Debug, Default)]
pub(super) struct MappingCache(Mutex<BoundedCache<Key, (Mapping, Signed), MAX_CACHED>>);

impl MappingCache {
    fn put(&self, key: &Key, entry: &(Mapping, Signed)) {
        self.0.lock().insert(*key, entry.clone());
    }
}

/// A node's signed statement that it downloaded pieces of a file, and that they match a blob.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attestation {
    pub(crate) cluster: [u8; 32],
    /// The key of the file version or part.
    pub(crate) key: Key,
    /// The byte range of a part.
    pub(crate) part: Option<(u64, u64)>,
    pub(crate) blob: BlobId,
    /// Number of pieces that the node downloaded.
    pub(crate) pieces: u32,
}

impl Statement for Attestation {
    const DOMAIN: &'static str = "velo second look at a URL, version 1";
}

fn depends_on(mapping: &Mapping, signed: &Signed, node: NodeId) -> bool {
    mapping.attestations.iter().chain([signed]).any(|statement| statement.signer == node)
}

/// Whether a mapping would no longer depend on its signer if another node signed it.
pub(super) fn needs_its_signer(signed: &Signed) -> bool {
    let is_attested =
        |mapping: Mapping| mapping.attestations.iter().any(|other| other.signer == signed.signer);
    !signed.decode_unverified().is_ok_and(is_attested)
}

/// Signs, verifies, stores and distributes mappings.
pub struct Mappings {
    velod: Velod,
    cluster: Arc<Cluster>,
    directory: Arc<dyn Holders>,
    urls: Arc<Urls>,
    cache: MappingCache,
    pub(super) unsaved: Arc<Unsaved>,
}

impl Mappings {
    pub(super) fn new(cluster: Arc<Cluster>, directory: Arc<dyn Holders>, urls: Arc<Urls>) -> Arc<Self> {
        Arc::new(Self {
            unsaved: Unsaved::new(cluster.peers().velod, TABLE),
            velod: cluster.peers().velod,
            cluster,
            directory,
            urls,
            cache: MappingCache::default(),
        })
    }

    /// Returns the locally stored mapping of a file version, if it is still trusted.
    #[boxed]
    pub async fn get(&self, key: &Key) -> Option<(Mapping, Signed)> {
        let cached = self.cache.0.lock().get(key).cloned();
        if let Some((mapping, signed)) = cached
            && [&signed]
                .into_iter()
                .chain(&mapping.attestations)
                .all(|statement| self.check_signer(&statement.signer).is_ok())
        {
            return Some((mapping, signed));
        }
        let value = self.unsaved.get(key).await?;
        let signed: Signed = postcard::from_bytes(&value).ok()?;
        let entry = (self.verify(&signed, key).ok()?, signed);
        self.cache.put(key, &entry);
        Some(entry)
    }

    /// Verifies that a mapping is for `key` and has only trusted signatures.
    pub(super) fn verify(&self, signed: &Signed, key: &Key) -> Result<Mapping, String> {
        let mapping: Mapping = signed.open().map_err(|error| error.to_string())?;
        let signer = signed.signer;
        let file = &mapping.file;
        self.check_signer(&signer)?;
        if mapping.cluster != self.cluster.id || file.key() != *key {
            return Err(format!(
                "node {} signed a mapping for a different file",
                self.cluster.describe(&signer)
            ));
        }
        if file.size_bytes.is_some_and(|size| size != mapping.size_bytes) {
            return Err(format!(
                "node {} signed a different size for {}",
                self.cluster.describe(&signer),
                redact_url(&file.url)
            ));
        }
        mapping
            .attestations
            .iter()
            .try_for_each(|attestation| self.verify_attestation(attestation, file, mapping.blob))?;
        self.urls.insert(mapping.blob, mapping.size_bytes, &file.url);
        Ok(mapping)
    }

    /// Checks that a signer is or was a member, and is not revoked.
    pub(super) fn check_signer(&self, signer: &NodeId) -> Result<(), String> {
        if self.cluster.is_revoked(signer) {
            return Err(format!(
                "node {} is revoked, so its downloads are no longer trusted",
                self.cluster.describe(signer)
            ));
        }
        if !self.cluster.was_member(signer) {
            return Err(format!("node {} is not a member of this cluster", signer.short()));
        }
        Ok(())
    }

    /// Creates a mapping with this node's signature.
    pub(super) fn sign(
        &self,
        file: &SourceFile,
        blob: BlobId,
        size_bytes: u64,
        mut attestations: Vec<Signed>,
    ) -> (Mapping, Signed) {
        // Any member can then renew the mapping when one of the others leaves.
        if !attestations.is_empty() && attestations.iter().all(|other| other.signer != self.cluster.node) {
            attestations.push(self.attest(file, blob, 0));
        }
        self.urls.insert(blob, size_bytes, &file.url);
        let cluster = self.cluster.id;
        let file = file.clone();
        let mapping = Mapping { cluster, file, blob, size_bytes, read_ms: now_ms(), attestations };
        self.cluster.note_signed_download();
        let signed = self.cluster.identity.load().signer.sign(&mapping);
        (mapping, signed)
    }

    /// Returns the stored mappings that depend on the trust in a node.
    pub(super) async fn signed_by(&self, node: NodeId) -> Result<Vec<Signed>, VelodError> {
        self.unsaved.save().await?;
        let stored = self.velod.metadata_scan(TABLE).await?;
        let mappings = stored.iter().filter_map(|(_, value)| postcard::from_bytes::<Signed>(value).ok());
        let depends = |signed: &Signed| {
            signed.decode_unverified().is_ok_and(|mapping| depends_on(&mapping, signed, node))
        };
        Ok(mappings.filter(depends).collect())
    }

    /// Returns a trusted mapping with this node's signature in place of those of another node. It must still depend on
    /// all third nodes, so that their revocation distrusts it.
    pub(super) fn sign_instead(&self, signed: &Signed, node: NodeId) -> Option<Mapped> {
        let key = signed.decode_unverified::<Mapping>().ok()?.file.key();
        let mut mapping =
            self.verify(signed, &key).ok().filter(|mapping| depends_on(mapping, signed, node))?;
        if ![node, self.cluster.node].contains(&signed.signer) && needs_its_signer(signed) {
            return None;
        }
        mapping.attestations.retain(|attestation| attestation.signer != node);
        self.cluster.note_signed_download();
        let signed = self.cluster.identity.load().signer.sign(&mapping);
        Some((mapping, signed))
    }

    /// Lets the live view show the URL of a draft.
    pub(super) fn label(&self, draft: BlobId, file: &SourceFile) {
        self.urls.insert(draft, file.size_bytes.unwrap_or(0), &file.url);
    }

    /// Like [`Self::verify`], for callers that do without an invalid mapping.
    pub(super) fn open(&self, signed: Signed, key: &Key) -> Option<Mapped> {
        Some((self.verify(&signed, key).ok()?, signed))
    }

    /// Returns the stored mappings without verifying them.
    pub(super) async fn get_unverified(&self, keys: Vec<Key>) -> Vec<Option<Signed>> {
        let get = |key: Key| async move { postcard::from_bytes(&self.unsaved.get(&key).await?).ok() };
        futures_util::stream::iter(keys).map(get).buffered(CONCURRENT_READS).collect().await
    }

    /// Verifies and stores mappings that a member has pushed. An invalid one does not keep the others out.
    pub(crate) async fn accept(&self, mappings: Vec<Signed>) -> Result<(), Failure> {
        let mut valid = Vec::new();
        let mut result = Ok(());
        for signed in mappings {
            let key = signed.decode_unverified::<Mapping>().map(|mapping| mapping.file.key());
            match key
                .map_err(|error| error.to_string())
                .and_then(|key| self.verify(&signed, &key).map(|_| key))
            {
                Ok(key) => valid.push((key, signed)),
                Err(reason) => result = Err(Failure::invalid(reason)),
            }
        }
        self.store_all(&valid).await?;
        result
    }

    /// Stores a verified mapping, and returns it.
    pub(super) async fn store(&self, mapped: Mapped) -> Result<Mapped, VelodError> {
        self.store_all(&[(mapped.0.file.key(), mapped.1.clone())]).await.map(|()| mapped)
    }

    /// Stores verified mappings. A single one is durable on return, and a batch of small files a moment later.
    pub(super) async fn store_all(&self, mappings: &[(Key, Signed)]) -> Result<(), VelodError> {
        let encode = |signed| postcard::to_vec(signed).expect("plain data");
        if let [(key, signed)] = mappings {
            self.velod.metadata_put(TABLE, key, Some(encode(signed))).await?;
            self.unsaved.forget(key);
        } else {
            mappings.iter().for_each(|(key, signed)| self.unsaved.add(*key, encode(signed)));
        }
        mappings.iter().for_each(|(key, _)| self.cache.0.lock().remove(key));
        Ok(())
    }

    /// Hashes the ordered paths and versions of a directory. Every revocation changes the key, so that a tree
    /// with downloads of the revoked node is built again.
    pub(super) fn listing_key(&self, files: &[(String, SourceFile)]) -> Key {
        let mut listing = blake3::Hasher::new_derive_key("velo 2026 a directory elsewhere");
        for (path, file) in files {
            listing.update(&(path.len() as u64).to_le_bytes()).update(path.as_bytes()).update(&file.key());
        }
        match self.cluster.revocations().serial() {
            0 => {}
            serial => _ = listing.update(&serial.to_le_bytes()),
        }
        *listing.finalize().as_bytes()
    }

    /// Like [`Self::listing_key`], for any description of a tree that is built from downloads.
    pub(crate) fn recipe_key(&self, recipe: &[u8]) -> Key {
        *blake3::keyed_hash(&self.listing_key(&[]), recipe).as_bytes()
    }

    /// Returns the tree that was built from a listing earlier.
    pub(super) async fn stored_tree(&self, listing: &Key) -> Option<ObjectId> {
        let value = self.velod.metadata_get(TABLE, listing).await.ok()??;
        let blob = BlobId::from_bytes(value.try_into().ok()?);
        Some(ObjectId { kind: ObjectKind::Tree, blob })
    }

    pub(crate) async fn store_tree(&self, listing: &Key, tree: BlobId) -> Result<(), VelodError> {
        self.velod.metadata_put(TABLE, listing, Some(tree.as_bytes().to_vec())).await
    }

    /// Removes untrusted mappings, and the oldest ones if there are too many.
    pub(crate) async fn expire(&self) {
        let Ok(entries) = self.velod.metadata_scan(TABLE).await else { return };
        let entries = entries.iter().map(|(key, value)| (&key[..], &value[..]));
        // Trees have a limit of their own, so that a large prefix stays known as a whole.
        let kinds: (Vec<_>, Vec<_>) = entries.partition(|(_, value)| value.len() == size_of::<BlobId>());
        let expire =
            |entries| mapping::expired_keys(entries, now_ms(), |signer| self.check_signer(signer).is_ok());
        let mut expired = [kinds.0, kinds.1].map(expire).concat();
        expired.sort_unstable();
        // Failed deletions are repeated in the next pass.
        self.velod
            .metadata_put_all(TABLE, expired.into_iter().map(|key| (key.to_vec(), None)).collect())
            .await;
    }

    /// Signs an attestation for a file or a part of it.
    pub(super) fn attest(&self, file: &SourceFile, blob: BlobId, pieces: u64) -> Signed {
        let cluster = self.cluster.id;
        let key = file.key();
        let part = file.part;
        let pieces = u32::try_from(pieces).unwrap_or(u32::MAX);
        self.cluster.note_signed_download();
        self.cluster.identity.load().signer.sign(&Attestation { cluster, key, part, blob, pieces })
    }

    /// Verifies an attestation for a file or one of its parts.
    pub(super) fn verify_attestation(
        &self,
        attestation: &Signed,
        file: &SourceFile,
        blob: BlobId,
    ) -> Result<(), String> {
        let signer = attestation.signer;
        let statement = attestation.open::<Attestation>().map_err(|error| error.to_string())?;
        self.check_signer(&signer)?;
        let same_file = SourceFile { part: statement.part, ..file.clone() }.key() == statement.key;
        let blob_matches = statement.part != file.part || statement.blob == blob;
        if statement.cluster == self.cluster.id && same_file && blob_matches {
            return Ok(());
        }
        Err(format!("node {} confirmed different content", self.cluster.describe(&signer)))
    }

    /// Whether this node or another member has the complete blob.
    pub(super) async fn has_holder(self: &Arc<Self>, mapping: &Mapping) -> bool {
        let local = self.velod.stat(vec![mapping.blob]).await.unwrap_or_default();
        if local.iter().flatten().any(|stat| stat.complete) {
            return true;
        }
        let mut responses = self.directory.search(&[mapping.blob], Purpose::List);
        while let Some((_, holdings)) = responses.recv().await {
            if holdings.iter().flatten().flatten().any(|holding| holding.complete) {
                return true;
            }
        }
        false
    }

    /// Removes mappings from this node.
    pub(crate) async fn remove(&self, keys: &[Key]) {
        keys.iter().for_each(|key| self.unsaved.forget(key));
        self.velod.metadata_put_all(TABLE, keys.iter().map(|key| (key.to_vec(), None)).collect()).await;
        keys.iter().for_each(|key| self.cache.0.lock().remove(key));
    }
}
