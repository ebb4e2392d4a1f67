//! Writes objects: checks the key and the condition, reserves a timestamp, and commits one record.

use std::sync::Arc;
use std::time::{Duration, Instant};

use velo_core::names::ChangeError;
use velo_peers::refs::{RefError, RefName};
use velo_peers::uploads::{Body, KeyState, MAX_TABLE_BYTES, Record, Reservation, Timestamp, Version};
use velo_runtime::keyed_lock::KeyedLock;

use super::bases::Bases;
use super::error::UploadError;
use super::view::{Object, View};

/// Maximum wait for conflicting writes, or for gossip to replace an unresponsive coordinator.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(250);

/// The precondition of a write.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Condition {
    #[default]
    None,
    /// `If-None-Match: *`.
    Absent,
    /// `If-Match: *`.
    Exists,
    /// `If-Match`, with an ETag without quotes.
    Matches(String),
}

impl Condition {
    fn check(&self, current: Option<&Object>) -> Result<(), UploadError> {
        match (self, current) {
            (Self::Exists | Self::Matches(_), None) => Err(UploadError::NoSuchKey),
            (Self::Absent, Some(_)) => Err(UploadError::ConditionFailed),
            (Self::Matches(etag), Some(object)) if *etag != object.attributes.etag => {
                Err(UploadError::ConditionFailed)
            }
            _ => Ok(()),
        }
    }
}

/// Commits the writes of this node.
pub(super) struct Writer {
    bases: Arc<Bases>,
    keys: KeyedLock,
}

impl Writer {
    pub(super) fn new(bases: Arc<Bases>) -> Self {
        Self { bases, keys: KeyedLock::default() }
    }

    /// Sets the state of a key, and returns the time of the write. Must not be cancelled.
    pub(super) async fn write(
        &self,
        name: &RefName,
        key: &str,
        state: KeyState,
        condition: &Condition,
    ) -> Result<u64, UploadError> {
        let bases = &self.bases;
        let replica = &self.bases.replica;
        if bases.names.is_fenced(name) {
            return Err(UploadError::Invalid(format!(
                "`{name}` is in `names.fenced`: upload to another name, and then use `velo ref set`"
            )));
        }
        let _guard = self.keys.lock(&format!("{name}{key}")).await;
        let is_conditional = *condition != Condition::None;
        let is_deletion = state == KeyState::Deleted;
        let started = Instant::now();
        let mut conflict = None;
        let (view, timestamp) = loop {
            bases.rebase(name).await?;
            // This is read before the object, so that a write in between fails the reservation.
            let last_write = replica.storage.read(name, |journal| journal.last_write(key));
            let view = if is_conditional {
                Some(bases.view(name).await?)
            } else {
                bases.view_if_available(name).await
            };
            let has_base = view.is_some();
            let view = view.unwrap_or_else(|| bases.view_without_base(name));
            let current = view.get(key);
            if is_deletion && has_base && current.is_none() && !view.base.has_folder(key) {
                return Ok(velo_runtime::now_ms());
            }
            condition.check(current.as_ref())?;
            if !is_deletion && current.is_none() {
                self.check_new_object(&view, key)?;
            }
            let timestamp = bases.timestamp(name).max(Timestamp::after(conflict, replica.cluster.node, 0));
            let replaces = if is_conditional { last_write } else { Some(timestamp) };
            let error = match replica
                .reserve(Reservation { name: name.clone(), key: key.to_owned(), timestamp, replaces })
                .await
            {
                Ok(Ok(())) => break (view, timestamp),
                Err(_) if !is_conditional => break (view, timestamp),
                Err(error) => error,
                Ok(Err(latest)) => {
                    conflict = Some(latest);
                    UploadError::Unavailable("another write of this key is in progress: try again".to_owned())
                }
            };
            if started.elapsed() > RESERVE_TIMEOUT {
                return Err(error);
            }
            tokio::time::sleep(started.elapsed().min(MAX_RETRY_DELAY)).await;
        };
        let record = |timestamp, body| vec![Record { name: name.clone(), timestamp, body }];
        let body = Body::Key(key.to_owned(), state);
        let has_other_content = || {
            view.first_from("").is_some() || replica.storage.read(name, |journal| journal.base_id().is_some())
        };
        if key.is_empty() && !is_deletion && has_other_content() {
            if view.first_from("").is_some() {
                tracing::warn!(%name, "an upload to the name itself replaces all its files: add a slash and a key to keep them");
            }
            // A single file replaces the whole name. It is committed first, so that a crash deletes nothing.
            replica.commit(record(timestamp.successor(), body)).await?;
            let number = bases.current(name).map_or(0, |value| value.version + 1);
            replica.commit(record(timestamp, Body::Replaced(Version { id: None, number }))).await?;
        } else {
            replica.commit(record(timestamp, body)).await?;
        }
        Ok(timestamp.time_ms())
    }

    fn check_new_object(&self, view: &View<'_>, key: &str) -> Result<(), UploadError> {
        view.check_hierarchy(key)?;
        if self.bases.replica.storage.journals().encoded_bytes() >= MAX_TABLE_BYTES {
            return Err(UploadError::Full);
        }
        let refs = self.bases.names.refs();
        match refs.live(&view.name) {
            None if refs.remaining_capacity() == 0 => Err(ChangeError::from(RefError::Full).into()),
            _ => Ok(()),
        }
    }
}
