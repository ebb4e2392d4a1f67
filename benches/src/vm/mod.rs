//! Versions of an image: how long a delta takes to make and to apply, how large it is, and what the way between two nodes costs.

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
use velo_files::cores::{Buffers, on_all_cores};
use velo_files::{Encoding, New, Version, changed_pieces, encode};
use velo_object::{Compression, PieceHasher};

use crate::report::{Bars, Report};
use crate::tools;
use image::Pattern;
use image_dir::ImageDir;
use others::Pair;

const MIB: usize = 1 << 20;
const THREADS: usize = 2;

/// Measures the area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let bytes = if quick { 128 * MIB } else { 1024 * MIB };
    let rounds = if quick { 1 } else { 3 };
    let images = ImageDir::new(report, 8 * bytes as u64 + (512 << 20))?;
    let dir = images.path();
    image::base(&dir.join("base"), bytes)?;
    let base = Version::hashed(File::open(dir.join("base"))?, THREADS, &|_| true)?;
    // The next versions are copies of the base, as snapshots are: what the file system lets them share is not read. This shares nothing.
    tools::run(Command::new("cp").arg("--reflink=never").args([dir.join("base"), dir.join("apart")]))?;
    let apart = File::open(dir.join("apart"))?;
    let apart = Version::stored(apart, 0, base.named(), base.outboard().cloned())?;
    for percent in [1, 5, 20] {
        if report.wants(&format!("{percent} % dirty")) {
            next_version(dir, bytes, percent, Pattern::Mixed)?;
            against_others(report, &images, [&base, &apart], bytes, percent, rounds)?;
        }
    }
    if report.wants("finding") || report.wants("incremental id") {
        let dirty = next_version(dir, bytes, 1, Pattern::Clusters)?;
        against_reading(report, dir, &apart, bytes, &dirty, rounds)?;
    }
    drop((base, apart));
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

/// The least of some runs: what else happens on the machine only adds.
fn least(rounds: usize, mut run: impl FnMut() -> anyhow::Result<f64>) -> anyhow::Result<f64> {
    let mut least = f64::INFINITY;
    for _ in 0..rounds {
        least = least.min(run()?);
    }
    Ok(least)
}

