//! The objects below the URL of an origin: in a bucket, in a folder, or read-only on a web server.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt as _};
use velo_runtime::boxed;

use crate::bucket::Writer;
use crate::causes::folder_error;
use crate::{
    HttpFile, Limit, Location, Object, ObjectStores, Pages, Remote, RemoteError, VersionCheck, redact_url,
};

#[derive(Debug)]
enum Backend {
    /// The prefix is empty, or ends with a slash.
    Bucket {
        writer: Writer,
        prefix: String,
    },
    Folder(Arc<dyn ObjectStore>),
    Web,
}

/// A client whose keys are relative to one URL. Its requests are retried.
#[derive(Debug)]
pub struct Storage {
    /// The URL, including secrets.
    base: String,
    backend: Backend,
    limit: Arc<Limit>,
}

/// An object that is being written in parts.
pub struct Multipart {
    key: String,
    /// The service's id. Unless it is empty, an unfinished upload costs money until [`Storage::abort`].
    pub id: String,
    file: Option<tokio::sync::Mutex<Box<dyn MultipartUpload>>>,
}

impl Storage {
    /// Creates the client without sending a request.
    ///
    /// # Errors
    /// The URL is invalid, or the node lacks settings for it.
    pub fn open(url: &str, stores: &ObjectStores) -> Result<Self, RemoteError> {
        let backend = if url.starts_with("http://") || url.starts_with("https://") {
            Backend::Web
        } else if let Some(folder) = url.strip_prefix("file://") {
            if !folder.starts_with('/') {
                return Err(RemoteError::unconfigured(
                    url,
                    "expected file:/// followed by an absolute folder path",
                ));
            }
            let store = LocalFileSystem::new_with_prefix(folder).map_err(|error| {
                RemoteError::unconfigured(url, &format!("the directory is not accessible ({error})"))
            })?;
            Backend::Folder(Arc::new(store.with_fsync(true)))
        } else {
            let (bucket, key) = stores.bucket(url)?;
            let key = key.trim_matches('/');
            bucket.file(key)?;
            let prefix = if key.is_empty() { String::new() } else { format!("{key}/") };
            Backend::Bucket { writer: Writer::new(bucket), prefix }
        };
        Ok(Self { base: url.to_owned(), backend, limit: Arc::clone(&stores.limit) })
    }

    /// Returns whether objects can be listed and written.
    pub fn is_writable(&self) -> bool {
        !matches!(self.backend, Backend::Web)
    }

    fn url(&self, key: &str) -> String {
        format!("{}/{key}", self.base)
    }

    fn read_only(&self) -> RemoteError {
        RemoteError::Unconfigured(format!(
            "the origin {} is read over HTTP, and nothing can be stored there: set `origin.url` to s3://… or file:///…",
            redact_url(&self.base)
        ))
    }

    /// Returns the key in the bucket.
    pub fn full_key(&self, key: &str) -> String {
        if let Backend::Bucket { prefix, .. } = &self.backend {
            format!("{prefix}{key}")
        } else {
            key.to_owned()
        }
    }

    /// Returns the reader of an object. Panics if the key has a segment `.` or `..`.
    pub fn remote(&self, key: &str) -> Remote {
        let location = match &self.backend {
            Backend::Bucket { writer, .. } => {
                Location::Http(writer.bucket.file(&self.full_key(key)).expect("a valid key"))
            }
            Backend::Folder(store) => {
                Location::Folder { store: Arc::clone(store), path: key.into(), url: self.url(key) }
            }
            Backend::Web => Location::Http(HttpFile::new(self.url(key), None)),
        };
        Remote { location, limit: Arc::clone(&self.limit) }
    }

    /// Reads an object into memory, or returns `None` if it does not exist. One above `max_bytes` is cut off after them.
    #[boxed]
    pub async fn get(&self, key: &str, max_bytes: u64) -> Result<Option<Vec<u8>>, RemoteError> {
        match self.remote(key).read_small(&VersionCheck::Unavailable, max_bytes, &0.into()).await {
            Err(RemoteError::NotFound(_)) => Ok(None),
            content => content.map(Some),
        }
    }

