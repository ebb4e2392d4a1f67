//! The background scrub: hashes all content at a limited rate, to find damage that leaves no trace in a
//! stamp.
//!
//! It visits blobs in the order of their ids. Its position is saved, so a pass continues after a restart.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

use serde::{Deserialize, Serialize};
use velo_object::BlobId;

use crate::catalog::Catalog;
use crate::hashing::ScanControl;
use crate::hashing::pacer::Pacer;
use crate::in_place::InPlace;
use crate::metadata::MetadataDb;
use crate::references::References;
use crate::shared::Shared;
use crate::verifier::Verifier;
use crate::{ScrubOptions, StoreError};

const TABLE: &str = "store.scrub";
const KEY: &[u8] = b"position";
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// The pause before a pass, and the longest one between two looks at the clock.
const PAUSE: Duration = Duration::from_secs(1);
const CLOCK_INTERVAL: Duration = Duration::from_secs(60);

/// The persisted progress of the scrub. Times are Unix seconds.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Position {
    /// The start of the last pass, or the first start of the scrub.
    started_s: u64,
    /// The end of the last complete pass, or 0.
    completed_s: u64,
    /// The last blob of an unfinished pass.
    after: Option<BlobId>,
}

fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Runs the passes of the scrub.
#[derive(Debug)]
pub(crate) struct Scrubber {
    shared: Arc<Shared>,
    references: Arc<References>,
    metadata_db: Arc<MetadataDb>,
    catalog: Arc<Catalog>,
    verifier: Arc<Verifier>,
    in_place: Arc<InPlace>,
}

impl Scrubber {
    pub fn new(
        shared: &Arc<Shared>,
        references: &Arc<References>,
        metadata_db: &Arc<MetadataDb>,
        catalog: &Arc<Catalog>,
        verifier: &Arc<Verifier>,
        in_place: &Arc<InPlace>,
    ) -> Arc<Self> {
        Arc::new(Self {
            shared: shared.clone(),
            references: references.clone(),
            metadata_db: metadata_db.clone(),
            catalog: catalog.clone(),
            verifier: verifier.clone(),
            in_place: in_place.clone(),
        })
    }

    /// Runs until the maintenance ends.
    pub(crate) fn run(&self, options: ScrubOptions) {
        let saved = self
            .metadata_db
            .get(TABLE, KEY)
            .ok()
            .flatten()
            .and_then(|bytes| postcard::from_bytes(&bytes).ok());
        let mut position = saved.unwrap_or_else(|| {
            let first = Position { started_s: now_s(), ..Position::default() };
            self.save(&first);
            first
        });
        self.shared.counts.scrub_completed_s.store(position.completed_s, Relaxed);
        let control =
            ScanControl::paced(Pacer::new(options.rate_bytes_per_s.get(), self.shared.checks.clone()));
        while self.shared.checks.sleep(PAUSE) {
            // Use the absolute difference, because the clock may have been set back.
            let due_in_s = options.interval.as_secs().saturating_sub(now_s().abs_diff(position.started_s));
            if position.after.is_none() && due_in_s > 0 {
                self.shared.checks.sleep((Duration::from_secs(due_in_s) - PAUSE).min(CLOCK_INTERVAL));
                continue;
            }
            let result = self.run_pass(&mut position, &control);
            self.save(&position);
            if let Err(error) = result {
                tracing::warn!(%error, "the scrub cannot list the store; retrying");
                self.shared.checks.sleep(SAVE_INTERVAL);
            }
        }
    }

    fn run_pass(&self, position: &mut Position, control: &ScanControl) -> Result<(), StoreError> {
        let counts = &self.shared.counts;
        let mut saved = Instant::now();
        let started_s = if position.after.is_some() { position.started_s } else { now_s() };
        loop {
            let stored = self.catalog.index.files(position.after.as_ref(), 1)?.pop().map(|(id, _)| id);
            let Some(id) = stored.into_iter().chain(self.references.ids(position.after).next()).min() else {
                break;
            };
            let stored_result =
                self.catalog.index.file(&id)?.map(|record| self.verifier.scrub(id, record, control));
            let locations = self.references.locations(&id);
            for result in stored_result
                .into_iter()
                .chain(locations.iter().map(|location| self.in_place.scrub_reference(location, control)))
            {
                match result {
                    Ok(damage) => _ = counts.scrub_damaged.fetch_add(damage.is_some().into(), Relaxed),
                    Err(StoreError::Ended(_)) => {}
                    Err(error) => tracing::warn!(blob = %id, %error, "cannot scrub a file; skipping it"),
                }
            }
            if self.shared.checks.is_closed() {
                return Ok(());
            }
            (position.started_s, position.after) = (started_s, Some(id));
            if saved.elapsed() >= SAVE_INTERVAL {
                self.save(position);
                saved = Instant::now();
            }
        }
        *position = Position { started_s, completed_s: now_s(), after: None };
        counts.scrub_completed_s.store(position.completed_s, Relaxed);
        counts.scrub_passes.fetch_add(1, Relaxed);
        Ok(())
    }

    fn save(&self, position: &Position) {
        let bytes = postcard::to_vec(position).expect("the position is serialisable");
        if let Err(error) = self.metadata_db.put_if(TABLE, KEY, Some(&bytes), None) {
            tracing::debug!(%error, "cannot save the position of the scrub");
        }
    }
}