fn seconds<T>(work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<f64> {
    let began = Instant::now();
    black_box(work()?);
    Ok(began.elapsed().as_secs_f64())
}

/// All of the next version against the base.
fn encoding<'a>(base: &'a Version, new: &'a File) -> Encoding<'a> {
    Encoding {
        base,
        new: New::File(new),
        size_bytes: base.named().size_bytes,
        dirty: None,
        page_bytes: image::PAGE as u32,
        compression: Compression::Lz4,
        threads: THREADS,
        update: None,
    }
}

fn ours(dir: &Path, base: &Version, rounds: usize) -> anyhow::Result<Pair> {
    let (new, delta, out) = (File::open(dir.join("new"))?, dir.join("delta"), dir.join("out"));
    let encoding = encoding(base, &new);
    let encode_s =
        least(rounds, || seconds(|| Ok(encode(&encoding, &mut File::create(&delta)?, &|_| true)?)))?;
    let delta_bytes = delta.metadata()?.len();
    let apply_s = least(rounds, || {
        // As a node does it whose store has the base: the outboard is there, and is checked.
        let stored = File::open(dir.join("base"))?;
        let taken = seconds(|| {
            let mut version = Version::stored(stored, 0, base.named(), base.outboard().cloned())?;
            version.add(File::open(&delta)?, 0, delta_bytes)?;
            Ok(version.write(
                &File::options().read(true).write(true).create_new(true).open(&out)?,
                THREADS,
                &|_| true,
            )?)
        })?;
        ensure!(same(&out, &dir.join("new"))?, "the delta gives something else");
        std::fs::remove_file(&out)?;
        Ok(taken)
    })?;
    std::fs::remove_file(&delta)?;
    Ok(Pair { encode_s, apply_s, bytes: delta_bytes })
}

fn same(a: &Path, b: &Path) -> anyhow::Result<bool> {
    Ok(std::process::Command::new("cmp").arg("-s").arg(a).arg(b).status()?.success())
}

fn against_others(
    report: &mut Report,
    images: &ImageDir,
    [base, apart]: [&Version; 2],
    bytes: usize,
    percent: usize,
    rounds: usize,
) -> anyhow::Result<()> {
    let dir = images.path();
    let own = ours(dir, base, rounds)?;
    let new = File::open(dir.join("new"))?;
    let encode_only = |encoding: &Encoding<'_>| {
        let began = Instant::now();
        let done = encode(encoding, &mut File::create(dir.join("delta"))?, &|_| true)?;
        anyhow::Ok((began.elapsed().as_secs_f64(), done.delta_bytes))
    };
    let unshared_s = least(rounds, || Ok(encode_only(&encoding(apart, &new))?.0))?;
    let (zstd_s, zstd_bytes) =
        encode_only(&Encoding { compression: Compression::Zstd, ..encoding(base, &new) })?;
    std::fs::remove_file(dir.join("delta"))?;
    let (xdelta3, zstd) = (others::xdelta3(dir, bytes as u64)?, others::zstd(dir)?);
    let (qemu_img, rsync, cp) = (others::qemu_img(dir)?, others::rsync(dir)?, others::cp(dir)?);
    let row = |what: &str| format!("{what}, {percent} % dirty");
    let in_all = |pair: Pair| pair.encode_s + pair.apply_s;
    let others = [("xdelta3 -1", xdelta3), ("zstd -3 --patch-from", zstd)];
    for (name, other) in others {
        let Some(other) = other else {
            report.note(format!("{name}: not installed"));
            continue;
        };
        let taken = format!("{name} {:.2} s", other.encode_s);
        let ratio = other.encode_s / own.encode_s;
        report.ratio(&row("encode"), (own.encode_s, "s"), taken.clone(), ratio, Bars::new(10.0, 15.0));
        if images.shares_extents() {
            let (row, ratio) = (row("encode, nothing shared with the base"), other.encode_s / unshared_s);
            report.ratio(&row, (unshared_s, "s"), taken, ratio, Bars::NONE);
        }
        let taken = format!("{name} {:.2} s", in_all(other));
        let ratio = in_all(other) / in_all(own);
        report.ratio(&row("encode and apply"), (in_all(own), "s"), taken, ratio, Bars::new(5.0, 8.0));
    }
    if let Some(rsync) = rsync {
        let taken = format!("rsync --inplace {rsync:.2} s");
        let ratio = rsync / in_all(own);
        report.ratio(&row("encode and apply"), (in_all(own), "s"), taken, ratio, Bars::new(4.0, 6.0));
    }
    if let Some(other) = qemu_img {
        let taken =
            format!("qemu-img rebase and convert {:.2} s, {:.1} MB", in_all(other), other.bytes as f64 / 1e6);
        let ratio = in_all(other) / in_all(own);
        report.ratio(&row("encode and apply"), (in_all(own), "s"), taken, ratio, Bars::NONE);
    }
    let floor = if images.shares_extents() { None } else { Some(1.0) };
    let taken = format!("cp of the base {cp:.2} s");
    report.ratio(&row("apply"), (own.apply_s, "s"), taken, cp / own.apply_s, Bars { floor, goal: None });
    if let Some((name, smallest)) = others
        .iter()
        .filter_map(|(name, pair)| pair.map(|pair| (name, pair.bytes)))
        .min_by_key(|(_, bytes)| *bytes)
    {
        let taken = format!("{name} {:.2} MB", smallest as f64 / 1e6);
        let (size, ratio) = (zstd_bytes as f64 / 1e6, smallest as f64 / zstd_bytes as f64);
        let bars = Bars { floor: (percent < 20).then_some(1.0 / 1.05), goal: None };
        report.ratio(&row("size with --compress zstd"), (size, "MB"), taken.clone(), ratio, bars);
        report.stated(&row("encode with --compress zstd"), zstd_s, "s");
        let floor = (percent < 20).then_some(1.0 / 1.25);
        let ratio = smallest as f64 / own.bytes as f64;
        let bars = Bars { floor, goal: floor.map(|_| 1.0) };
        report.ratio(&row("size"), (own.bytes as f64 / 1e6, "MB"), taken, ratio, bars);
    }
    Ok(())
}

/// Against a loop that does no more than read both images, with as many threads.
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
        reading = reading.min(seconds(|| on_all_cores(pieces, THREADS, &Buffers::default(), &read))?);
        finding = finding.min(seconds(|| find(&encoding))?);
        by_bitmap = by_bitmap.min(seconds(|| find(&with_bitmap))?);
    }
    let against = format!("reading both images {:.0} ms", reading * 1e3);
    let rows = [
        ("finding and encoding, 1 % dirty", finding, 1.5),
        ("the same with a dirty bitmap", by_bitmap, 0.15),
    ];
    for (row, taken, most) in rows {
        report.ratio(
            row,
            (taken * 1e3, "ms"),
            against.clone(),
            reading / taken,
            Bars::new(1.0 / most, 1.0 / most),
        );
    }

    let spent = AtomicU64::new(0);
    let hash = |hasher: &mut PieceHasher, part: &[u8]| {
        let began = Instant::now();
        hasher.update(part);
        spent.fetch_add(began.elapsed().as_nanos() as u64, Relaxed);
    };
    let incremental = least(rounds, || {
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
    let full = least(rounds, || {
        let file = File::open(dir.join("new"))?;
        seconds(|| Ok(Version::hashed(file, THREADS, &|_| true)?))
    })?;
    report.ratio(
        "incremental id, 1 % dirty in clusters",
        (incremental * 1e3, "ms"),
        format!("a full hash {:.0} ms", full * 1e3),
        full / incremental,
        Bars::new(10.0, 20.0),
    );
    Ok(())
}
