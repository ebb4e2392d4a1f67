//! Access profiles: the order in which the pieces of a tree were first read. A later mount prefetches in that
//! order.
//!
//! A profile is stored as JSON:
//! `{"version":1,"blobs":["<id>",…],"reads":[[BLOB,FIRST,COUNT],…]}`. `BLOB` is an index into `blobs`, and `FIRST` and `COUNT`
//! give a range of 1 MiB pieces. A small file is listed under its own id, unless its pack has only one piece.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use velo_object::{BlobId, PieceSet, Pieces, SizedBlob};

const VERSION: u32 = 1;
/// Maximum number of recorded runs, which limits a profile to 4 MiB.
const MAX_RUNS: usize = 32_768;

/// Pieces of one blob that were read one after another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) blob: BlobId,
    pub(crate) pieces: Range<u64>,
}

/// Runs in order of first access. No piece occurs twice.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Profile(Vec<Run>);

/// The JSON form of a profile.
#[derive(Debug, Serialize, Deserialize)]
struct ProfileJson {
    version: u32,
    blobs: Vec<String>,
    reads: Vec<(u32, u64, u64)>,
}

/// An invalid or unsupported profile.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProfileError {
    #[error("it is not the JSON of a profile: {0}")]
    Json(#[from] serde_json::Error),
    #[error("its version is {0}, and this release reads version {VERSION}")]
    Version(u32),
    #[error("read {0} has an invalid blob or piece range")]
    Read(usize),
}

impl Profile {
    /// Parses the output of [`Self::encode`].
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, ProfileError> {
        let stored: ProfileJson = serde_json::from_slice(bytes)?;
        if stored.version != VERSION {
            return Err(ProfileError::Version(stored.version));
        }
        let run = |(number, (blob, first, count)): (usize, &(u32, u64, u64))| {
            let blob = stored.blobs.get(*blob as usize).and_then(|text| BlobId::from_hex(text).ok());
            let end = first.checked_add(*count).filter(|_| *count > 0);
            let (blob, end) = blob.zip(end).ok_or(ProfileError::Read(number))?;
            Ok(Run { blob, pieces: *first..end })
        };
        let runs: Result<Vec<Run>, ProfileError> = stored.reads.iter().enumerate().map(run).collect();
        Ok(Self(runs?))
    }

    pub(crate) fn encode(&self) -> Result<Vec<u8>, ProfileError> {
        let mut indices = HashMap::new();
        let mut blobs = Vec::new();
        let reads = self.0.iter().map(|run| {
            let index = *indices.entry(run.blob).or_insert_with(|| {
                blobs.push(run.blob.to_hex());
                blobs.len() as u32 - 1
            });
            (index, run.pieces.start, run.pieces.end - run.pieces.start)
        });
        let reads = reads.collect();
        Ok(serde_json::to_vec(&ProfileJson { version: VERSION, blobs, reads })?)
    }

    pub(crate) fn blobs(&self) -> HashSet<BlobId> {
        self.0.iter().map(|run| run.blob).collect()
    }

    /// Splits the runs into steps of up to `max` pieces. Skips pieces outside the blobs in `sizes`.
    pub(crate) fn steps<'a>(
        &'a self,
        sizes: &'a HashMap<BlobId, u64>,
        max: u64,
    ) -> impl Iterator<Item = (SizedBlob, Range<u64>)> + 'a {
        self.0.iter().filter_map(|run| Some((run, *sizes.get(&run.blob)?))).flat_map(
            move |(run, size_bytes)| {
                let end = run.pieces.end.min(Pieces::new(size_bytes).count());
                let starts = (run.pieces.start..end).step_by(max as usize);
                let sized_blob = SizedBlob { blob: run.blob, size_bytes };
                starts.map(move |start| (sized_blob, start..(start + max).min(end)))
            },
        )
    }

    /// Whether this profile covers at least half of the pieces in `other`, so that replacing it gains little.
    pub(crate) fn resembles(&self, other: &Self) -> bool {
        let known: HashSet<(BlobId, u64)> = self.pieces().collect();
        let mut same = 0_usize;
        let mut all = 0_usize;
        for piece in other.pieces() {
            all += 1;
            same += usize::from(known.contains(&piece));
        }
        same * 2 >= all
    }

    fn pieces(&self) -> impl Iterator<Item = (BlobId, u64)> + '_ {
        // A damaged profile may name more pieces than any blob has.
        self.0.iter().flat_map(|run| run.pieces.clone().map(|index| (run.blob, index))).take(MAX_PIECES)
    }
}

/// Maximum number of pieces to compare (1 TiB).
const MAX_PIECES: usize = 1 << 20;

/// Records the first read of each piece.
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    is_done: AtomicBool,
    recorded: Mutex<Recording>,
}

#[derive(Debug, Default)]
struct Recording {
    seen: HashMap<BlobId, PieceSet>,
    runs: Vec<Run>,
    /// Time at which the latest piece was recorded.
    last: Option<Instant>,
    /// A reader had to wait for content.
    has_waited: bool,
}

