//! The requests that list, set and release pins, and those that delete content.

use velo_object::{BlobId, ObjectId};
use velo_runtime::boxed;
use velo_socket::collector::Deletion;
use velo_socket::{Claim, OwnedRoot, Owner, Request, Response};

use super::{Velod, VelodError};

/// Number of ids in one request about roots.
const BATCH_IDS: usize = 1000;

/// Names the capability to delete content. The collector has the only implementation for [`Velod`], and keeps the
/// constructor of its permit private.
pub(crate) trait Deletes {
    type Permit;
}

/// The files that enter the store while a job runs. Without a release they stay as cache.
pub struct TemporaryRoot(Velod);

impl TemporaryRoot {
    /// Begins the root of a job.
    #[boxed]
    pub async fn begin(velod: &Velod) -> Result<Self, VelodError> {
        let connection = Velod(velod.0.dedicated());
        expect!(connection.request(Request::BeginTemporaryRoot), "begin", Response::Done => ())?;
        Ok(Self(connection))
    }

    /// Frees those of the job's blobs that were not stored before it, and that nobody else needs.
    #[boxed]
    pub async fn release(&self, blobs: &[BlobId]) -> Result<(), VelodError> {
        for batch in blobs.chunks(BATCH_IDS) {
            let request = Request::ReleaseAdded(batch.to_vec());
            expect!(self.0.request(request), "release", Response::Removed { .. } => ())?;
        }
        Ok(())
    }
}

impl Velod {
    /// Deletes content for the collector.
    pub(crate) async fn delete(
        &self,
        _: <Self as Deletes>::Permit,
        deletion: Deletion,
    ) -> Result<velo_api::Removal, VelodError> {
        let removal = |blobs, bytes, kept_blobs| velo_api::Removal { blobs, bytes, kept_blobs };
        let response = self.request(deletion.into_request());
        expect!(response, "delete", Response::Removed { blobs, bytes, kept } => removal(blobs, bytes, kept))
    }

    /// Pins a root for an owner. Absent content is protected once it arrives.
    #[boxed]
    pub async fn add_owner(&self, root: ObjectId, owner: Owner) -> Result<(), VelodError> {
        expect!(self.request(Request::AddOwner(root, owner)), "pin", Response::Done => ())
    }

    /// Releases an owner, if the root has it. Content without an owner stays as cache.
    #[boxed]
    pub async fn release_owner(&self, root: ObjectId, owner: Owner) -> Result<(), VelodError> {
        expect!(self.request(Request::ReleaseOwner(root, owner)), "unpin", Response::Done => ())
    }

    /// Atomically replaces a claim, if the root still has it, by any number of owners.
    #[boxed]
    pub async fn pass_claim(
        &self,
        root: ObjectId,
        claim: Claim,
        heirs: Vec<Owner>,
    ) -> Result<(), VelodError> {
        expect!(self.request(Request::PassClaim(root, claim, heirs)), "pass", Response::Done => ())
    }

    /// Releases claims for a rule. Their content becomes the first cache to be evicted.
    #[boxed]
    pub async fn retire(&self, claims: &[(ObjectId, Claim)]) -> Result<(), VelodError> {
        for batch in claims.chunks(BATCH_IDS) {
            expect!(self.request(Request::Retire(batch.to_vec())), "retire", Response::Done => ())?;
        }
        Ok(())
    }

    /// Gives the claim of a `retired` owner to `owner`, unless a part of the content has left since its release.
    pub(crate) async fn restore(
        &self,
        root: ObjectId,
        retired: Owner,
        owner: Owner,
    ) -> Result<(), VelodError> {
        expect!(self.request(Request::Restore { root, retired, owner }), "restore", Response::Done => ())
    }

    /// Returns those of the roots that are pinned or retired.
    #[boxed]
    pub async fn owners_of(&self, ids: &[ObjectId]) -> Result<Vec<OwnedRoot>, VelodError> {
        let mut roots = Vec::new();
        for batch in ids.chunks(BATCH_IDS) {
            let request = Request::OwnersOf(batch.to_vec());
            roots.extend(expect!(self.request(request), "owners", Response::Owned(page) => page)?);
        }
        Ok(roots)
    }

    /// Lists the pinned roots with their owners.
    #[boxed]
    pub async fn owned_roots(&self) -> Result<Vec<OwnedRoot>, VelodError> {
        self.list_owned(Request::OwnedRoots).await
    }

    /// Lists the roots that a rule has released, and of which files remain.
    pub(crate) async fn retired_roots(&self) -> Result<Vec<OwnedRoot>, VelodError> {
        self.list_owned(Request::RetiredRoots).await
    }

    async fn list_owned(
        &self,
        page_after: fn(Option<ObjectId>) -> Request,
    ) -> Result<Vec<OwnedRoot>, VelodError> {
        let mut roots: Vec<OwnedRoot> = Vec::new();
        loop {
            let request = page_after(roots.last().map(|root| root.id));
            let page = expect!(self.request(request), "owners", Response::Owned(page) => page)?;
            if page.is_empty() {
                return Ok(roots);
            }
            roots.extend(page);
        }
    }

