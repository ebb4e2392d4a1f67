//! Imports on demand: the URL is only listed, and the caller requests files and ranges in the order in which it reads
//! them. All belong to the versions of that listing.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use velo_object::SizedBlob;
use velo_peers::payloads::SourceFile;

use super::ImportError;
use super::list::{Directory, Listing};
use super::served::Served;

/// Maximum time for which one request waits for a file.
const WAIT: Duration = Duration::from_secs(1);
/// Maximum number of files that one import fetches at a time.
const MAX_PENDING: usize = 64;

type Outcome = watch::Receiver<Option<Result<SizedBlob, ImportError>>>;

/// The files of an import on demand.
#[derive(Debug)]
pub struct ListedFiles {
    /// Paths and versions. All sizes are known. The path of a single file is empty.
    pub files: Vec<(String, SourceFile)>,
    /// The caller's token for the server.
    pub(super) token: Option<String>,
    /// The requested files, until their outcome is delivered.
    pending: Mutex<HashMap<usize, Outcome>>,
    /// The pieces of each file that the caller has read early.
    served: Mutex<HashMap<usize, Arc<Served>>>,
}

impl ListedFiles {
    /// Returns `None` for a listing that lacks sizes, which needs an ordinary import.
    pub(super) fn new(listing: &Listing, token: Option<&str>) -> Option<Self> {
        let files = match listing {
            Listing::File(file) => vec![(String::new(), file.clone())],
            Listing::Directory(Directory { files, .. }) => files.clone(),
            Listing::Content(_) => return None,
        };
        files.iter().all(|(_, file)| file.size_bytes.is_some()).then(|| Self {
            files,
            token: token.map(str::to_owned),
            pending: Mutex::default(),
            served: Mutex::default(),
        })
    }

    pub(super) fn served(&self, index: usize) -> Arc<Served> {
        Arc::clone(self.served.lock().entry(index).or_default())
    }

    /// Waits briefly for a file. The first request runs `fetch`, which continues between requests.
    pub(super) async fn poll_file(
        &self,
        key: usize,
        fetch: impl Future<Output = Result<SizedBlob, ImportError>> + Send + 'static,
    ) -> Option<Result<SizedBlob, ImportError>> {
        let mut outcome = {
            let mut pending = self.pending.lock();
            if pending.len() >= MAX_PENDING && !pending.contains_key(&key) {
                pending.retain(|_, outcome| outcome.borrow().is_none());
                return None;
            }
            let start = || {
                let (sender, receiver) = watch::channel(None);
                velo_runtime::spawn(async move { sender.send_replace(Some(fetch.await)) });
                receiver
            };
            pending.entry(key).or_insert_with(start).clone()
        };
        let result = tokio::time::timeout(WAIT, outcome.wait_for(Option::is_some)).await.ok()?.ok()?.clone();
        // The file may be evicted, so a later request checks again.
        self.pending.lock().remove(&key);
        result
    }
}
