//! The operations of the S3 endpoint. Keys are complete keys of the bucket.

use std::sync::Arc;

use velo_http_server::content::Content;
use velo_object::{ObjectKind, SizedBlob};
use velo_peers::refs::{RefName, is_internal};
use velo_peers::uploads::{Attributes, KeyState, MAX_ATTRIBUTE_BYTES};
use velo_runtime::boxed;

use super::acknowledgement::Acknowledgement;
use super::bases::history;
use super::error::{UploadError, uninterrupted};
use super::key::{check_key, split_writable, splits};
use super::service::Uploads;
use super::view::{Object, Source, View};
use super::write::Condition;

/// A name that may have objects.
pub(crate) struct ListedName {
    pub(crate) name: RefName,
    /// Whether the objects are below the name. Otherwise the name itself is the object.
    pub(crate) is_tree: bool,
    /// Whether the name can be listed as a folder without a look at its base.
    pub(crate) is_certain: bool,
}

impl Uploads {
    /// Writes an object whose content is in the local store.
    #[boxed]
    pub async fn put(
        self: &Arc<Self>,
        key: &str,
        content: SizedBlob,
        attributes: Attributes,
        condition: Condition,
    ) -> Result<Object, UploadError> {
        if attributes.size_bytes() > MAX_ATTRIBUTE_BYTES {
            return Err(UploadError::Invalid(format!("the metadata exceeds {MAX_ATTRIBUTE_BYTES} bytes")));
        }
        if key.ends_with('/') && content.size_bytes > 0 {
            return Err(UploadError::Invalid(format!("`{key}` ends with a slash, so it must be empty")));
        }
        let (name, relative) = split_writable(key)?.unzip();
        let key = relative.unwrap_or(key).to_owned();
        let source = Source::Writer(self.bases.replica.cluster.node);
        let modified_ms = match name.clone() {
            Some(name) => {
                self.write(name, key.clone(), KeyState::Object(content, attributes.clone()), condition)
                    .await?
            }
            None => velo_runtime::now_ms(),
        };
        Ok(Object { content, modified_ms, attributes, name, key, source })
    }

    /// Writes an object with the content of another. This node fetches the content unless it has it, because
    /// the writer of the source releases it after a deletion, also during a partition.
    pub(crate) async fn copy(
        self: &Arc<Self>,
        source: &Object,
        key: &str,
        attributes: Attributes,
        condition: Condition,
    ) -> Result<Object, UploadError> {
        check_key(key)?;
        self.reader.store(source).await?;
        self.put(key, source.content, attributes, condition).await
    }

    /// Deletes an object, if it exists.
    #[boxed]
    pub async fn delete(self: &Arc<Self>, key: &str, condition: Condition) -> Result<(), UploadError> {
        match split_writable(key) {
            Ok(Some((name, key))) => {
                self.write(name, key.to_owned(), KeyState::Deleted, condition).await.map(drop)
            }
            Ok(None) => Ok(()),
            Err(UploadError::Invalid(_)) => self.head(key).await?.map_or(Ok(()), |_| {
                Err(UploadError::Invalid(format!("`{key}` is in a name without a tag: use `velo ref rm`")))
            }),
            Err(error) => Err(error),
        }
    }

    async fn write(
        self: &Arc<Self>,
        name: RefName,
        key: String,
        state: KeyState,
        condition: Condition,
    ) -> Result<u64, UploadError> {
        let this = Arc::clone(self);
        uninterrupted(async move {
            let (content, _lease) = match &state {
                KeyState::Object(content, _) => {
                    (Some(*content), Some(this.pins.lease(vec![content.blob]).await?))
                }
                KeyState::Deleted | KeyState::Inherited => (None, None),
            };
            this.wait_until_ready().await?;
            let copies =
                Acknowledgement::prepare(&this.bases.replica, &this.rollouts, &name, content).await?;
            this.handover.before_write(&name, content.map(|content| content.blob).as_slice()).await?;
            let modified_ms = this.writer.write(&name, &key, state, &condition).await?;
            if let Some(copies) = copies {
                copies.confirm(&name, &key).await?;
            }
            this.handover.after_write(&name, &key).await?;
            if this.backup.delays(&name) {
                this.publish(&name).await?;
                this.backup
                    .confirm_write(&name)
                    .await
                    .map_err(|failure| UploadError::Unavailable(failure.message))?;
            }
            Ok(modified_ms)
        })
        .await
    }

    /// Looks up an object without fetching its content.
    #[boxed]
    pub async fn head(self: &Arc<Self>, key: &str) -> Result<Option<Object>, UploadError> {
        self.head_among(key, |_| true).await
    }

    /// Like [`Self::head`], in the names that pass a filter. A key can belong to any name that it begins with.
    pub(crate) async fn head_among(
        self: &Arc<Self>,
        key: &str,
        filter: impl Fn(&str) -> bool,
    ) -> Result<Option<Object>, UploadError> {
        let mut splits = splits(key);
        splits.retain(|(name, _)| filter(name.as_str()));
        for (name, key) in splits {
            self.prepare_read(&name).await?;
            let view = match self.bases.replica.storage.read(&name, |journal| journal.overrides(key)) {
                true => self.bases.view_without_base(&name),
                false if self.bases.may_have_file(&name, key) => self.bases.view(&name).await?,
                false => continue,
            };
            if let Some(object) = view.get(key) {
                return Ok(Some(object));
            }
        }
        Ok(None)
    }

    /// Opens the content of exactly this version of an object, to read a range.
    #[boxed]
    pub async fn open(&self, object: &Object, range: std::ops::Range<u64>) -> Result<Content, UploadError> {
        self.reader.open(object, range).await
    }

    /// Returns the objects of a name.
    pub(crate) async fn view(&self, name: &RefName) -> Result<View<'_>, UploadError> {
        self.prepare_read(name).await?;
        self.bases.view(name).await
    }

    async fn prepare_read(&self, name: &RefName) -> Result<(), UploadError> {
        self.wait_until_ready().await?;
        if self.bases.has_journal(name) { self.bases.rebase(name).await } else { Ok(()) }
    }

    /// Returns the names that pass `filter`, which takes the name and [`ListedName::is_tree`].
    pub(crate) async fn list_names(
        &self,
        filter: impl Fn(&str, bool) -> bool,
    ) -> Result<Vec<ListedName>, UploadError> {
        self.wait_until_ready().await?;
        let journals = self.bases.replica.storage.journals();
        let refs = self.bases.names.refs();
        let mut names = Vec::new();
        for state in refs.iter_live() {
            let name = &state.current.record.name;
            let is_tree = state.current.id().is_some_and(|id| id.kind == ObjectKind::Tree);
            if filter(name.as_str(), is_tree) && !is_internal(name.as_str()) && journals.get(name).is_none() {
                names.push(ListedName { name: name.clone(), is_tree, is_certain: true });
            }
        }
        for (name, journal) in journals.iter() {
            for is_tree in [false, true].into_iter().filter(|is_tree| filter(name.as_str(), *is_tree)) {
                let first = if is_tree { journal.objects_from("/").next() } else { journal.get("") };
                let has_objects = first.is_some_and(|record| record.object().is_some());
                let has_base = journal.base_id().is_some_and(|id| (id.kind == ObjectKind::Tree) == is_tree);
                let needs_rebase = journal.needs_rebase(history(&refs, name));
                if has_objects || has_base || needs_rebase {
                    let is_certain = !needs_rebase && (has_objects || journal.equals_base(journal.base_id()));
                    names.push(ListedName { name: name.clone(), is_tree, is_certain });
                }
            }
        }
        Ok(names)
    }
}
