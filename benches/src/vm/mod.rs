//! The area `vm`: time to encode and apply an image delta, its size, and the cost of transferring it.

mod image;
mod image_dir;
mod nodes;
mod others;

use std::fs::File;
use std::hint::black_box;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use anyhow::ensure;
use velo_files::cores::{Buffers, parallel_map};
use velo_files::{Encoding, NewVersion, Version, changed_pieces, encode};
use velo_object::{Compression, PieceHasher};

use crate::report::{Report, Thresholds};
use crate::tools;
use image::Pattern;
use image_dir::ImageDir;
use others::DeltaCost;

const MIB: usize = 1 << 20;
const THREADS: usize = 2;

/// Measures the area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let bytes = if quick { 128 * MIB } else { 1024 * MIB };
    let rounds = if quick { 1 } else { 3 };
    let images = ImageDir::new(report, 8 * bytes as u64 + (512 << 20))?;
    let dir = images.path();
    image::base(&dir.join("base"), bytes)?;
    let base = Version::open_and_hash(File::open(dir.join("base"))?, THREADS, &|_| true)?;
    // New versions share extents with the base, as snapshots do, and the encoder skips shared extents. This
    // copy shares none.
    tools::run(Command::new("cp").arg("--reflink=never").args([dir.join("base"), dir.join("apart")]))?;
    let unshared = File::open(dir.join("apart"))?;
    let unshared = Version::open_stored(unshared, 0, base.sized_blob(), base.outboard().cloned())?;
    for percent in [1, 5, 20] {
        if report.is_selected(&format!("{percent} % dirty")) {
            next_version(dir, bytes, percent, Pattern::Mixed)?;
            against_others(report, &images, [&base, &unshared], bytes, percent, rounds)?;
        }
    }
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

