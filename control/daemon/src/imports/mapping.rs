//! Signed records of which content a URL had. The node that read the URL signs them, and every node that asked stores them.

use std::sync::Mutex;

use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_proto::mapping;
pub(crate) use velo_proto::mapping::Mapping;
use velo_proto::questions::SourceFile;
use velo_proto::readers::Key;
use velo_proto::signed::Signed;

use super::Imports;
use crate::bounded::Bounded;
use crate::remote::redact_url;
use crate::velod::VelodError;
use crate::{lock, now_ms};

/// The book's table: key of a version → signed mapping; key of a listing → the tree's id.
const TABLE: &str = "urls";

/// So many are kept in memory.
const MOST_READ: usize = 1000;

/// Mappings whose signatures were checked a while ago: a client reads a large file with hundreds of requests.
#[derive(Debug, Default)]
pub(super) struct Checked(Mutex<Bounded<Key, (Mapping, Signed), MOST_READ>>);

impl Checked {
    fn put(&self, key: &Key, found: &(Mapping, Signed)) {
        lock(&self.0).insert(*key, found.clone());
    }
}

impl Imports {
    /// What this node knows of a version.
    pub(crate) async fn mapping(&self, key: &Key) -> Option<(Mapping, Signed)> {
        let known = lock(&self.checked.0).get(key).cloned();
        if let Some((mapping, signed)) = known
            && [&signed]
                .into_iter()
                .chain(&mapping.vouches)
                .all(|said| self.check_signer(&said.signer).is_ok())
        {
            return Some((mapping, signed));
        }
        let value = self.velod.metadata_get(TABLE, key).await.ok()??;
        let signed: Signed = postcard::from_bytes(&value).ok()?;
        let found = (self.believed(&signed, key).ok()?, signed);
        self.checked.put(key, &found);
        Some(found)
    }

    /// Reads a mapping that a member signed for this version.
    pub(super) fn believed(&self, signed: &Signed, key: &Key) -> Result<Mapping, String> {
        let mapping: Mapping = signed.open().map_err(|error| error.to_string())?;
        let (signer, file) = (signed.signer, &mapping.file);
        self.check_signer(&signer)?;
        if mapping.cluster != self.cluster.id || file.key() != *key {
            return Err(format!("node {} signed an answer to a different request", signer.short()));
        }
        if file.size_bytes.is_some_and(|size| size != mapping.size_bytes) {
            return Err(format!(
                "node {} signed a different size for {}",
                signer.short(),
                redact_url(&file.url)
            ));
        }
        mapping.vouches.iter().try_for_each(|vouch| self.check_vouch(vouch, file, mapping.blob))?;
        self.urls.remember(mapping.blob, mapping.size_bytes, &file.url);
        Ok(mapping)
    }

    /// Whether a node may tell others what a URL has: it is or was a member, and is not revoked.
    pub(super) fn check_signer(&self, signer: &NodeId) -> Result<(), String> {
        if self.cluster.revoked(signer) {
            return Err(format!(
                "node {} is revoked, so its downloads are no longer trusted",
                signer.short()
            ));
        }
        if !self.cluster.was_member(signer) {
            return Err(format!("node {} is not a member of this cluster", signer.short()));
        }
        Ok(())
    }

    /// Says which content a version has.
    pub(super) fn sign_mapping(
        &self,
        file: &SourceFile,
        blob: BlobId,
        size_bytes: u64,
        vouches: Vec<Signed>,
    ) -> (Mapping, Signed) {
        self.urls.remember(blob, size_bytes, &file.url);
        let (cluster, file) = (self.cluster.id, file.clone());
        let mapping = Mapping { cluster, file, blob, size_bytes, read_ms: now_ms(), vouches };
        let signed = self.cluster.identity.load().signer.sign(&mapping);
        (mapping, signed)
    }

    /// Takes over what another member signed, of its own accord.
    pub(crate) async fn accept_mapping(&self, signed: &Signed) -> Result<(), String> {
        let key = signed.open::<Mapping>().map_err(|error| error.to_string())?.file.key();
        self.believed(signed, &key)?;
        self.keep_mapping(&key, signed).await.map_err(|error| error.to_string())
    }

    pub(super) async fn keep_mapping(&self, key: &Key, signed: &Signed) -> Result<(), VelodError> {
        self.velod.metadata_put(TABLE, key, postcard::to_stdvec(signed).ok()).await?;
        lock(&self.checked.0).remove(key);
        Ok(())
    }

    /// Names the files of a directory, in order, with their versions. Each list of revocations changes it, so that a tree is made anew whose files a
    /// revoked node may have read.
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

    /// The tree that files with these versions made.
    pub(super) async fn known_tree(&self, listing: &Key) -> Option<ObjectId> {
        let value = self.velod.metadata_get(TABLE, listing).await.ok()??;
        let blob = BlobId::from_bytes(value.try_into().ok()?);
        Some(ObjectId { kind: ObjectKind::Tree, blob })
    }

    pub(super) async fn keep_tree(&self, listing: &Key, tree: BlobId) -> Result<(), VelodError> {
        self.velod.metadata_put(TABLE, listing, Some(tree.as_bytes().to_vec())).await
    }

    /// Forgets mappings that are no longer believed, and the oldest where there are too many.
    pub(crate) async fn forget_mappings(&self) {
        let Ok(entries) = self.velod.metadata_scan(TABLE).await else { return };
        let entries = entries.iter().map(|(key, value)| (&key[..], &value[..]));
        let gone = mapping::forgettable(entries, now_ms(), |signer| self.check_signer(signer).is_ok());
        // What the book still has is forgotten the next time.
        self.velod.metadata_put_all(TABLE, gone.into_iter().map(|key| (key.to_vec(), None)).collect()).await;
    }
}
