//! The blobs that a job leaves out while the control service builds them from deltas.
//!
//! The job fetches its other blobs meanwhile, and completes only after these are released.

use std::collections::HashMap;

use velo_object::BlobId;
use velo_socket::Withholding;

#[derive(Debug, Default)]
pub(super) struct Withheld {
    modes: HashMap<BlobId, Withholding>,
    /// The withheld blobs that the job needs, with their trusted sizes.
    postponed: HashMap<BlobId, Option<u64>>,
    /// The blobs of which the job fetches only the pieces that readers demand.
    demanded: Vec<BlobId>,
}

/// The blobs that are no longer withheld.
pub(super) struct Released {
    pub(super) postponed: Vec<(BlobId, Option<u64>)>,
    pub(super) demanded: Vec<BlobId>,
}

impl Withheld {
    pub(super) fn new(modes: HashMap<BlobId, Withholding>) -> Self {
        Self { modes, ..Self::default() }
    }

    /// Returns whether the job waits for the release of a blob.
    pub(super) fn is_pending(&self) -> bool {
        !self.postponed.is_empty()
    }

    /// Records that the job needs a blob. Returns false if that blob is not withheld.
    pub(super) fn postpone(&mut self, blob: BlobId, size_bytes: Option<u64>) -> bool {
        let is_withheld = self.modes.contains_key(&blob);
        if is_withheld {
            self.postponed.insert(blob, size_bytes);
        }
        is_withheld
    }

    pub(super) fn demanded_count(&self) -> usize {
        self.demanded.len()
    }

    pub(super) fn allows_demand(&self, blob: &BlobId) -> bool {
        self.modes.get(blob) == Some(&Withholding::ExceptDemanded) && self.postponed.contains_key(blob)
    }

    /// Marks a postponed blob as demanded, and returns its trusted size.
    pub(super) fn demand(&mut self, blob: BlobId) -> Option<u64> {
        self.modes.remove(&blob);
        self.demanded.push(blob);
        self.postponed.remove(&blob).flatten()
    }

    /// Releases all blobs except those in `modes`. A released blob is never withheld again.
    pub(super) fn narrow(&mut self, mut modes: HashMap<BlobId, Withholding>) -> Released {
        let postponed = self.postponed.extract_if(|blob, _| !modes.contains_key(blob)).collect();
        let demanded = self.demanded.extract_if(.., |blob| !modes.contains_key(blob)).collect();
        modes.retain(|blob, _| self.modes.contains_key(blob));
        self.modes = modes;
        Released { postponed, demanded }
    }
}
