//! Measures hashing a blob's pieces, and updating its id after a small change.

use std::hint::black_box;
use std::thread;

use velo_object::{BlobId, Outboard, OutboardBuilder, PIECE_BYTES, chaining_value};

use super::{Call, Sampling, gb_per_s};
use crate::report::{Report, Thresholds};

pub(super) fn measure(report: &mut Report, sampling: Sampling, quick: bool) -> anyhow::Result<()> {
    if report.is_selected("chaining values of pieces") {
        pieces(report, sampling);
    }
    if report.is_selected("merging chaining values") {
        for (name, count) in [("1 GiB", 1u64 << 10), ("2 TiB", 1 << 21)] {
            if quick && count > 1 << 10 {
                continue;
            }
            merge(report, sampling, name, count)?;
        }
    }
    if report.is_selected("BLAKE3 of small inputs") {
        small_inputs(report, sampling);
    }
    Ok(())
}

fn pieces(report: &mut Report, sampling: Sampling) {
    const COUNT: u64 = 64;
    let content: Vec<u8> = (0..COUNT * PIECE_BYTES).map(|at| ((at * 31) >> 7) as u8).collect();
    let all: Vec<&[u8]> = content.chunks(PIECE_BYTES as usize).collect();
    let hash = |first: usize, pieces: &[&[u8]]| {
        for (at, piece) in pieces.iter().enumerate() {
            black_box(chaining_value((first + at) as u64, piece));
        }
    };
    let half = all.len() / 2;
    let times = sampling.race(&mut [
        ("one thread", Box::new(|| hash(0, &all)) as Box<dyn FnMut()>),
        (
            "two threads",
            Box::new(|| {
                thread::scope(|scope| {
                    scope.spawn(|| hash(half, &all[half..]));
                    hash(0, &all[..half]);
                });
            }),
        ),
    ]);
    let [one, two] = [times[0], times[1]].map(|seconds| gb_per_s(content.len(), seconds));
    report.ratio(
        "chaining values of pieces, two threads",
        (two, "GB/s"),
        format!("one thread {one:.2} GB/s"),
        two / one,
        Thresholds { floor: None, goal: Some(2.0) },
    );
}

/// Compares merging the chaining values of `count` pieces with hashing one changed piece.
fn merge(report: &mut Report, sampling: Sampling, name: &str, count: u64) -> anyhow::Result<()> {
    let size_bytes = count * PIECE_BYTES;
    let build = || {
        let mut builder = OutboardBuilder::new(size_bytes);
        for index in 0..count {
            let mut value = [0x5a; 32];
            value[..8].copy_from_slice(&index.to_le_bytes());
            builder.set(index, value);
        }
        builder.finish()
    };
    let outboard = build();
    let id: BlobId = outboard.id();
    let values: Vec<[u8; 32]> = outboard.values().to_vec();
    anyhow::ensure!(Outboard::from_values(id, size_bytes, values.clone()).is_ok(), "values give their id");
    let piece = vec![3u8; PIECE_BYTES as usize];
    let mut calls: Vec<Call<'_>> = vec![
        ("merge", Box::new(|| drop(black_box(Outboard::from_values(id, size_bytes, values.clone()))))),
        (
            "one piece",
            Box::new(|| {
                black_box(chaining_value(0, &piece));
            }),
        ),
    ];
    let times = sampling.race(&mut calls);
    report.ratio(
        &format!("merging chaining values of {name}"),
        (times[0] * 1e3, "ms"),
        format!("hashing one changed piece {:.3} ms", times[1] * 1e3),
        times[1] / times[0],
        Thresholds::NONE,
    );
    Ok(())
}

/// Compares hashing inputs of 4 KiB in parallel SIMD lanes, as packs of small files need, with hashing them
/// one by one.
fn small_inputs(report: &mut Report, sampling: Sampling) {
    let content = vec![9u8; 1 << 20];
    let inputs: Vec<&[u8]> = content.chunks(4096).collect();
    let times = sampling.race(&mut [
        (
            "together",
            Box::new(|| {
                black_box(BlobId::of_many(black_box(&inputs)));
            }) as Box<dyn FnMut()>,
        ),
        (
            "alone",
            Box::new(|| {
                inputs.iter().for_each(|input| {
                    black_box(blake3::hash(input));
                });
            }),
        ),
        (
            "one",
            Box::new(|| {
                black_box(blake3::hash(&content));
            }),
        ),
    ]);
    let [together, alone, one] =
        [times[0], times[1], times[2]].map(|seconds| gb_per_s(content.len(), seconds));
    for (name, speed) in [("each by itself", alone), ("together", together)] {
        report.ratio(
            &format!("BLAKE3 of inputs of 4 KiB, {name}"),
            (speed, "GB/s"),
            format!("one input of 1 MiB {one:.2} GB/s"),
            speed / one,
            Thresholds { floor: None, goal: (name == "together").then_some(0.8) },
        );
    }
}
