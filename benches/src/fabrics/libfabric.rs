//! Compares the RDMA fabric over libfabric with a bare loop of `fi_read` on the same provider (`fi_read.c`).

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use velo_fabric::rdma::device::{Device, Plugin};

use super::rdma::{PATH, PORT_OPTIONS, build_plugin, pair};
use super::region::{COLD, Target, between_threads};
use crate::report::{Report, Thresholds};

/// Each provider with its domain.
const PROVIDERS: [(&str, &str); 2] = [("tcp", "lo"), ("shm", "shm")];

/// Measures the whole area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    if !Path::new("/usr/include/rdma/fabric.h").exists() {
        let reason = "nothing was measured: the Debian package libfabric-dev is not installed";
        velo_tests::skip(&format!("libfabric: {reason}"));
        report.note(reason);
        return Ok(());
    }
    if Plugin::open("tcp", None).is_err() {
        build_plugin("libfabric", "libfabric")?;
    }
    let dir = tempfile::tempdir()?;
    let source = dir.path().join("fi_read.c");
    let program = dir.path().join("fi_read");
    std::fs::write(&source, include_str!("fi_read.c"))?;
    let compiled =
        Command::new("cc").arg("-O2").arg(&source).args(["-lfabric", "-o"]).arg(&program).status()?;
    ensure!(compiled.success(), "the bare loop does not compile");
    let (rounds, pieces) = if quick { (1, 512) } else { (5, 4_096) };
    for (provider, domain) in PROVIDERS {
        let name = format!("reads of 1 MiB over {provider}, region to region");
        if !report.is_selected(&name) {
            continue;
        }
        let plugin = Plugin::open(provider, None)?;
        let port = plugin
            .ports()
            .into_iter()
            .find(|port| port.device == domain)
            .context("libfabric lacks a provider")?;
        let device = Device::open(&plugin, &port, PORT_OPTIONS)?;
        let mut target = Target::new(COLD)?;
        let (mut serving, mut reading) = pair(&device, &device.addresses()[0], &target)?;
        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        for _ in 0..rounds {
            let sizes = [pieces, COLD.pieces as u64, COLD.window as u64].map(|size| size.to_string());
            let bare = Command::new(&program).args([provider, domain]).args(sizes).output()?;
            let printed = String::from_utf8_lossy(&bare.stdout);
            theirs.push(
                pieces as f64
                    / printed
                        .trim()
                        .parse::<f64>()
                        .with_context(|| format!("the bare loop failed: {printed}"))?,
            );
            ours.push(
                pieces as f64
                    / between_threads(&mut serving, &mut reading, &[PATH], pieces << 20, &mut target)?,
            );
        }
        let ratio = super::median_ratio(&ours, &theirs);
        let against = format!("a bare loop of fi_read, {:.0} MiB/s", super::median(theirs));
        report.ratio(
            &name,
            (super::median(ours), "MiB/s"),
            against,
            ratio,
            Thresholds { floor: None, goal: Some(0.8) },
        );
    }
    report.note("Velo's sender copies each piece into its lease pool, on a third thread. The bare loop reads the region in place.");
    Ok(())
}
