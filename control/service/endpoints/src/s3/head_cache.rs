//! Caches the metadata of objects in buckets.
//!
//! A write or a contradicting listing removes an entry. This also applies while its request is in flight,
//! because the response may describe the older version.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use axum::http::{HeaderMap, header};
use parking_lot::Mutex;
use velo_origin_client::Element;
use velo_runtime::keyed_lock::KeyedLock;

use super::signature::decode_query_text;

/// Maximum number of objects whose metadata is cached.
const MAX_ENTRIES: usize = 100_000;

#[derive(Debug)]
enum Entry {
    /// A request has started. Its response is cached only if this entry still exists.
    Pending,
    Cached {
        requested_at: Instant,
        head: Arc<HeaderMap>,
    },
}

impl Entry {
    fn etag(&self) -> Option<&str> {
        let Self::Cached { head, .. } = self else { return None };
        Some(head.get(header::ETAG)?.to_str().ok()?.trim_matches('"'))
    }
}

/// HEAD responses by `BUCKET/KEY`.
#[derive(Debug, Default)]
pub(super) struct HeadCache {
    entries: Mutex<BTreeMap<String, Entry>>,
    /// Allows one request for each object at a time.
    requests: KeyedLock,
}

impl HeadCache {
    fn get(&self, path: &str, is_current: impl Fn(Instant) -> bool) -> Option<Arc<HeaderMap>> {
        match self.entries.lock().get(path)? {
            Entry::Cached { requested_at, head } if is_current(*requested_at) => Some(Arc::clone(head)),
            _ => None,
        }
    }

    /// Returns the cached metadata, or requests it. Concurrent callers share one request.
    pub(super) async fn get_or_fetch<R, E>(
        &self,
        path: String,
        is_current: impl Fn(Instant) -> bool,
        fetch: impl AsyncFnOnce() -> Result<Result<HeaderMap, R>, E>,
    ) -> Result<Result<Arc<HeaderMap>, R>, E> {
        if let Some(cached) = self.get(&path, &is_current) {
            return Ok(Ok(cached));
        }
        let _guard = self.requests.lock(&path).await;
        if let Some(cached) = self.get(&path, &is_current) {
            return Ok(Ok(cached));
        }
        {
            let mut entries = self.entries.lock();
            if entries.len() >= MAX_ENTRIES {
                entries.pop_first();
            }
            entries.insert(path.clone(), Entry::Pending);
        }
        let requested_at = Instant::now();
        let result = fetch().await.map(|response| response.map(Arc::new));
        let mut entries = self.entries.lock();
        if let (Some(_), Ok(Ok(head))) = (entries.remove(&path), &result) {
            entries.insert(path, Entry::Cached { requested_at, head: Arc::clone(head) });
        }
        result
    }

    /// Invalidates the metadata of one object.
    pub(super) fn invalidate(&self, path: &str) {
        self.entries.lock().remove(path);
    }

    /// Invalidates the metadata of all objects of a bucket.
    pub(super) fn invalidate_bucket(&self, bucket: &str) {
        let mut entries = self.entries.lock();
        // `0` is the character after `/`.
        let range = entries.range(format!("{bucket}/")..format!("{bucket}0"));
        for path in range.map(|(path, _)| path.clone()).collect::<Vec<_>>() {
            entries.remove(&path);
        }
    }

    /// Invalidates the objects that have another ETag in a ListObjects response.
    pub(super) fn reconcile(&self, bucket: &str, listing: &[u8]) {
        let Some(listing) = str::from_utf8(listing).ok().and_then(Element::parse) else {
            return self.invalidate_bucket(bucket);
        };
        let is_encoded = listing.get("EncodingType") == Some("url");
        for object in listing.children_named("Contents") {
            let key = object.get("Key").unwrap_or_default();
            let path =
                format!("{bucket}/{}", if is_encoded { decode_query_text(key) } else { key.to_owned() });
            let etag = object.get("ETag").unwrap_or_default().trim().trim_matches('"');
            let mut entries = self.entries.lock();
            if entries.get(&path).and_then(Entry::etag) != Some(etag) {
                entries.remove(&path);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn concurrent_lookups_share_one_request() {
        let heads = HeadCache::default();
        let requests = AtomicUsize::new(0);
        let fetch = async || {
            requests.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(10)).await;
            Ok::<_, Infallible>(Ok::<_, ()>(HeaderMap::new()))
        };
        let lookups = (0..8).map(|_| heads.get_or_fetch("models/weights".to_owned(), |_| true, fetch));
        for cached in futures_util::future::join_all(lookups).await {
            assert!(cached.is_ok_and(|metadata| metadata.is_ok()));
        }
        assert_eq!(requests.load(Ordering::Relaxed), 1);
        let refetched = heads.get_or_fetch("models/weights".to_owned(), |_| false, fetch).await;
        assert!(refetched.is_ok_and(|metadata| metadata.is_ok()));
        assert_eq!(requests.load(Ordering::Relaxed), 2, "the cached entry is stale");
    }

    #[tokio::test]
    async fn a_response_from_before_a_write_is_not_cached() {
        let heads = HeadCache::default();
        let fetch = async || {
            // The object is overwritten while the request is in flight.
            heads.invalidate("models/weights");
            Ok::<_, Infallible>(Ok::<_, ()>(HeaderMap::new()))
        };
        let metadata = heads.get_or_fetch("models/weights".to_owned(), |_| true, fetch).await;
        assert!(metadata.is_ok_and(|metadata| metadata.is_ok()));
        assert!(heads.get("models/weights", |_| true).is_none());
    }

    #[tokio::test]
    async fn a_listing_invalidates_other_versions_and_requests_in_flight() {
        let heads = HeadCache::default();
        let list = |etag: &str| {
            let object = format!("<Contents><Key>a+%2B</Key><ETag>&quot;{etag}&quot;</ETag></Contents>");
            heads.reconcile("b", format!("<L>{object}<EncodingType>url</EncodingType></L>").as_bytes());
        };
        for (during, after, is_kept) in
            [(Some("new"), "old", false), (None, "new", false), (None, "old", true)]
        {
            let fetch = async || {
                during.into_iter().for_each(list);
                let head = HeaderMap::from_iter([(header::ETAG, "\"old\"".parse().expect("a value"))]);
                Ok::<_, Infallible>(Ok::<_, ()>(head))
            };
            assert!(heads.get_or_fetch("b/a +".to_owned(), |_| false, fetch).await.is_ok());
            list(after);
            assert_eq!(heads.get("b/a +", |_| true).is_some(), is_kept, "{during:?} {after}");
        }
    }
}
