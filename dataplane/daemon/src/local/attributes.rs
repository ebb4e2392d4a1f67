//! Stores the [`Attribute`]s of blobs and trees in the metadata database.

use std::collections::HashMap;

use parking_lot::Mutex;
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
    store.metadata().put_if(attribute.table(), id.to_string().as_bytes(), value, None)
}

/// Minimum number of writes between two scans of a table.
const MIN_WRITES_PER_SCAN: usize = 256;

/// Deletes the values of content that is no longer on this node. A scan that leaves `n` values is followed by
/// `n` writes without one, so the amortised cost of a write is constant.
#[derive(Debug, Default)]
pub(super) struct Expiry {
    writes_until_scan: Mutex<HashMap<&'static str, usize>>,
}

impl Expiry {
    pub(super) fn before_write(&self, store: &Store, attribute: Attribute) -> Result<(), StoreError> {
        // `Readers` values are kept for absent content, so that they still apply if it is fetched later.
        if attribute == Attribute::Readers {
            return Ok(());
        }
        self.scan_if_due(attribute, || expire(store, attribute))
    }

    fn scan_if_due<E>(&self, attribute: Attribute, scan: impl FnOnce() -> Result<usize, E>) -> Result<(), E> {
        let mut tables = self.writes_until_scan.lock();
        let writes = tables.entry(attribute.table()).or_default();
        *writes = match writes.checked_sub(1) {
            Some(remaining) => remaining,
            None => scan()?.max(MIN_WRITES_PER_SCAN),
        };
        Ok(())
    }
}

/// Scans one table, and returns the number of remaining values.
fn expire(store: &Store, attribute: Attribute) -> Result<usize, StoreError> {
    let mut remaining = 0;
    for (key, _) in store.metadata().scan(attribute.table(), None, usize::MAX)? {
        if let Ok(id) = String::from_utf8_lossy(&key).parse::<ObjectId>()
            && store.stat(&id.blob)?.is_none()
        {
            store.metadata().put_if(attribute.table(), &key, None, None)?;
        } else {
            remaining += 1;
        }
    }
    Ok(remaining)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    #[test]
    fn scans_visit_a_constant_number_of_values_per_write() {
        const WRITES: usize = 100_000;
        let expiry = Expiry::default();
        let mut visited = 0;
        for values in 0..WRITES {
            let Ok(()) = expiry.scan_if_due(Attribute::Built, || {
                visited += values;
                Ok::<_, Infallible>(values)
            });
        }
        assert!((WRITES / 2..=2 * WRITES).contains(&visited), "{visited}");
    }
}
