//! Mappings: signed records of the blob that one version of a URL contained.
//!
//! The downloading node signs a mapping, and every requesting node stores it in its metadata database.
//! Mappings of large files also go to two *witnesses*, which are chosen by rendezvous hashing. Signatures of
//! revoked nodes are not trusted.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use velo_core::cluster::Cluster;
use velo_core::directory::{Holders, Purpose};
use velo_core::peers::Peers;
use velo_core::velod::{Velod, VelodError};
use velo_object::{BlobId, Failure, NodeId, ObjectId, ObjectKind, SizedBlob};
use velo_proto::mapping;
use velo_proto::messages::{MAX_IDS, PeerRequest, PeerResponse};
use velo_proto::mirror::MirrorRequest;
use velo_proto::payloads::{FetchStatus, SourceFile};
use velo_proto::readers::{Key, rank_readers};
use velo_proto::signed::{Signed, Statement};
use velo_remote::redact_url;
use velo_runtime::bounded::BoundedCache;
use velo_runtime::now_ms;

pub(crate) use velo_proto::mapping::Mapping;

use super::urls::Urls;

/// Table in the metadata database: file key → signed mapping, and listing key → tree id.
const TABLE: &str = "urls";

/// Maximum number of mappings in memory.
const MAX_CACHED: usize = 1000;
/// Number of other members that store the mapping of a large file.
const WITNESSES: usize = 2;
/// Timeout of a request to a witness.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(2);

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
    /// The key of the file version or segment.
    pub(crate) key: Key,
    /// The byte range of a segment.
    pub(crate) part: Option<(u64, u64)>,
    pub(crate) blob: BlobId,
    /// Number of pieces that the node downloaded.
    pub(crate) pieces: u32,
}

impl Statement for Attestation {
    const DOMAIN: &'static str = "velo second look at a URL, version 1";
}

/// Signs, verifies, stores and distributes mappings.
pub struct Mappings {
    velod: Velod,
    peers: Peers,
    cluster: Arc<Cluster>,
    directory: Arc<dyn Holders>,
    urls: Arc<Urls>,
    cache: MappingCache,
}

impl Mappings {
    pub(super) fn new(cluster: Arc<Cluster>, directory: Arc<dyn Holders>, urls: Arc<Urls>) -> Arc<Self> {
        Arc::new(Self {
            velod: cluster.peers().velod,
            peers: cluster.peers(),
            cluster,
            directory,
            urls,
            cache: MappingCache::default(),
        })
    }

