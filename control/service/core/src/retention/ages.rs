//! Measures the age of versions without trusting any one clock.
//!
//! The time in a version is that of its writer. So each node records a *sighting*: the time by which it knew the version,
//! on the fastest clock of its witnesses. The age counts from the later of the two, up to the present on the slowest clock.
//! A version without a sighting has no age yet.

use std::collections::HashMap;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use velo_object::ObjectId;
use velo_peers::refs::{RefName, Value};

use crate::sync::confirm::ClusterTime;
use crate::velod::{Velod, VelodError};

/// The table of the metadata database: a [`Key`] with its [`Sighting`], by `NAME@ID`.
const TABLE: &str = "version-sightings";
/// Number of records in one request.
const BATCH_RECORDS: usize = 4096;

/// Some content as a version of a name.
pub(super) type Key = (RefName, ObjectId);

fn database_key((name, id): &Key) -> Vec<u8> {
    format!("{name}@{id}").into_bytes()
}

/// The last event that tied some content to a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Event {
    Written {
        version: u64,
        written_ms: u64,
    },
    /// It was pinned for the name, but is none of the known versions.
    Pinned {
        since_ms: u64,
    },
}

impl Event {
    pub(super) fn of(value: &Value) -> Self {
        Self::Written { version: value.version, written_ms: value.written_ms }
    }
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Sighting {
    pub(super) event: Event,
    pub(super) seen_ms: u64,
    /// Whether this event or an earlier one was a write.
    pub(super) was_written: bool,
}

/// The sightings, and the last confirmed time.
pub(super) struct Ages {
    velod: Velod,
    sightings: Mutex<HashMap<Key, Sighting>>,
    time: Mutex<Option<(ClusterTime, Instant)>>,
}

impl Ages {
    pub(super) async fn open(velod: Velod) -> Result<Self, VelodError> {
        let stored = velod.metadata_scan(TABLE).await?;
        let sightings = stored.iter().filter_map(|(_, bytes)| postcard::from_bytes(bytes).ok()).collect();
        Ok(Self { velod, sightings: Mutex::new(sightings), time: Mutex::default() })
    }

    pub(super) fn set_time(&self, time: ClusterTime) {
        *self.time.lock() = Some((time, Instant::now()));
    }

    /// Returns a time that has certainly passed.
    pub(super) fn now_ms(&self) -> Option<u64> {
        self.time.lock().map(|(time, at)| time.earliest_ms.saturating_add(at.elapsed().as_millis() as u64))
    }

    pub(super) fn sighting(&self, key: &Key) -> Option<Sighting> {
        self.sightings.lock().get(key).copied()
    }

    /// Returns a time by which a version had certainly been written.
    pub(super) fn written_by_ms(&self, name: &RefName, value: &Value) -> u64 {
        let covers = |sighting: &Sighting| {
            sighting.event == Event::of(value)
                || matches!(sighting.event, Event::Written { version, .. } if version > value.version)
        };
        let sighting = value.id.and_then(|id| self.sighting(&(name.clone(), id))).filter(covers);
        sighting.map_or(u64::MAX, |sighting| sighting.seen_ms.max(value.written_ms))
    }

    pub(super) fn has_seen(&self, key: &Key, event: Event) -> bool {
        self.sighting(key).is_some_and(|sighting| sighting.event == event)
    }

    /// Records events, each with an instant by which it had happened. The time must have just been confirmed.
    pub(super) async fn record(&self, events: &HashMap<Key, (Event, Instant)>) -> Result<(), VelodError> {
        let Some((time, at)) = *self.time.lock() else { return Ok(()) };
        let mut records = Vec::new();
        for (key, &(event, known_at)) in events {
            let earlier = self.sighting(key);
            // A sighting in the future comes from a clock that has been corrected since.
            if earlier.is_some_and(|earlier| earlier.event == event && earlier.seen_ms <= time.latest_ms) {
                continue;
            }
            let sighting = Sighting {
                event,
                seen_ms: time.latest_ms.saturating_sub(at.duration_since(known_at).as_millis() as u64),
                was_written: matches!(event, Event::Written { .. })
                    || earlier.is_some_and(|earlier| earlier.was_written),
            };
            self.sightings.lock().insert(key.clone(), sighting);
            records.push((database_key(key), postcard::to_vec(&(key, sighting)).expect("plain data")));
        }
        for batch in records.chunks(BATCH_RECORDS) {
            self.velod.metadata_put_many(TABLE, batch.to_vec()).await?;
        }
        Ok(())
    }

    /// Forgets the sightings of all but these events.
    pub(super) async fn retain(&self, events: &HashMap<Key, (Event, Instant)>) -> Result<(), VelodError> {
        let obsolete = Vec::from_iter(self.sightings.lock().extract_if(|key, _| !events.contains_key(key)));
        let deletions = obsolete.iter().map(|(key, _)| (database_key(key), None)).collect();
        self.velod.metadata_put_all(TABLE, deletions).await.into_iter().collect()
    }
}