impl Recorder {
    pub(crate) fn is_recording(&self) -> bool {
        !self.is_done.load(Ordering::Relaxed)
    }

    /// Records a read of these pieces.
    pub(crate) fn record(&self, sized_blob: &SizedBlob, pieces: Range<u64>) {
        let mut recorded = self.recorded.lock();
        let Recording { seen, runs, last, .. } = &mut *recorded;
        let set = seen
            .entry(sized_blob.blob)
            .or_insert_with(|| PieceSet::new(Pieces::new(sized_blob.size_bytes).count()));
        for index in pieces {
            if !set.insert(index) {
                continue;
            }
            *last = Some(Instant::now());
            let is_full = runs.len() == MAX_RUNS;
            match runs.last_mut().filter(|run| run.blob == sized_blob.blob && run.pieces.end == index) {
                Some(run) => run.pieces.end = index + 1,
                None if is_full => return self.is_done.store(true, Ordering::Relaxed),
                None => runs.push(Run { blob: sized_blob.blob, pieces: index..index + 1 }),
            }
        }
    }

    /// Records that a reader had to wait. A profile is only useful in that case.
    pub(crate) fn record_wait(&self) {
        self.recorded.lock().has_waited = true;
    }

    /// Returns the time since the latest piece was recorded, if any.
    pub(crate) fn idle_time(&self) -> Option<Duration> {
        self.recorded.lock().last.map(|last| last.elapsed())
    }

    /// Ends the recording. Returns `None` if no reader had to wait.
    pub(crate) fn finish(&self) -> Option<Profile> {
        self.is_done.store(true, Ordering::Relaxed);
        let Recording { runs, has_waited, .. } = std::mem::take(&mut *self.recorded.lock());
        has_waited.then_some(Profile(runs)).filter(|profile| !profile.0.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn test_blob(number: u8, pieces: u64) -> SizedBlob {
        SizedBlob { blob: BlobId::of(&[number]), size_bytes: pieces * MIB }
    }

    fn recorded(reads: &[(SizedBlob, Range<u64>)]) -> Profile {
        let recorder = Recorder::default();
        recorder.record_wait();
        reads.iter().for_each(|(named, pieces)| recorder.record(named, pieces.clone()));
        recorder.finish().expect("something was read")
    }

    #[test]
    fn first_reads_are_kept_in_their_order() {
        let a = test_blob(1, 10);
        let b = test_blob(2, 3);
        let profile = recorded(&[(a, 4..5), (a, 5..7), (b, 0..1), (a, 4..6), (a, 7..8)]);
        let run = |named: SizedBlob, pieces| Run { blob: named.blob, pieces };
        assert_eq!(profile.0, [run(a, 4..7), run(b, 0..1), run(a, 7..8)]);
        let bytes = profile.encode().expect("it can be stored");
        assert_eq!(Profile::decode(&bytes).expect("a profile"), profile);
    }

    #[test]
    fn no_profile_is_kept_if_no_reader_waited() {
        let recorder = Recorder::default();
        recorder.record(&test_blob(1, 2), 0..1);
        assert!(recorder.idle_time().is_some() && recorder.is_recording());
        assert_eq!(recorder.finish(), None);
        assert!(!recorder.is_recording());
    }

    #[test]
    fn steps_stay_within_the_blobs_of_the_tree() {
        let a = test_blob(1, 10);
        let gone = test_blob(2, 3);
        let profile = recorded(&[(a, 3..10), (gone, 0..1), (a, 0..1)]);
        // The tree has only the first 8 pieces of it.
        let a = SizedBlob { size_bytes: 8 * MIB, ..a };
        let sizes = HashMap::from([(a.blob, a.size_bytes)]);
        let steps: Vec<_> = profile.steps(&sizes, 4).collect();
        assert_eq!(steps, [(a, 3..7), (a, 7..8), (a, 0..1)]);
    }

    #[test]
    fn profiles_are_compared_by_their_pieces() {
        let a = test_blob(1, 10);
        let known = recorded(&[(a, 0..4)]);
        assert!(known.resembles(&recorded(&[(a, 3..4), (a, 2..3), (a, 8..9)])));
        assert!(!known.resembles(&recorded(&[(a, 3..4), (a, 6..10)])));
    }

    #[test]
    fn invalid_profiles_are_rejected_with_a_reason() {
        let id = BlobId::of(b"a").to_hex();
        for (text, reason) in [
            ("", "JSON"),
            ("{}", "JSON"),
            (r#"{"version":2,"blobs":[],"reads":[]}"#, "version is 2"),
            (r#"{"version":1,"blobs":[],"reads":[[0,0,1]]}"#, "read 0"),
            (r#"{"version":1,"blobs":["zz"],"reads":[[0,0,1]]}"#, "read 0"),
            (&format!(r#"{{"version":1,"blobs":["{id}"],"reads":[[0,1,1],[0,5,0]]}}"#), "read 1"),
            (&format!(r#"{{"version":1,"blobs":["{id}"],"reads":[[0,{},2]]}}"#, u64::MAX), "read 0"),
        ] {
            let error = Profile::decode(text.as_bytes()).expect_err(text).to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
