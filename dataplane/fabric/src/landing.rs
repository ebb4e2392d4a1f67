//! The final place of a piece as the destination of its read.

#![forbid(unsafe_code)]

use std::any::Any;
use std::io;
use std::sync::Arc;

use velo_files::mapped::Place;

/// Memory that a device may access, for as long as this value exists.
pub struct DeviceAccess {
    /// The key for local work requests.
    pub(crate) lkey: u64,
    pub(crate) _registration: Arc<dyn Any + Send + Sync>,
}

/// A claimed piece whose memory is ready for a read. See [`crate::pool::Buffer::redirect`].
pub struct Landing {
    pub(crate) place: Place,
    pub(crate) access: Option<DeviceAccess>,
}

impl Landing {
    /// Allocates the memory of a piece that the processor will write. Blocks unless [`Place::is_allocated`].
    ///
    /// # Errors
    /// If no memory is available.
    pub fn new(place: Place) -> io::Result<Self> {
        place.allocate().map(|()| Self { place, access: None })
    }
}
