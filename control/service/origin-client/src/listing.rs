//! Lists a prefix of a bucket, page by page. A listing either reaches the last object or fails, because callers
//! delete the files that it lacks.

use std::collections::HashSet;
use std::sync::Arc;

use velo_runtime::boxed;

use super::bucket::Bucket;
use super::service::Service;
use super::xml::Element;
use super::{RemoteError, servers, with_retries};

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
    /// Returns whether it was written within this time, by the clock of the host.
    pub fn is_younger_than(&self, age: std::time::Duration) -> bool {
        let written =
            humantime::parse_rfc3339(&self.modified).or_else(|_| httpdate::parse_http_date(&self.modified));
        written.is_ok_and(|time| time.elapsed().unwrap_or_default() < age)
    }
}

/// Some services omit the quotes of an ETag in listings.
fn quoted(etag: Option<&str>) -> Option<String> {
    etag.map(|etag| etag.trim().trim_matches('"'))
        .filter(|etag| !etag.is_empty())
        .map(|etag| format!("\"{etag}\""))
}

impl Object {
    fn parse(object: &Element) -> Option<Self> {
        Some(Self {
            key: object.get("Key")?.to_owned(),
            size_bytes: object.get("Size")?.trim().parse().ok()?,
            etag: quoted(object.get("ETag")),
            modified: object.get("LastModified").unwrap_or_default().to_owned(),
        })
    }

    /// Parses a blob of Azure. A directory gets the form of S3's markers.
    fn parse_blob(blob: &Element) -> Option<Self> {
        let properties = blob.children_named("Properties").next()?;
        let size_bytes = properties.get("Content-Length")?.trim().parse().ok()?;
        let mark = blob
            .children_named("Metadata")
            .find_map(|all| all.get("hdi_isfolder").or_else(|| all.get("Hdi_isfolder")));
        let is_directory = mark.is_some_and(|mark| mark.eq_ignore_ascii_case("true"))
            || properties.get("ResourceType") == Some("directory");
        Some(Self {
            key: [blob.get("Name")?, if is_directory && size_bytes == 0 { "/" } else { "" }].concat(),
            size_bytes,
            etag: quoted(properties.get("Etag")),
            modified: properties.get("Last-Modified").unwrap_or_default().to_owned(),
        })
    }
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
pub struct Pages {
    bucket: Arc<Bucket>,
    prefix: String,
    /// `None` after the last page.
    cursor: Option<Cursor>,
    visited: HashSet<Cursor>,
}

impl Pages {
    /// Prepares to list the keys that begin with `prefix`.
    pub fn new(bucket: Arc<Bucket>, prefix: String) -> Self {
        Self { bucket, prefix, cursor: Some(Cursor::Start), visited: HashSet::new() }
    }

    /// Returns the objects of the next page, which may be empty, or `None` at the end.
    ///
    /// # Errors
    /// A request fails in spite of retries, or the service does not lead to the remaining objects.
    #[boxed]
    pub async fn next_page(&mut self) -> Result<Option<Vec<Object>>, RemoteError> {
        let Some(cursor) = &self.cursor else { return Ok(None) };
        let Page { objects, next } = match self.bucket.service {
            Service::S3 | Service::Google => self.s3_page(cursor).await?,
            Service::Azure => self.azure_page(cursor).await?,
        };
        if next.as_ref().is_some_and(|next| !self.visited.insert(next.clone())) {
            return Err(self.incomplete());
        }
        self.cursor = next;
        Ok(Some(objects))
    }

    async fn s3_page(&self, cursor: &Cursor) -> Result<Page, RemoteError> {
        let prefix = ("prefix", self.prefix.as_str());
        let parameters = match cursor {
            Cursor::Start => vec![("list-type", "2"), prefix],
            Cursor::Token(token) => vec![("list-type", "2"), prefix, ("continuation-token", token.as_str())],
            Cursor::Marker(key) => vec![prefix, ("marker", key.as_str())],
        };
        let list = self.request(&parameters, "ListBucketResult").await?;
        let objects: Option<Vec<Object>> = list.children_named("Contents").map(Object::parse).collect();
        let objects = objects.ok_or_else(|| self.invalid())?;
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

    async fn azure_page(&self, cursor: &Cursor) -> Result<Page, RemoteError> {
        let mut parameters =
            vec![("restype", "container"), ("comp", "list"), ("include", "metadata"), ("maxresults", "1000")];
        parameters.extend((!self.prefix.is_empty()).then_some(("prefix", self.prefix.as_str())));
        if let Cursor::Token(token) = cursor {
            parameters.push(("marker", token));
        }
        let list = self.request(&parameters, "EnumerationResults").await?;
        let blobs = list.children_named("Blobs").flat_map(|blobs| blobs.children_named("Blob"));
        let objects = blobs.map(Object::parse_blob).collect::<Option<_>>().ok_or_else(|| self.invalid())?;
        let next = list.get("NextMarker").filter(|token| !token.is_empty());
        Ok(Page { objects, next: next.map(|token| Cursor::Token(token.to_owned())) })
    }

    async fn request(&self, parameters: &[(&str, &str)], root: &str) -> Result<Element, RemoteError> {
        let file = self.bucket.listing_page(&self.prefix, parameters);
        servers::wait_for_pause(file.url()).await;
        let body = with_retries(|| file.read_text(MAX_PAGE_BYTES)).await?;
        Element::parse(&body).filter(|list| list.name() == root).ok_or_else(|| self.invalid())
    }

    fn invalid(&self) -> RemoteError {
        self.failed(
            "the response is not a list of objects: check that origin.endpoint is an S3-compatible service",
        )
    }

    fn incomplete(&self) -> RemoteError {
        self.failed(
            "the listing is incomplete, because the service names no new page: use a more specific path, or check \
             that no proxy drops the query of requests",
        )
    }

    fn failed(&self, reason: &str) -> RemoteError {
        RemoteError::Failed { url: format!("{}/{}", self.bucket.url, self.prefix), reason: reason.to_owned() }
    }
}
