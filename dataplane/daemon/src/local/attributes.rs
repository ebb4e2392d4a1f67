//! Stores the [`Attribute`]s of blobs and trees in the metadata database.

use velo_object::ObjectId;
use velo_socket::{Attribute, MetadataEntry};
use velo_store::{Store, StoreError};

pub(super) fn get(store: &Store, attribute: Attribute, id: ObjectId) -> Result<Option<Vec<u8>>, StoreError> {
    store.metadata().get(attribute.table(), id.to_string().as_bytes())
}

pub(super) fn list(
    store: &Store,
    attribute: Attribute,
    after: Option<ObjectId>,
) -> Result<Vec<MetadataEntry>, StoreError> {
    let after = after.map(|id| id.to_string().into_bytes());
    store.metadata().scan(attribute.table(), after.as_deref(), Attribute::PAGE_SIZE as usize)
}

pub(super) fn set(
    store: &Store,
    attribute: Attribute,
    id: ObjectId,
    value: Option<&str>,
) -> Result<(), StoreError> {
    let value = value.map(str::as_bytes);
    // Skip an unchanged value, because each write flushes the database.
    if get(store, attribute, id)?.as_deref() == value {
        return Ok(());
    }
    // `Readers` values are kept for absent content, so that they still apply if it is built or fetched later.
    if attribute != Attribute::Readers {
        remove_orphaned(store, attribute)?;
    }
    store.metadata().put_if(attribute.table(), id.to_string().as_bytes(), value, None)
}

/// Deletes the values of content that is no longer on this node.
fn remove_orphaned(store: &Store, attribute: Attribute) -> Result<(), StoreError> {
    for (key, _) in store.metadata().scan(attribute.table(), None, usize::MAX)? {
        if let Ok(id) = String::from_utf8_lossy(&key).parse::<ObjectId>()
            && store.stat(&id.blob)?.is_none()
        {
            store.metadata().put_if(attribute.table(), &key, None, None)?;
        }
    }
    Ok(())
}
