//! One run: it records a phase, derives crash images from the record, and checks each of them.

use std::collections::HashSet;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};

use super::crash::{self, Faults, Medium};
use super::host::{self, scratch};
use super::inspect::{Inspector, hash_files};
use super::promises::{Allowed, Promises, Subject};
use super::restart::restart;
use super::workload::{self, Phase, data_dir};
use super::{record, recorder};

/// The file of the record.
pub const RECORD: &str = "record";
/// The file of the acknowledgements.
const PROMISES: &str = "promises.json";
/// The file of the run's parameters, where a failed run is kept.
pub const PARAMETERS: &str = "run.json";
/// Mount options of ext4. They differ in which data reaches the disk without a flush, and in whether metadata
/// can precede its data.
const MOUNTS: [&str; 5] = [
    "data=ordered",
    "data=writeback,nodelalloc",
    "data=ordered,noauto_da_alloc",
    "data=ordered,nodelalloc",
    "data=writeback,noauto_da_alloc",
];

/// The parameters of a run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Run {
    /// The workload.
    pub phase: Phase,
    /// Selects the variant of the phase and the mount options.
    pub round: usize,
    /// Determines the content, and the cuts in a given record.
    pub seed: u64,
    /// The node's `store.durability`.
    pub durability: String,
    /// The number of its first image among those of all runs.
    pub first: usize,
    /// Number of images to check.
    pub images: usize,
    /// A real node starts on each image whose number is a multiple of this. 0 means on none.
    pub restart_every: usize,
    /// The directory that gets the record if an image fails.
    pub keep: Option<PathBuf>,
}

/// An image that has failed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Failure {
    /// The number of the image.
    pub image: usize,
    /// Descriptions of its faults.
    pub violations: Vec<String>,
}

/// The result of one run or the sum of several.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Report {
    /// Checked images. No two of a run have the same bytes.
    pub images: usize,
    /// Number of distinct file system states after the replay of the journal.
    pub states: usize,
    /// Images on which a real node has started.
    pub restarts: usize,
    /// Acknowledged subjects that had to be present, summed over the images.
    pub required: usize,
    /// Counts of dropped, torn and reordered writes.
    pub faults: Faults,
    /// The images that have failed.
    pub failures: Vec<Failure>,
}

impl Report {
    /// Adds another report to this one.
    pub fn add(&mut self, other: &Self) {
        self.images += other.images;
        self.states += other.states;
        self.restarts += other.restarts;
        self.required += other.required;
        self.faults += other.faults;
        self.failures.extend_from_slice(&other.failures);
    }
}

