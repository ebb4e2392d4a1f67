//! The requests to velod about its metadata database.

use futures_util::{StreamExt as _, stream};
use velo_object::{BlobId, ObjectId};
use velo_peers::versions::{CHAINS, Chain};
use velo_runtime::boxed;
use velo_socket::{Attribute, Request, Response};

use super::{Velod, VelodError};

/// A metadata key and its new value. `None` deletes the key.
pub type MetadataChange = (Vec<u8>, Option<Vec<u8>>);

/// Concurrent writes of a batch of metadata changes.
const CONCURRENT_WRITES: usize = 32;

impl Velod {
    /// Returns the chain of a version that is pinned on this node.
    #[boxed]
    pub async fn recorded_chain(&self, version: BlobId) -> Result<Option<Chain>, VelodError> {
        Ok(self.metadata_get(CHAINS, version.as_bytes()).await?.as_deref().and_then(Chain::decode))
    }

    /// Returns whether an attribute is set.
    #[boxed]
    pub async fn has_attribute(&self, attribute: Attribute, id: ObjectId) -> Result<bool, VelodError> {
        expect!(self.request(Request::GetAttribute(attribute, id)), "attribute", Response::MetadataValue(value) => value.is_some())
    }

    /// Sets an attribute durably.
    #[boxed]
    pub async fn set_attribute(
        &self,
        attribute: Attribute,
        id: ObjectId,
        value: String,
    ) -> Result<(), VelodError> {
        expect!(self.request(Request::SetAttribute(attribute, id, Some(value))), "attribute", Response::Done => ())
    }

    /// Removes an attribute durably.
    pub(crate) async fn remove_attribute(
        &self,
        attribute: Attribute,
        id: ObjectId,
    ) -> Result<(), VelodError> {
        expect!(self.request(Request::SetAttribute(attribute, id, None)), "attribute", Response::Done => ())
    }

    /// Reads a value of the metadata database.
    #[boxed]
    pub async fn metadata_get(&self, table: &str, key: &[u8]) -> Result<Option<Vec<u8>>, VelodError> {
        let request = Request::MetadataGet { table: table.to_owned(), key: key.to_owned() };
        expect!(self.request(request), "metadata", Response::MetadataValue(value) => value)
    }

    /// Writes or deletes a metadata value durably.
    #[boxed]
    pub async fn metadata_put(
        &self,
        table: &str,
        key: &[u8],
        value: Option<Vec<u8>>,
    ) -> Result<(), VelodError> {
        let request =
            Request::MetadataPut { table: table.to_owned(), key: key.to_owned(), value, expect: None };
        expect!(self.request(request), "metadata", Response::Done => ())
    }

    /// Writes values durably, with one flush.
    #[boxed]
    pub async fn metadata_put_many(
        &self,
        table: &str,
        entries: Vec<(Vec<u8>, Vec<u8>)>,
    ) -> Result<(), VelodError> {
        expect!(self.request(Request::MetadataPutMany(table.to_owned(), entries)), "metadata", Response::Done => ())
    }

    /// Applies changes concurrently, so that they share flushes. Returns the results in order.
    #[boxed]
    pub async fn metadata_put_all(
        &self,
        table: &str,
        entries: Vec<MetadataChange>,
    ) -> Vec<Result<(), VelodError>> {
        let puts = entries
            .into_iter()
            .map(|(key, value)| async move { self.metadata_put(table, &key, value).await });
        stream::iter(puts).buffered(CONCURRENT_WRITES).collect().await
    }

    /// Reads all entries of a metadata table.
    #[boxed]
    pub async fn metadata_scan(&self, table: &str) -> Result<Vec<(Vec<u8>, Vec<u8>)>, VelodError> {
        let mut entries = Vec::new();
        self.metadata_visit(table, |page| entries.extend(page)).await?;
        Ok(entries)
    }

    /// Reads all entries of a metadata table, page by page.
    pub async fn metadata_visit(
        &self,
        table: &str,
        mut visit: impl FnMut(Vec<(Vec<u8>, Vec<u8>)>),
    ) -> Result<(), VelodError> {
        const PAGE: u32 = 1000;
        let mut after = None;
        loop {
            let request = Request::MetadataScan { table: table.to_owned(), after, limit: PAGE };
            let page =
                expect!(self.request(request), "metadata", Response::MetadataEntries(entries) => entries)?;
            after = page.get(PAGE as usize - 1).map(|(key, _)| key.clone());
            visit(page);
            if after.is_none() {
                return Ok(());
            }
        }
    }
}