    /// Returns the locally stored mapping of a file version, if it is still trusted.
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
        let value = self.velod.metadata_get(TABLE, key).await.ok()??;
        let signed: Signed = postcard::from_bytes(&value).ok()?;
        let entry = (self.verify(&signed, key).ok()?, signed);
        self.cache.put(key, &entry);
        Some(entry)
    }

    /// Verifies that a mapping is for `key` and has only trusted signatures.
    pub(super) fn verify(&self, signed: &Signed, key: &Key) -> Result<Mapping, String> {
        let mapping: Mapping = signed.open().map_err(|error| error.to_string())?;
        let (signer, file) = (signed.signer, &mapping.file);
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
        attestations: Vec<Signed>,
    ) -> (Mapping, Signed) {
        self.urls.insert(blob, size_bytes, &file.url);
        let (cluster, file) = (self.cluster.id, file.clone());
        let mapping = Mapping { cluster, file, blob, size_bytes, read_ms: now_ms(), attestations };
        let signed = self.cluster.identity.load().signer.sign(&mapping);
        (mapping, signed)
    }

    /// Verifies and stores a mapping that a member has pushed.
    pub(crate) async fn accept(&self, signed: &Signed) -> Result<(), Failure> {
        let key = signed.open::<Mapping>().map_err(Failure::invalid)?.file.key();
        self.verify(signed, &key).map_err(Failure::invalid)?;
        Ok(self.store(&key, signed).await?)
    }

    pub(super) async fn store(&self, key: &Key, signed: &Signed) -> Result<(), VelodError> {
        self.velod.metadata_put(TABLE, key, postcard::to_stdvec(signed).ok()).await?;
        self.cache.0.lock().remove(key);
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
        let expired = mapping::expired_keys(entries, now_ms(), |signer| self.check_signer(signer).is_ok());
        // Failed deletions are repeated in the next pass.
        self.velod
            .metadata_put_all(TABLE, expired.into_iter().map(|key| (key.to_vec(), None)).collect())
            .await;
    }

    /// Signs an attestation for a file or segment.
    pub(super) fn attest(&self, file: &SourceFile, blob: BlobId, pieces: u64) -> Signed {
        let (cluster, key, part) = (self.cluster.id, file.key(), file.part);
        let pieces = u32::try_from(pieces).unwrap_or(u32::MAX);
        self.cluster.identity.load().signer.sign(&Attestation { cluster, key, part, blob, pieces })
    }

    /// Verifies an attestation for a file or one of its segments.
    pub(super) fn verify_attestation(
        &self,
        attestation: &Signed,
        file: &SourceFile,
        blob: BlobId,
    ) -> Result<(), String> {
        let (signer, statement) =
            (attestation.signer, attestation.open::<Attestation>().map_err(|error| error.to_string())?);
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

    /// Fetches the mapping of a large file from its witnesses.
    pub(super) async fn fetch_from_witnesses(
        self: &Arc<Self>,
        key: &Key,
        file: &SourceFile,
    ) -> Option<Mapping> {
        for node in self.witnesses(file) {
            let request = PeerRequest::Fetch { file: file.clone(), token: None };
            if let Ok(PeerResponse::Fetching(FetchStatus::Done(signed))) =
                self.peers.request(node, &request, WITNESS_TIMEOUT).await
                && let Ok(mapping) = self.verify(&signed, key)
                && self.store(key, &signed).await.is_ok()
            {
                return Some(mapping);
            }
        }
        None
    }

    /// Sends a mapping to its witnesses.
    pub(super) async fn send_to_witnesses(&self, file: &SourceFile, signed: Signed) {
        for node in self.witnesses(file) {
            let _ = self.peers.request(node, &PeerRequest::Mapped(signed.clone()), WITNESS_TIMEOUT).await;
        }
    }

    /// Removes mappings from this node.
    pub(crate) async fn remove(&self, keys: &[Key]) {
        self.velod.metadata_put_all(TABLE, keys.iter().map(|key| (key.to_vec(), None)).collect()).await;
        keys.iter().for_each(|key| self.cache.0.lock().remove(key));
    }

    /// Removes mappings here and on the nodes that have attested them, so that they are downloaded again.
    pub(super) async fn discard(&self, keys: &[Key], attestations: &[Signed]) {
        self.remove(keys).await;
        let mut signers = self.cluster.capable_members(true);
        signers.retain(|node| attestations.iter().any(|attestation| attestation.signer == *node));
        for keys in keys.chunks(MAX_IDS) {
            let request = PeerRequest::Mirror(MirrorRequest::Discard(keys.to_vec()));
            join_all(signers.iter().map(|node| self.peers.request(*node, &request, WITNESS_TIMEOUT))).await;
        }
    }

    fn witnesses(&self, file: &SourceFile) -> Vec<NodeId> {
        let mut nodes = rank_readers(&file.key(), self.cluster.capable_members(file.version.is_mirrored()));
        nodes.truncate(WITNESSES);
        nodes
    }

    /// Signs and distributes the mapping of a file that was uploaded through this node.
    pub async fn record_upload(
        self: &Arc<Self>,
        file: &SourceFile,
        content: SizedBlob,
    ) -> Result<(), VelodError> {
        let (key, SizedBlob { blob, size_bytes }) = (file.key(), content);
        let (_, signed) = self.sign(file, blob, size_bytes, Vec::new());
        self.store(&key, &signed).await?;
        let (this, file) = (Arc::clone(self), file.clone());
        tokio::spawn(async move { this.send_to_witnesses(&file, signed).await });
        Ok(())
    }
}
