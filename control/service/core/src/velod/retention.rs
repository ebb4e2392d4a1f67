//! The requests that list, set and release pins, and those that delete content.

use velo_object::{BlobId, ObjectId};
use velo_runtime::boxed;
use velo_socket::{Request, Response};

use super::{Velod, VelodError};

impl Velod {
    /// Evicts blobs, except those that are pinned or in use.
    #[boxed]
    pub async fn evict(&self, blobs: Vec<BlobId>) -> Result<(), VelodError> {
        self.delete(Request::Evict { blobs }).await.map(drop)
    }

    /// Sends a request that deletes content.
    pub(crate) async fn delete(&self, request: Request) -> Result<velo_api::Removal, VelodError> {
        expect!(self.request(request), "delete", Response::Removed { blobs, bytes, kept } => velo_api::Removal { blobs, bytes, kept_blobs: kept })
    }

    /// Returns the file that contains each blob.
    pub(crate) async fn locate(
        &self,
        blobs: &[BlobId],
    ) -> Result<Vec<Option<velo_socket::StoredFile>>, VelodError> {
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
