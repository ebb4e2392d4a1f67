//! Prepares the final place of a piece in the memory tier, so that a fabric can write to it.
//!
//! Clearing new pages and registering them with a device costs about half as much as hashing them. That is too much
//! for the engine or for a worker, so such a read visits a verifier before it is posted.

use velo_fabric::landing::Landing;
use velo_fabric::pool::Buffer;
use velo_fabric::rdma::device::FileRegions;
use velo_files::mapped::Place;

/// A claimed piece, and the RDMA device that will write it, if any.
pub(crate) struct Preparation {
    pub(crate) place: Place,
    pub(crate) device: Option<FileRegions>,
}

impl Preparation {
    /// Whether [`Self::redirect`] would not block.
    pub(crate) fn is_ready(&self) -> bool {
        self.device.as_ref().map_or_else(|| self.place.is_allocated(), |device| device.is_ready(&self.place))
    }

    /// Points the buffer of a read at the piece. After a failure the buffer stays as it is, and the piece is copied.
    pub(crate) fn redirect(self, buffer: &mut Buffer) {
        let landing = match self.device {
            Some(device) => device.landing(self.place),
            None => Landing::new(self.place).ok(),
        };
        landing.into_iter().for_each(|landing| buffer.redirect(landing));
    }
}

impl std::fmt::Debug for Preparation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Preparation").field("range", &self.place.range()).finish_non_exhaustive()
    }
}
