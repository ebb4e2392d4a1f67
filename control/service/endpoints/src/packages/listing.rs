//! The files that an index document lists, and a cache that avoids parsing the document for each file.

use std::collections::HashMap;
use std::sync::Arc;

use axum::http::StatusCode;
use lru::LruCache;
use parking_lot::Mutex;
use reqwest::Url;
use velo_http_server::ApiError;
use velo_object::BlobId;
use velo_upstream::mirror::{Checksum, Document};

/// Maximum number of files in all cached listings, at about 400 bytes each.
const MAX_CACHED_FILES: usize = 100_000;

/// A file as its index describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Artifact {
    pub(super) url: String,
    pub(super) checksum: Option<Checksum>,
    pub(super) size_bytes: Option<u64>,
}

/// The files of one package, by a key that the protocol chooses.
pub(super) type Listing = HashMap<String, Artifact>;

/// Reads a document, given its body and its URL.
pub(super) type Parser = fn(&[u8], &Url) -> anyhow::Result<Listing>;

/// Runs a parser on a blocking thread, because an index can have tens of megabytes.
pub(super) async fn parse<T: Send + 'static>(
    document: &Document,
    parser: impl FnOnce(&[u8], &Url) -> anyhow::Result<T> + Send + 'static,
) -> Result<T, ApiError> {
    let body = document.body.clone();
    let url = document.url.clone();
    let result = velo_runtime::spawn_blocking(move || parser(&body, &url.parse()?)).await;
    result.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
        let message = format!("{} is not a valid index ({error}): check the upstream's URL", document.url);
        ApiError::new(StatusCode::BAD_GATEWAY, "unreachable", message)
    })
}

/// Recently used listings.
pub(super) struct Listings(Mutex<Cache>);

struct Cache {
    /// The key includes the URL, against which relative links were resolved.
    entries: LruCache<(BlobId, String), Arc<Listing>>,
    weight: usize,
}

fn weight(listing: &Listing) -> usize {
    listing.len() + 1
}

impl Default for Listings {
    fn default() -> Self {
        Self(Mutex::new(Cache { entries: LruCache::unbounded(), weight: 0 }))
    }
}

impl Listings {
    pub(super) async fn get(&self, document: &Document, parser: Parser) -> Result<Arc<Listing>, ApiError> {
        let key = (document.id, document.url.clone());
        if let Some(listing) = self.0.lock().entries.get(&key) {
            return Ok(Arc::clone(listing));
        }
        let listing = Arc::new(parse(document, parser).await?);
        let mut cache = self.0.lock();
        if cache.entries.put(key, Arc::clone(&listing)).is_none() {
            cache.weight += weight(&listing);
        }
        while cache.weight > MAX_CACHED_FILES
            && let Some((_, evicted)) = cache.entries.pop_lru()
        {
            cache.weight -= weight(&evicted);
        }
        Ok(listing)
    }
}
