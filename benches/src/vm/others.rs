//! Runs other delta tools on the same pair of images.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::Context as _;

use crate::tools::{find, run};

/// Times and delta size of one tool.
#[derive(Debug, Clone, Copy)]
pub struct DeltaCost {
    /// Seconds to encode the delta.
    pub encode_s: f64,
    /// Seconds to rebuild the new version from the base and the delta.
    pub apply_s: f64,
    /// The delta's size.
    pub bytes: u64,
}

fn seconds(work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<f64> {
    let started = Instant::now();
    work()?;
    Ok(started.elapsed().as_secs_f64())
}

/// Times `encode` and `apply`, and removes their output.
fn encode_and_apply(
    encode: &mut Command,
    apply: &mut Command,
    delta: &Path,
    out: &Path,
) -> anyhow::Result<DeltaCost> {
    let encode_s = seconds(|| run(encode))?;
    let bytes = delta.metadata().context("the delta")?.len();
    let apply_s = seconds(|| run(apply))?;
    std::fs::remove_file(delta)?;
    std::fs::remove_file(out)?;
    Ok(DeltaCost { encode_s, apply_s, bytes })
}

/// `xdelta3 -1` with a window as large as the image.
pub fn xdelta3(dir: &Path, size: u64) -> anyhow::Result<Option<DeltaCost>> {
    let Some(program) = find("xdelta3") else { return Ok(None) };
    let (base, new, delta, out) = (dir.join("base"), dir.join("new"), dir.join("d.xdelta"), dir.join("out"));
    let window = size.to_string();
    let mut encode = Command::new(&program);
    encode.args(["-e", "-1", "-f", "-B", &window, "-s"]).args([&base, &new, &delta]);
    let mut apply = Command::new(&program);
    apply.args(["-d", "-f", "-B", &window, "-s"]).args([&base, &delta, &out]);
    encode_and_apply(&mut encode, &mut apply, &delta, &out).map(Some)
}

/// `zstd -3 --long=30 --patch-from`.
pub fn zstd(dir: &Path) -> anyhow::Result<Option<DeltaCost>> {
    let Some(program) = find("zstd") else { return Ok(None) };
    let (new, delta, out) = (dir.join("new"), dir.join("d.zst"), dir.join("out"));
    let from = format!("--patch-from={}", dir.join("base").display());
    let mut encode = Command::new(&program);
    encode.args(["-q", "-f", "-3", "--long=30", &from]).arg(&new).arg("-o").arg(&delta);
    let mut apply = Command::new(&program);
    apply.args(["-q", "-f", "-d", "--long=30", "--memory=2048MB", &from]).arg(&delta).arg("-o").arg(&out);
    encode_and_apply(&mut encode, &mut apply, &delta, &out).map(Some)
}

/// `qemu-img rebase` of an overlay with clusters of 4 KiB, and `qemu-img convert` of that.
pub fn qemu_img(dir: &Path) -> anyhow::Result<Option<DeltaCost>> {
    let Some(program) = find("qemu-img") else { return Ok(None) };
    let (base, new, delta, out) = (dir.join("base"), dir.join("new"), dir.join("d.qcow2"), dir.join("out"));
    let mut create = Command::new(&program);
    create.args(["create", "-q", "-f", "qcow2", "-o", "cluster_size=4k", "-F", "raw", "-b"]);
    run(create.args([&new, &delta]))?;
    let mut encode = Command::new(&program);
    encode.args(["rebase", "-f", "qcow2", "-F", "raw", "-b"]).args([&base, &delta]);
    let mut apply = Command::new(&program);
    apply.args(["convert", "-O", "raw"]).args([&delta, &out]);
    encode_and_apply(&mut encode, &mut apply, &delta, &out).map(Some)
}

/// Returns the seconds of `rsync --no-whole-file --inplace` onto a copy of the base.
pub fn rsync(dir: &Path) -> anyhow::Result<Option<f64>> {
    let Some(program) = find("rsync") else { return Ok(None) };
    let (new, out) = (dir.join("new"), dir.join("out"));
    run(Command::new("cp").arg(dir.join("base")).arg(&out))?;
    let mut command = Command::new(program);
    command.args(["--no-whole-file", "--inplace", "--ignore-times"]).args([&new, &out]);
    let elapsed_s = seconds(|| run(&mut command))?;
    std::fs::remove_file(&out)?;
    Ok(Some(elapsed_s))
}

/// Returns the seconds to copy the base without reflinks.
pub fn cp(dir: &Path) -> anyhow::Result<f64> {
    let out = dir.join("out");
    let elapsed_s =
        seconds(|| run(Command::new("cp").arg("--reflink=never").arg(dir.join("base")).arg(&out)))?;
    std::fs::remove_file(&out)?;
    Ok(elapsed_s)
}
