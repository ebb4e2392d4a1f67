//! Sets up the reads and background tasks that provide the data of a listing.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use velo_object::ObjectId;

use crate::background::Background;
use crate::blobs::Blobs;
use crate::context::Context;
use crate::demands::Demands;
use crate::listing::Listing;
use crate::profile::Recorder;
use crate::reads::Reads;
use crate::retained::Retained;
use crate::{Control, FetchOptions, RemoteFiles};

/// The data source of a mount or of a guest's memory.
pub(crate) struct DataSource {
    pub(crate) reads: Reads,
    context: Context,
    fetching: FetchOptions,
}

impl DataSource {
    /// Creates the source for the content `id`. `socket` is the path of velod's socket.
    pub(crate) fn new(
        id: ObjectId,
        listing: Arc<Listing>,
        remote: Option<Arc<dyn RemoteFiles>>,
        socket: PathBuf,
        control: Arc<dyn Control>,
        fetching: FetchOptions,
    ) -> io::Result<Self> {
        let demands = Arc::new(Demands::new(&control, id, listing.pack_ids(), fetching.lazy)?);
        let recorder = Arc::new(Recorder::default());
        if !fetching.profile || remote.is_some() {
            recorder.finish();
        }
        let blobs = Arc::new(Blobs::new(listing.pack_ids()));
        let context = Context {
            socket,
            tree: id,
            listing,
            retained: Arc::new(Retained::new(Arc::clone(&blobs))),
            blobs,
            demands,
            recorder,
            control,
            remote,
            store_full: Arc::new(AtomicBool::new(false)),
        };
        Ok(Self { reads: Reads::new(&context, fetching.timeout), context, fetching })
    }

    /// Starts the tasks that fetch the content and protect it from eviction.
    pub(crate) fn start_background(self) -> io::Result<Background> {
        Background::start(self.context, !self.fetching.lazy)
    }
}