    /// Returns the file that contains each blob.
    #[boxed]
    pub async fn locate(&self, blobs: &[BlobId]) -> Result<Vec<Option<velo_socket::StoredFile>>, VelodError> {
        let mut files = Vec::with_capacity(blobs.len());
        for batch in blobs.chunks(velo_peers::messages::MAX_IDS) {
            files.extend(expect!(self.request(Request::Locate(batch.to_vec())), "locate", Response::Files(files) => files)?);
        }
        Ok(files)
    }

    /// Returns the files outside the store that hold these blobs.
    pub(crate) async fn locations(
        &self,
        blobs: Vec<BlobId>,
    ) -> Result<Vec<velo_socket::Location>, VelodError> {
        expect!(self.request(Request::Locations(blobs)), "locations", Response::Locations(found) => found)
    }

    /// Replaces the set of blobs that are evicted after all others.
    pub(crate) async fn evict_last(&self, blobs: Vec<BlobId>) -> Result<(), VelodError> {
        expect!(self.request(Request::EvictLast(blobs)), "evict last", Response::Done => ())
    }

    /// Marks a blob as the next version of others.
    pub(crate) async fn supersede(&self, new: BlobId, old: Vec<BlobId>) -> Result<(), VelodError> {
        expect!(self.request(Request::Supersede(new, old)), "supersede", Response::Done => ())
    }

    /// Lists the roots of all kinds.
    pub(crate) async fn roots(&self) -> Result<Vec<velo_socket::Root>, VelodError> {
        let mut roots: Vec<velo_socket::Root> = Vec::new();
        loop {
            let request = Request::Roots(roots.last().map(|root| root.id));
            let page = expect!(self.request(request), "roots", Response::Roots(page) => page)?;
            if page.is_empty() {
                return Ok(roots);
            }
            roots.extend(page);
        }
    }

    /// Pins or unpins a root.
    #[boxed]
    pub async fn pin(&self, root: ObjectId, pinned: bool) -> Result<(), VelodError> {
        expect!(self.request(Request::Pin { root, pinned }), "pin", Response::Done => ())
    }

    /// Releases a user's pin unless it was set after `cutoff_ms`.
    #[boxed]
    pub async fn unpin_older(&self, root: ObjectId, cutoff_ms: u64) -> Result<(), VelodError> {
        expect!(self.request(Request::UnpinOlder(root, cutoff_ms)), "unpin", Response::Done => ())
    }

    /// Pins a version together with its chain of deltas.
    #[boxed]
    pub async fn pin_chain(
        &self,
        chain: &velo_peers::versions::Chain,
        pin: velo_socket::ChainPin,
    ) -> Result<(), VelodError> {
        let request = Request::PinChain { base: chain.start, steps: chain.steps(), pin };
        expect!(self.request(request), "pin", Response::Done => ())
    }

    /// The pinned roots.
    #[boxed]
    pub async fn pins(&self) -> Result<Vec<ObjectId>, VelodError> {
        expect!(self.request(Request::Pins), "pins", Response::Pins(pins) => pins)
    }

    /// Sets or releases the pin of a replication policy.
    #[boxed]
    pub async fn set_policy_pin(&self, root: &ObjectId, kept: bool) -> Result<(), VelodError> {
        expect!(self.request(Request::SetPolicyPin { root: *root, kept }), "keep", Response::Done => ())
    }

    /// The roots that policies keep here.
    #[boxed]
    pub async fn policy_pins(&self) -> Result<Vec<ObjectId>, VelodError> {
        expect!(self.request(Request::PolicyPins), "kept", Response::Pins(pins) => pins)
    }

    /// Sets or releases the pins of S3 uploads.
    #[boxed]
    pub async fn set_upload_pins(&self, blobs: Vec<BlobId>, pinned: bool) -> Result<(), VelodError> {
        expect!(self.request(Request::SetUploadPins { blobs, pinned }), "pin", Response::Done => ())
    }

    /// Lists the pins of S3 uploads.
    #[boxed]
    pub async fn upload_pins(&self) -> Result<Vec<BlobId>, VelodError> {
        const PAGE: u32 = 200_000;
        let mut blobs = Vec::new();
        loop {
            let request = Request::UploadPins { after: blobs.last().copied(), limit: PAGE };
            let page = expect!(self.request(request), "pins", Response::Ids(ids) => ids)?;
            blobs.extend(&page);
            if page.len() < PAGE as usize {
                return Ok(blobs);
            }
        }
    }

    /// Returns those of the blobs that a job or a mount uses.
    #[boxed]
    pub async fn held(&self, blobs: Vec<BlobId>) -> Result<Vec<BlobId>, VelodError> {
        expect!(self.request(Request::Held(blobs)), "held", Response::Ids(ids) => ids)
    }
}