    /// Lists all objects whose keys begin with `start`.
    #[boxed]
    pub async fn list(&self, start: &str) -> Result<Vec<Object>, RemoteError> {
        let mut objects = Vec::new();
        match &self.backend {
            Backend::Bucket { writer, prefix } => {
                let listed = writer.bucket.listable(&self.full_key(start)).to_owned();
                let mut pages = Pages::new(Arc::clone(&writer.bucket), listed);
                while let Some(page) = pages.next_page().await? {
                    let relative = |object: Object| {
                        Some(Object { key: object.key.strip_prefix(prefix)?.to_owned(), ..object })
                    };
                    objects.extend(page.into_iter().filter_map(relative));
                }
            }
            Backend::Folder(store) => {
                let mut files =
                    store.list(start.rsplit_once('/').map(|(folder, _)| Path::from(folder)).as_ref());
                while let Some(file) =
                    files.try_next().await.map_err(|error| folder_error(&self.url(start), &error))?
                {
                    let modified = file.last_modified.to_rfc3339();
                    objects.push(Object {
                        key: file.location.into(),
                        size_bytes: file.size,
                        etag: file.e_tag,
                        modified,
                    });
                }
            }
            Backend::Web => return Err(self.read_only()),
        }
        objects.retain(|object| object.key.starts_with(start));
        objects.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(objects)
    }

    /// Writes an object. It is durable on return.
    #[boxed]
    pub async fn put(&self, key: &str, content: Bytes) -> Result<(), RemoteError> {
        let result = match &self.backend {
            Backend::Bucket { writer, .. } => writer.put(&self.full_key(key), content).await,
            Backend::Folder(store) => store
                .put(&key.into(), content.into())
                .await
                .map(drop)
                .map_err(|error| folder_error(&self.url(key), &error)),
            Backend::Web => Err(self.read_only()),
        };
        result.map_err(RemoteError::of_write)
    }

    /// Deletes an object, unless it is gone already.
    #[boxed]
    pub async fn delete(&self, key: &str) -> Result<(), RemoteError> {
        let result = match &self.backend {
            Backend::Bucket { writer, .. } => writer.delete(&self.full_key(key), None).await,
            Backend::Folder(store) => match store.delete(&key.into()).await {
                Err(object_store::Error::NotFound { .. }) => Ok(()),
                result => result.map_err(|error| folder_error(&self.url(key), &error)),
            },
            Backend::Web => Err(self.read_only()),
        };
        result.map_err(RemoteError::of_write)
    }

    /// Begins to write an object in parts.
    #[boxed]
    pub async fn begin(&self, key: &str) -> Result<Multipart, RemoteError> {
        let mut upload = Multipart { key: self.full_key(key), id: String::new(), file: None };
        match &self.backend {
            Backend::Bucket { writer, .. } => {
                upload.id = writer.begin(&upload.key).await.map_err(RemoteError::of_write)?
            }
            Backend::Folder(store) => {
                let file = store.put_multipart(&key.into()).await;
                upload.file =
                    Some(file.map_err(|error| folder_error(&self.url(key), &error).of_write())?.into());
            }
            Backend::Web => return Err(self.read_only()),
        }
        Ok(upload)
    }

    /// Returns whether the parts of an object must be written one after the other.
    pub fn needs_parts_in_order(&self) -> bool {
        matches!(self.backend, Backend::Folder(_))
    }

    /// Writes the part with this index, and returns its receipt.
    #[boxed]
    pub async fn put_part(
        &self,
        upload: &Multipart,
        index: usize,
        content: Bytes,
    ) -> Result<String, RemoteError> {
        let result = match (&self.backend, &upload.file) {
            (Backend::Bucket { writer, .. }, _) => {
                writer.put_part(&upload.key, &upload.id, index, content).await
            }
            (_, Some(file)) => {
                let written = file.lock().await.put_part(content.into()).await;
                written.map(|()| String::new()).map_err(|error| folder_error(&self.url(&upload.key), &error))
            }
            _ => Err(self.read_only()),
        };
        result.map_err(RemoteError::of_write)
    }

    /// Makes the object appear. `receipts` are those of its parts, in order.
    #[boxed]
    pub async fn complete(&self, upload: &Multipart, receipts: &[String]) -> Result<(), RemoteError> {
        let result = match (&self.backend, &upload.file) {
            (Backend::Bucket { writer, .. }, _) => {
                writer.complete(&upload.key, &upload.id, &receipts.concat()).await
            }
            (_, Some(file)) => file
                .lock()
                .await
                .complete()
                .await
                .map(drop)
                .map_err(|error| folder_error(&self.url(&upload.key), &error)),
            _ => Err(self.read_only()),
        };
        result.map_err(RemoteError::of_write)
    }

    /// Deletes the parts of an unfinished upload to a [`Self::full_key`].
    #[boxed]
    pub async fn abort(&self, full_key: &str, id: &str) -> Result<(), RemoteError> {
        let Backend::Bucket { writer, .. } = &self.backend else { return Ok(()) };
        writer.delete(full_key, Some(id)).await.map_err(RemoteError::of_write)
    }
}