/// Returns the minimum of several runs, because other load can only add time.
fn best_of(rounds: usize, mut run: impl FnMut() -> anyhow::Result<f64>) -> anyhow::Result<f64> {
    let mut least = f64::INFINITY;
    for _ in 0..rounds {
        least = least.min(run()?);
    }
    Ok(least)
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

fn measure_velo(dir: &Path, base: &Version, rounds: usize) -> anyhow::Result<DeltaCost> {
    let (new, delta, out) = (File::open(dir.join("new"))?, dir.join("delta"), dir.join("out"));
    let encoding = encoding(base, &new);
    let encode_s =
        best_of(rounds, || seconds(|| Ok(encode(&encoding, &mut File::create(&delta)?, &|_| true)?)))?;
    let delta_bytes = delta.metadata()?.len();
    let apply_s = best_of(rounds, || {
        // As on a node that stores the base, the outboard exists and is checked.
        let stored = File::open(dir.join("base"))?;
        let elapsed_s = seconds(|| {
            let mut version = Version::open_stored(stored, 0, base.sized_blob(), base.outboard().cloned())?;
            version.push_delta(File::open(&delta)?, 0, delta_bytes)?;
            Ok(version.write(
                &File::options().read(true).write(true).create_new(true).open(&out)?,
                THREADS,
                &|_| true,
            )?)
        })?;
        ensure!(same(&out, &dir.join("new"))?, "the delta does not reproduce the image");
        std::fs::remove_file(&out)?;
        Ok(elapsed_s)
    })?;
    std::fs::remove_file(&delta)?;
    Ok(DeltaCost { encode_s, apply_s, bytes: delta_bytes })
}

fn same(a: &Path, b: &Path) -> anyhow::Result<bool> {
    Ok(std::process::Command::new("cmp").arg("-s").arg(a).arg(b).status()?.success())
}

fn against_others(
    report: &mut Report,
    images: &ImageDir,
    [base, unshared]: [&Version; 2],
    bytes: usize,
    percent: usize,
    rounds: usize,
) -> anyhow::Result<()> {
    let dir = images.path();
    let own = measure_velo(dir, base, rounds)?;
    let new = File::open(dir.join("new"))?;
    let encode_only = |encoding: &Encoding<'_>| {
        let started = Instant::now();
        let done = encode(encoding, &mut File::create(dir.join("delta"))?, &|_| true)?;
        anyhow::Ok((started.elapsed().as_secs_f64(), done.delta_bytes))
    };
    let unshared_s = best_of(rounds, || Ok(encode_only(&encoding(unshared, &new))?.0))?;
    let (zstd_s, zstd_bytes) =
        encode_only(&Encoding { compression: Compression::Zstd, ..encoding(base, &new) })?;
    std::fs::remove_file(dir.join("delta"))?;
    let (xdelta3, zstd) = (others::xdelta3(dir, bytes as u64)?, others::zstd(dir)?);
    let (qemu_img, rsync, cp) = (others::qemu_img(dir)?, others::rsync(dir)?, others::cp(dir)?);
    let row = |what: &str| format!("{what}, {percent} % dirty");
    let total_s = |pair: DeltaCost| pair.encode_s + pair.apply_s;
    let others = [("xdelta3 -1", xdelta3), ("zstd -3 --patch-from", zstd)];
    for (name, other) in others {
        let Some(other) = other else {
            report.note(format!("{name}: not installed"));
            continue;
        };
        let baseline = format!("{name} {:.2} s", other.encode_s);
        let ratio = other.encode_s / own.encode_s;
        report.ratio(
            &row("encode"),
            (own.encode_s, "s"),
            baseline.clone(),
            ratio,
            Thresholds::new(10.0, 15.0),
        );
        if images.shares_extents() {
            let (row, ratio) = (row("encode, nothing shared with the base"), other.encode_s / unshared_s);
            report.ratio(&row, (unshared_s, "s"), baseline, ratio, Thresholds::NONE);
        }
        let baseline = format!("{name} {:.2} s", total_s(other));
        let ratio = total_s(other) / total_s(own);
        report.ratio(
            &row("encode and apply"),
            (total_s(own), "s"),
            baseline,
            ratio,
            Thresholds::new(5.0, 8.0),
        );
    }
    if let Some(rsync) = rsync {
        let baseline = format!("rsync --inplace {rsync:.2} s");
        let ratio = rsync / total_s(own);
        report.ratio(
            &row("encode and apply"),
            (total_s(own), "s"),
            baseline,
            ratio,
            Thresholds::new(4.0, 6.0),
        );
    }
    if let Some(other) = qemu_img {
        let baseline = format!(
            "qemu-img rebase and convert {:.2} s, {:.1} MB",
            total_s(other),
            other.bytes as f64 / 1e6
        );
        let ratio = total_s(other) / total_s(own);
        report.ratio(&row("encode and apply"), (total_s(own), "s"), baseline, ratio, Thresholds::NONE);
    }
    let floor = if images.shares_extents() { None } else { Some(1.0) };
    let baseline = format!("cp of the base {cp:.2} s");
    report.ratio(
        &row("apply"),
        (own.apply_s, "s"),
        baseline,
        cp / own.apply_s,
        Thresholds { floor, goal: None },
    );
    if let Some((name, smallest)) = others
        .iter()
        .filter_map(|(name, pair)| pair.map(|pair| (name, pair.bytes)))
        .min_by_key(|(_, bytes)| *bytes)
    {
        let baseline = format!("{name} {:.2} MB", smallest as f64 / 1e6);
        let (size, ratio) = (zstd_bytes as f64 / 1e6, smallest as f64 / zstd_bytes as f64);
        let thresholds = Thresholds { floor: (percent < 20).then_some(1.0 / 1.05), goal: None };
        report.ratio(&row("size with --compress zstd"), (size, "MB"), baseline.clone(), ratio, thresholds);
        report.info(&row("encode with --compress zstd"), zstd_s, "s");
        let floor = (percent < 20).then_some(1.0 / 1.25);
        let ratio = smallest as f64 / own.bytes as f64;
        let thresholds = Thresholds { floor, goal: floor.map(|_| 1.0) };
        report.ratio(&row("size"), (own.bytes as f64 / 1e6, "MB"), baseline, ratio, thresholds);
    }
    Ok(())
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
    let (old, new) = (File::open(dir.join("base"))?, File::open(dir.join("new"))?);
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
    let (mut reading, mut finding, mut by_bitmap) = (f64::INFINITY, f64::INFINITY, f64::INFINITY);
    for _ in 0..3 * rounds {
        reading = reading.min(seconds(|| parallel_map(pieces, THREADS, &Buffers::default(), &read))?);
        finding = finding.min(seconds(|| find(&encoding))?);
        by_bitmap = by_bitmap.min(seconds(|| find(&with_bitmap))?);
    }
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
    let incremental = best_of(rounds, || {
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
    let full = best_of(rounds, || {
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
