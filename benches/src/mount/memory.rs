//! Measures a guest that resumes while its memory is on another node.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use velo_tests::content::random_file;
use velo_tests::guest::Guest;
use velo_tests::{Cluster, Settings, wait_until};

use super::{MIB, evict_files};
use crate::report::Report;
use crate::timing::median;

const NAME: &str = "vm/memory";
const PAGE: u64 = 4096;

/// The guest touches 3 % of its memory, in randomly chosen blocks of 1 MiB.
pub(super) fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let (size, name, count) = if quick { (256 * MIB, "256 MiB", 1) } else { (2048 * MIB, "2 GiB", 5) };
    if Guest::new(PAGE as usize).is_none() {
        report.note("the kernel has no userfaultfd for this user");
        return Ok(());
    }
    let cluster = Cluster::start_with(2, &Settings { trusted: true, ..Settings::default() });
    let memory = cluster.path("memory");
    random_file(&memory, 1, size);
    cluster.nodes[0].ok(&["vm", "put", memory.to_str().context("a path in UTF-8")?, "--name", NAME]);
    let node = &cluster.nodes[1];
    wait_until("the name is known", || node.run(&["stat", NAME]).status.success());
    let mut touched: Vec<u64> = (0..size / MIB).collect();
    touched.shuffle(&mut StdRng::seed_from_u64(1));
    touched.truncate(touched.len() * 3 / 100);

    let mut first = Vec::new();
    let mut all = Vec::new();
    for _ in 0..count {
        evict_files(&cluster);
        let socket = node.dir.join("uffd.sock");
        let mut server = node.command(&["--quiet", "vm", "serve", NAME, "--uffd"]);
        let server = server.arg(&socket).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        wait_until("it waits for a guest", || socket.exists());
        let guest = Guest::new(size as usize).context("userfaultfd is unavailable")?;
        let started = Instant::now();
        let _stream = guest.connect(&socket)?;
        for (number, block) in touched.iter().enumerate() {
            (0..MIB).step_by(PAGE as usize).for_each(|page| _ = guest.read((block * MIB + page) as usize, 1));
            if number == 0 {
                first.push(started.elapsed().as_secs_f64() * 1e3);
            }
        }
        all.push(started.elapsed().as_secs_f64() * 1e3);
        let output = server.wait_with_output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        ensure!(is_same(&guest, &memory, size)?, "the guest has other memory than was stored");
    }
    let slowest = first.iter().copied().fold(0.0, f64::max);
    let name = format!("guest of {name} whose memory another node has");
    report.at_most(&format!("{name}: runs after, slowest"), slowest, "ms", 100.0, 20.0);
    report.info(&format!("{name}: has the 3 % that it touches, median"), median(all), "ms");
    Ok(())
}

fn is_same(guest: &Guest, memory: &Path, size: u64) -> anyhow::Result<bool> {
    let file = File::open(memory)?;
    let mut buffer = vec![0; MIB as usize];
    for at in (0..size).step_by(MIB as usize) {
        file.read_exact_at(&mut buffer, at)?;
        if guest.read(at as usize, MIB as usize) != buffer {
            return Ok(false);
        }
    }
    Ok(true)
}
