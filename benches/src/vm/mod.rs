//! The area `vm`: time to encode and apply an image delta, its size, and the cost of transferring it.

mod commands;
mod image;
mod image_dir;
mod nodes;

use std::fs::File;
use std::hint::black_box;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use velo_files::cores::{Buffers, parallel_map};
use velo_files::{Encoding, NewVersion, Version, changed_pieces};
use velo_object::{Compression, PieceHasher};

use crate::report::{Report, Thresholds};
use crate::timing::median;
use crate::tools;
use image::Pattern;
use image_dir::ImageDir;

const MIB: usize = 1 << 20;
const THREADS: usize = 2;

/// Measures the area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let bytes = if quick { 128 * MIB } else { 1024 * MIB };
    let rounds = if quick { 1 } else { 5 };
    let images = ImageDir::new(report, 8 * bytes as u64 + (512 << 20))?;
    let dir = images.path();
    image::base(&dir.join("base"), bytes)?;
    let base = Version::open_and_hash(File::open(dir.join("base"))?, THREADS, &|_| true)?;
    // New versions share extents with the base, as snapshots do, and the encoder skips shared extents. This
    // copy shares none.
    tools::run(Command::new("cp").arg("--reflink=never").args([dir.join("base"), dir.join("apart")]))?;
    let unshared = File::open(dir.join("apart"))?;
    let unshared = Version::open_stored(unshared, 0, base.sized_blob(), base.outboard().cloned())?;
    commands::measure(report, dir, bytes, rounds)?;
    report.note(format!("medians of {rounds}, on XFS in memory; the rows from \"finding\" to \"incremental id\" time library calls"));
    if report.is_selected("finding") || report.is_selected("incremental id") {
        let dirty = next_version(dir, bytes, 1, Pattern::Clusters)?;
        against_reading(report, dir, &unshared, bytes, &dirty, rounds)?;
    }
    drop((base, unshared));
    drop(images);
    nodes::measure(report, quick)
}

fn next_version(
    dir: &Path,
    bytes: usize,
    percent: usize,
    pattern: Pattern,
) -> anyhow::Result<Vec<Range<u64>>> {
    let new = dir.join("new");
    std::fs::copy(dir.join("base"), &new)?;
    let dirty = image::change(&new, bytes, percent, pattern, percent as u64)?;
    rustix::fs::sync();
    Ok(dirty)
}

fn median_of(rounds: usize, run: impl FnMut() -> anyhow::Result<f64>) -> anyhow::Result<f64> {
    Ok(median(std::iter::repeat_with(run).take(rounds).collect::<anyhow::Result<_>>()?))
}

fn seconds<T>(work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<f64> {
    let started = Instant::now();
    black_box(work()?);
    Ok(started.elapsed().as_secs_f64())
}

/// Returns the options to encode all of `new` against `base`.
fn encoding<'a>(base: &'a Version, new: &'a File) -> Encoding<'a> {
    Encoding {
        base,
        new: NewVersion::File(new),
        size_bytes: base.sized_blob().size_bytes,
        dirty: None,
        page_bytes: image::PAGE as u32,
        compression: Compression::Lz4,
        threads: THREADS,
        update: None,
    }
}

/// Compares with a loop that only reads both images, on the same number of threads.
fn against_reading(
    report: &mut Report,
    dir: &Path,
    base: &Version,
    bytes: usize,
    dirty: &[Range<u64>],
    rounds: usize,
) -> anyhow::Result<()> {
    let old = File::open(dir.join("base"))?;
    let new = File::open(dir.join("new"))?;
    let pieces = (bytes / MIB) as u64;
    let read = |buffer: &mut [u8], index: u64| -> anyhow::Result<()> {
        for file in [&old, &new] {
            for (part, at) in buffer.chunks_mut(128 << 10).zip((index * MIB as u64..).step_by(128 << 10)) {
                file.read_exact_at(part, at)?;
            }
        }
        Ok(())
    };
    let encoding = encoding(base, &new);
    let find = |encoding: &Encoding<'_>| {
        let mut found = 0;
        changed_pieces(encoding, None, &|_| true, &mut |changed| {
            found += changed.body.len();
            Ok(())
        })?;
        Ok(found)
    };
    let with_bitmap = Encoding { dirty: Some(dirty), ..encoding };
    let reading =
        median_of(rounds, || seconds(|| parallel_map(pieces, THREADS, &Buffers::default(), &read)))?;
    let finding = median_of(rounds, || seconds(|| find(&encoding)))?;
    let by_bitmap = median_of(rounds, || seconds(|| find(&with_bitmap)))?;
    let against = format!("reading both images {:.0} ms", reading * 1e3);
    let rows = [
        ("finding and encoding, 1 % dirty", finding, 1.5),
        ("the same with a dirty bitmap", by_bitmap, 0.15),
    ];
    for (row, elapsed_s, max_ratio) in rows {
        report.ratio(
            row,
            (elapsed_s * 1e3, "ms"),
            against.clone(),
            reading / elapsed_s,
            Thresholds::new(1.0 / max_ratio, 1.0 / max_ratio),
        );
    }

    let spent = AtomicU64::new(0);
    let hash = |hasher: &mut PieceHasher, part: &[u8]| {
        let started = Instant::now();
        hasher.update(part);
        spent.fetch_add(started.elapsed().as_nanos() as u64, Relaxed);
    };
    let incremental = median_of(rounds, || {
        spent.store(0, Relaxed);
        let mut values = Vec::new();
        changed_pieces(&encoding, Some(&hash), &|_| true, &mut |changed| {
            values.push((changed.index, changed.value));
            Ok(())
        })?;
        let hashing = spent.load(Relaxed) as f64 / 1e9 / THREADS as f64;
        let Some(outboard) = base.outboard() else { return Ok(hashing) };
        let merging = seconds(|| {
            let mut builder = velo_object::OutboardBuilder::based_on(outboard, bytes as u64);
            values.iter().for_each(|(index, value)| builder.set(*index, *value));
            Ok(builder.finish())
        })?;
        Ok(hashing + merging)
    })?;
    let full = median_of(rounds, || {
        let file = File::open(dir.join("new"))?;
        seconds(|| Ok(Version::open_and_hash(file, THREADS, &|_| true)?))
    })?;
    report.ratio(
        "incremental id, 1 % dirty in clusters",
        (incremental * 1e3, "ms"),
        format!("a full hash {:.0} ms", full * 1e3),
        full / incremental,
        Thresholds::new(10.0, 20.0),
    );
    Ok(())
}