impl Run {
    fn mount_options(&self) -> &'static str {
        MOUNTS[self.round % MOUNTS.len()]
    }

    /// Whether the tested node is the primary of the repository, and not a replica.
    pub fn tests_primary(&self) -> bool {
        self.round % 3 != 1
    }

    /// Returns the acknowledgement level of pushes. A replica gives a guarantee only at the level `zone`.
    pub fn acknowledgement(&self) -> &'static str {
        if self.round.is_multiple_of(3) { "local" } else { "zone" }
    }

    /// Records the phase and checks its images. The process must have its own mount and network namespaces.
    pub fn record_and_check(&self) -> anyhow::Result<Report> {
        host::prepare()?;
        fs::create_dir(scratch("fuse"))?;
        let disk = recorder::serve(&scratch("fuse"), &scratch(RECORD)).context("FUSE does not mount")?;
        // The process that serves the disk must not share a namespace with the mount of ext4. If it were
        // killed, its exit would unmount ext4 and wait for its own replies.
        let workload =
            host::unshared(&["--mount"])?.args(["--workload", &serde_json::to_string(self)?]).status()?;
        ensure!(workload.success(), "the workload has ended with {workload}");
        drop(disk);

        let report = self.check(&scratch(""), None);
        if let Some(keep) = &self.keep
            && !report.as_ref().is_ok_and(|report| report.failures.is_empty())
        {
            fs::create_dir_all(keep)?;
            fs::write(keep.join(PARAMETERS), serde_json::to_vec(self)?)?;
            for name in [RECORD, PROMISES] {
                fs::copy(scratch(name), keep.join(name))?;
            }
        }
        report
    }

    /// Executes the phase on the disk that the parent process serves.
    pub fn work(&self) -> anyhow::Result<()> {
        let file = scratch("fuse").join(recorder::FILE);
        host::format(&file)?;
        let promises = host::mounted(&file, self.mount_options(), || workload::execute(self))?;
        Ok(fs::write(scratch(PROMISES), serde_json::to_vec(&promises)?)?)
    }

    /// Checks the images of the record in `dir`, or only the one with the given number.
    pub fn check(&self, dir: &Path, only: Option<usize>) -> anyhow::Result<Report> {
        host::reboot()?;
        let promises: Promises = serde_json::from_slice(&fs::read(dir.join(PROMISES))?)?;
        let record = fs::read(dir.join(RECORD))?;
        let epochs = record::epochs(&record)?;
        let span = promises.start..=promises.end;
        let random = &mut StdRng::seed_from_u64(self.seed);
        let cuts = crash::choose(&epochs, span, &promises.acknowledgements(), self.images, random);
        ensure!(cuts.len() == self.images, "the record gives only {} different images", cuts.len());

        let mut report = Report::default();
        let mut states = HashSet::new();
        let mut medium = Medium::new(&epochs);
        let mut inspector = Inspector::default();
        let file = scratch("image");
        for (number, cut) in
            (self.first..).zip(&cuts).filter(|(number, _)| only.is_none_or(|only| only == *number))
        {
            let allowed = promises.at(epochs[cut.epoch].end);
            let image = medium.before(cut.epoch);
            let mut on_image = |prepare: &mut dyn FnMut() -> anyhow::Result<()>| {
                image.save_with(&cut.landed, &file)?;
                let check = || violations(&allowed, &mut inspector, prepare);
                let found = host::mounted(&file, self.mount_options(), check);
                fs::remove_file(&file)?;
                found.with_context(|| format!("image {number}"))
            };
            let mut violations =
                on_image(&mut || hash_files(&host::disk()).map(|hash| _ = states.insert(hash)))?;
            if violations.is_empty() && self.restart_every > 0 && number.is_multiple_of(self.restart_every) {
                // On a new copy, because the first check has recovered the store.
                violations = on_image(&mut || {
                    restart(self, &allowed);
                    Ok(())
                })?;
                violations.iter_mut().for_each(|violation| violation.push_str(" (with `velo up`)"));
                report.restarts += 1;
            }
            report.images += 1;
            report.required += allowed.required();
            report.faults += cut.faults;
            report.failures.extend((!violations.is_empty()).then_some(Failure { image: number, violations }));
        }
        Ok(Report { states: states.len(), ..report })
    }
}

/// Calls `prepare`, and compares the mounted image with what is allowed. Errors and panics are violations,
/// too.
fn violations(
    allowed: &Allowed<'_>,
    inspector: &mut Inspector,
    prepare: &mut dyn FnMut() -> anyhow::Result<()>,
) -> Vec<String> {
    let inspect = || prepare().and_then(|()| inspector.state(&data_dir(), allowed.contents()));
    match catch_unwind(AssertUnwindSafe(inspect)) {
        Ok(Ok(mut state)) => {
            // The node's own content, such as the log of a repository, is not among the promises.
            let promised: HashSet<&str> = allowed.contents().collect();
            state.retain(|subject, _| !matches!(subject, Subject::Content(id) if !promised.contains(&**id)));
            allowed.violations(&state)
        }
        Ok(Err(error)) => vec![format!("UNUSABLE: {error:#}")],
        Err(_) => vec!["UNUSABLE: the check has panicked with the message above".to_owned()],
    }
}
