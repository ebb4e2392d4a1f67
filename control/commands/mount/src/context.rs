//! The state that the parts of a data source share.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use velo_object::ObjectId;

use crate::blobs::Blobs;
use crate::demands::Demands;
use crate::listing::Listing;
use crate::profile::Recorder;
use crate::retained::Retained;
use crate::{Control, RemoteFiles};

/// State that the reads and background tasks of a mount share.
pub(crate) struct Context {
    /// Path of velod's socket.
    pub(crate) socket: PathBuf,
    pub(crate) tree: ObjectId,
    pub(crate) listing: Arc<Listing>,
    pub(crate) blobs: Arc<Blobs>,
    pub(crate) retained: Arc<Retained>,
    pub(crate) demands: Arc<Demands>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) control: Arc<dyn Control>,
    /// Set if the listing has the versions of a URL's files instead of ids.
    pub(crate) remote: Option<Arc<dyn RemoteFiles>>,
    /// Set when the store has run out of space.
    pub(crate) store_full: Arc<AtomicBool>,
}
