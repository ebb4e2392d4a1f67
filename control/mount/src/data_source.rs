//! Sets up the reads and background tasks that provide the data of a listing.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use velo_object::ObjectId;

use crate::background::Background;
use crate::context::Context;
use crate::demands::Demands;
use crate::listing::Listing;
use crate::profile::Recorder;
use crate::reads::Reads;
use crate::{Control, FetchOptions};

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
        socket: PathBuf,
        control: Arc<dyn Control>,
        fetching: FetchOptions,
    ) -> io::Result<Self> {
        let demands = Arc::new(Demands::new(&control, id, listing.pack_ids(), fetching.lazy)?);
        let recorder = Arc::new(Recorder::default());
        if !fetching.profile {
            recorder.finish();
        }
        let context = Context {
            socket,
            tree: id,
            listing,
            demands,
            recorder,
            control,
            store_full: Arc::new(AtomicBool::new(false)),
        };
        Ok(Self { reads: Reads::new(&context, fetching.timeout), context, fetching })
    }

    /// Starts the tasks that fetch the content and protect it from eviction.
    pub(crate) fn start_background(self) -> io::Result<Background> {
        Background::start(self.context, !self.fetching.lazy)
    }
}
