//! The objects of one name: its journal, laid over its base.

use std::sync::Arc;

use velo_core::velod::Velod;
use velo_http_server::ContentReader;
use velo_object::{Entry, EntryKind, Lookup, NodeId, ObjectId, ObjectKind, SizedBlob};
use velo_peers::refs::RefName;
use velo_peers::uploads::{Attributes, Journal, Record, key_path};

use super::error::UploadError;
use super::storage::Storage;

/// One version of an object.
#[derive(Debug, Clone)]
pub struct Object {
    pub content: SizedBlob,
    pub modified_ms: u64,
    pub attributes: Attributes,
    /// `None` for a folder marker above all names.
    pub(super) name: Option<RefName>,
    /// The key, relative to the name.
    pub(super) key: String,
    pub(super) source: Source,
}

/// The origin of an object's content.
#[derive(Debug, Clone, Copy)]
pub(super) enum Source {
    Writer(NodeId),
    Base(ObjectId),
}

impl Object {
    pub(super) fn from_record(record: &Record) -> Option<Self> {
        let (key, content, attributes) = record.object()?;
        Some(Self {
            content,
            modified_ms: record.timestamp.time_ms(),
            attributes: attributes.clone(),
            name: Some(record.name.clone()),
            key: key.to_owned(),
            source: Source::Writer(record.timestamp.node),
        })
    }

    /// Returns the key in the bucket.
    pub(crate) fn full_key(&self) -> String {
        format!("{}{}", self.name.as_ref().map_or("", RefName::as_str), self.key)
    }
}

pub(super) fn content_of(entry: &Entry<'_>) -> SizedBlob {
    SizedBlob { blob: entry.blob, size_bytes: entry.size_bytes }
}

/// Returns the relative key of an entry, if S3 can express it.
pub(super) fn key_of(entry: &Entry<'_>) -> Option<String> {
    let suffix = if entry.kind == EntryKind::Directory { "/" } else { "" };
    Some(format!("/{}{suffix}", str::from_utf8(entry.path).ok()?))
}

/// The loaded value of a name.
pub(super) enum Root {
    Absent,
    Blob(SizedBlob),
    Tree(ObjectId, Arc<Lookup>),
}

impl Root {
    pub(super) async fn load(
        velod: &Velod,
        content: &ContentReader,
        id: Option<ObjectId>,
    ) -> Result<Self, UploadError> {
        let Some(id) = id else { return Ok(Self::Absent) };
        if id.kind == ObjectKind::Tree {
            return Ok(Self::Tree(id, content.load_table(id).await?));
        }
        let size_bytes =
            match velod.stat(vec![id.blob]).await?.pop().flatten().and_then(|stat| stat.size_bytes) {
                Some(size_bytes) => size_bytes,
                None => content.open(id, None).await?.size,
            };
        Ok(Self::Blob(SizedBlob { blob: id.blob, size_bytes }))
    }

    /// Returns the regular file at a relative key.
    pub(super) fn file(&self, key: &str) -> Option<SizedBlob> {
        match self {
            Self::Absent => None,
            Self::Blob(content) => key.is_empty().then_some(*content),
            Self::Tree(_, table) => {
                let entry = table.tree().find(key.strip_prefix('/')?.as_bytes())?;
                matches!(entry.kind, EntryKind::File | EntryKind::Executable).then(|| content_of(&entry))
            }
        }
    }

    /// Returns whether `key` is the marker of a directory.
    pub(super) fn has_folder(&self, key: &str) -> bool {
        let (Self::Tree(_, table), true) = (self, key.ends_with('/')) else { return false };
        let tree = table.tree();
        let path = key_path(key).as_bytes();
        path.is_empty()
            || !tree.under(path).is_empty()
            || tree.find(path).is_some_and(|entry| !entry.has_content())
    }
}

/// Reads the current objects of a name. Symbolic links and empty directories of the base are no objects.
pub(crate) struct View<'a> {
    pub(super) storage: &'a Storage,
    pub(super) name: RefName,
    pub(super) base: Root,
    /// The modification time of all files of the base.
    pub(super) base_ms: u64,
}

impl View<'_> {
    /// Returns the object at a relative key.
    pub(crate) fn get(&self, key: &str) -> Option<Object> {
        self.storage.read(&self.name, |journal| match journal.overrides(key) {
            true => Object::from_record(journal.get(key)?),
            false => self.base_object(key.to_owned()),
        })
    }

    fn base_object(&self, key: String) -> Option<Object> {
        let content = self.base.file(&key)?;
        let source = Source::Base(match self.base {
            Root::Tree(id, _) => id,
            _ => ObjectId { kind: ObjectKind::Blob, blob: content.blob },
        });
        let attributes = Attributes { etag: content.blob.to_hex(), headers: Vec::new() };
        Some(Object {
            content,
            modified_ms: self.base_ms,
            attributes,
            name: Some(self.name.clone()),
            key,
            source,
        })
    }

    /// Returns the first object below the name whose path is not less than `path`.
    pub(crate) fn first_from(&self, path: &str) -> Option<Object> {
        self.storage.read(&self.name, |journal| {
            let uploaded =
                journal.objects_from(&format!("/{path}")).find_map(|record| Object::from_record(record));
            let Root::Tree(_, table) = &self.base else { return uploaded };
            let inherited = table
                .files_from(&|other| other < path.as_bytes())
                .filter_map(|entry| key_of(&entry))
                .take_while(|key| uploaded.as_ref().is_none_or(|object| *key < object.key))
                .find(|key| !journal.overrides(key));
            inherited.and_then(|key| self.base_object(key)).or(uploaded)
        })
    }

    /// Refuses a key that would make a path both a file and a directory.
    pub(super) fn check_hierarchy(&self, key: &str) -> Result<(), UploadError> {
        if key.is_empty() {
            return Ok(());
        }
        if self.get("").is_some() {
            return Err(UploadError::SingleFile(self.name.clone()));
        }
        let conflict = self.storage.read(&self.name, |journal| {
            let mut parents = key.match_indices('/').skip(1).map(|(end, _)| &key[..end]);
            let file = parents.find(|parent| self.is_file(journal, parent));
            file.or_else(|| (!key.ends_with('/') && self.is_folder(journal, key)).then_some(key))
        });
        conflict.map_or(Ok(()), |path| {
            let name = &self.name;
            Err(UploadError::Invalid(format!(
                "`{name}{path}` cannot be both a file and a folder: delete it first"
            )))
        })
    }

    fn is_file(&self, journal: &Journal, key: &str) -> bool {
        match &self.base {
            Root::Tree(_, table) if !journal.overrides(key) => {
                table.tree().find(key_path(key).as_bytes()).is_some_and(|entry| entry.has_content())
            }
            _ => journal.get(key).is_some_and(|record| record.object().is_some()),
        }
    }

    fn is_folder(&self, journal: &Journal, key: &str) -> bool {
        let prefix = format!("{key}/");
        let next = journal.objects_from(&prefix).find_map(|record| record.object());
        if next.is_some_and(|(next, ..)| next.starts_with(&prefix)) {
            return true;
        }
        let Root::Tree(_, table) = &self.base else { return false };
        let mut children =
            table.tree().under(key_path(key).as_bytes()).map(|index| table.tree().entry(index));
        children.any(|entry| key_of(&entry).is_none_or(|child| !journal.overrides(&child)))
    }
}
