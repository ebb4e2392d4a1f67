//! The URLs of recently imported content. The live view shows them instead of ids.

use parking_lot::Mutex;
use velo_object::BlobId;
use velo_origin_client::redact_url;
use velo_runtime::bounded::BoundedCache;

/// Capacity of the cache. The live view shows fewer transfers.
const MAX_URLS: usize = 1000;
/// Minimum size of a file whose URL is recorded. The live view merges small unnamed transfers into one line.
const MIN_BYTES: u64 = 1_000_000;

/// Redacted URLs by blob.
#[derive(Debug, Default)]
pub struct Urls(Mutex<BoundedCache<BlobId, String, MAX_URLS>>);

impl Urls {
    pub(super) fn insert(&self, blob: BlobId, size_bytes: u64, url: &str) {
        if size_bytes >= MIN_BYTES {
            self.0.lock().insert(blob, redact_url(url));
        }
    }

    /// Returns the URL from which a blob was imported.
    pub fn get(&self, blob: &BlobId) -> Option<String> {
        self.0.lock().get(blob).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_redacted_urls_only_for_large_files() {
        let urls = Urls::default();
        let [large, small] = [1, 2].map(|byte| BlobId::from_bytes([byte; 32]));
        urls.insert(large, MIN_BYTES, "https://user:secret@host/weights?signature=secret");
        urls.insert(small, 10, "https://host/config.json");
        let label = urls.get(&large).expect("a URL for the large file");
        assert!(label.contains("host/weights") && !label.contains("secret"), "{label}");
        assert_eq!(urls.get(&small), None);
    }
}
