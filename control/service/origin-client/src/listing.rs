//! Lists a prefix of a bucket, page by page. A listing either reaches the last object or fails, because callers
//! delete the files that it lacks.

use std::collections::HashSet;
use std::sync::Arc;

use object_store::list::PaginatedListOptions;
use velo_runtime::boxed;

use super::bucket::Bucket;
use super::clouds::PagedStore;
use super::xml::Element;
use super::{RemoteError, from_store_error, with_retries};

/// Maximum size of a listing page: 1,000 keys of 1,000 characters, each escaped as an XML entity.
const MAX_PAGE_BYTES: usize = 16 << 20;

/// An entry of a bucket listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object {
    /// The complete key, including the listed prefix.
    pub key: String,
    /// The size in bytes.
    pub size_bytes: u64,
    /// The ETag, if the server reports one.
    pub etag: Option<String>,
    /// The unparsed modification time.
    pub modified: String,
}

impl Object {
    fn parse(object: &Element) -> Option<Self> {
        // Some services omit the quotes of an ETag in listings.
        let etag =
            object.get("ETag").map(|etag| etag.trim().trim_matches('"')).filter(|etag| !etag.is_empty());
        Some(Self {
            key: object.get("Key")?.to_owned(),
            size_bytes: object.get("Size")?.trim().parse().ok()?,
            etag: etag.map(|etag| format!("\"{etag}\"")),
            modified: object.get("LastModified").unwrap_or_default().to_owned(),
        })
    }
}

/// The client that requests the pages.
pub(super) enum Service {
    S3(Arc<Bucket>),
    Store(Arc<dyn PagedStore>),
}

/// The position of a page.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Cursor {
    Start,
    Token(String),
    /// The preceding key, for a service that has only version 1 of `ListObjects`.
    Marker(String),
}

struct Page {
    objects: Vec<Object>,
    next: Option<Cursor>,
}

/// A running listing.
pub struct Pages<'a> {
    service: Service,
    /// The URL for messages.
    url: &'a str,
    prefix: &'a str,
    /// `None` after the last page.
    cursor: Option<Cursor>,
    visited: HashSet<Cursor>,
}

impl<'a> Pages<'a> {
    pub(super) fn new(service: Service, url: &'a str, prefix: &'a str) -> Self {
        Self { service, url, prefix, cursor: Some(Cursor::Start), visited: HashSet::new() }
    }

    /// Returns the objects of the next page, which may be empty, or `None` at the end.
    ///
    /// # Errors
    /// A request fails in spite of retries, or the service does not lead to the remaining objects.
    #[boxed]
    pub async fn next_page(&mut self) -> Result<Option<Vec<Object>>, RemoteError> {
        let Some(cursor) = &self.cursor else { return Ok(None) };
        let Page { objects, next } = match &self.service {
            Service::S3(bucket) => self.s3_page(bucket, cursor).await?,
            Service::Store(store) => self.store_page(store, cursor).await?,
        };
        if next.as_ref().is_some_and(|next| !self.visited.insert(next.clone())) {
            return Err(self.incomplete());
        }
        self.cursor = next;
        Ok(Some(objects))
    }

    async fn s3_page(&self, bucket: &Arc<Bucket>, cursor: &Cursor) -> Result<Page, RemoteError> {
        let prefix = ("prefix", self.prefix);
        let parameters = match cursor {
            Cursor::Start => vec![("list-type", "2"), prefix],
            Cursor::Token(token) => vec![("list-type", "2"), prefix, ("continuation-token", token.as_str())],
            Cursor::Marker(key) => vec![prefix, ("marker", key.as_str())],
        };
        let file = bucket.listing_page(self.prefix, &parameters);
        let body = with_retries(|| file.read_text(MAX_PAGE_BYTES)).await?;
        let invalid = || {
            self.failed("the response is not a list of objects: check that origin.endpoint is an S3-compatible service")
        };
        let list =
            Element::parse(&body).filter(|list| list.name() == "ListBucketResult").ok_or_else(invalid)?;
        let objects: Option<Vec<Object>> = list.children_named("Contents").map(Object::parse).collect();
        let objects = objects.ok_or_else(invalid)?;
        let text = |name| list.get(name).filter(|text| !text.is_empty()).map(str::to_owned);
        let is_truncated = text("IsTruncated").map(|text| !text.trim().eq_ignore_ascii_case("false"));
        let next = match (text("NextContinuationToken").map(Cursor::Token), is_truncated) {
            (None, Some(true)) => {
                let marker = text("NextMarker").or_else(|| Some(objects.last()?.key.clone()));
                Some(Cursor::Marker(marker.ok_or_else(|| self.incomplete())?))
            }
            // The last page may repeat its own token.
            (token, Some(false)) => token.filter(|token| token != cursor),
            (token, _) => token,
        };
        Ok(Page { objects, next })
    }

    async fn store_page(&self, store: &Arc<dyn PagedStore>, cursor: &Cursor) -> Result<Page, RemoteError> {
        let prefix = Some(self.prefix).filter(|prefix| !prefix.is_empty());
        let token = if let Cursor::Token(token) = cursor { Some(token) } else { None };
        let page = with_retries(|| async {
            let options = PaginatedListOptions { page_token: token.cloned(), ..Default::default() };
            store.list_paginated(prefix, options).await.map_err(|error| from_store_error(self.url, &error))
        });
        let page = page.await?;
        let objects = page.result.objects.into_iter().map(|meta| Object {
            key: meta.location.to_string(),
            size_bytes: meta.size,
            etag: meta.e_tag,
            modified: meta.last_modified.to_rfc3339(),
        });
        let next = page.page_token.filter(|token| !token.is_empty()).map(Cursor::Token);
        Ok(Page { objects: objects.collect(), next })
    }

    fn incomplete(&self) -> RemoteError {
        self.failed(
            "the listing is incomplete, because the service names no new page: use a more specific path, or check \
             that no proxy drops the query of requests",
        )
    }

    fn failed(&self, reason: &str) -> RemoteError {
        RemoteError::Failed { url: self.url.to_owned(), reason: reason.to_owned() }
    }
}
