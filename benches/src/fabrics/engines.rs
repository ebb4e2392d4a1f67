//! Compares memory-to-memory transfers over TCP with the transfer engines of inference servers: Mooncake, and
//! NIXL over TCP and shared memory.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use velo_tests::services::python_without_dependencies;

use super::region::{self, COLD, Region, Target};
use super::sockets::Side;
use super::{median, median_ratio, packets, tcp};
use crate::report::{Report, Thresholds};

/// Installed without dependencies: the transfers need only numpy, and NIXL would pull in torch.
const PACKAGES: [&str; 3] = ["mooncake-transfer-engine-non-cuda==0.3.13.post1", "nixl-cu12==1.5.2", "numpy"];
/// For each engine: the argument of `engines.py`, the name in the table, and Velo's thresholds.
const ENGINES: [(&str, &str, Thresholds); 3] = [
    ("mooncake", "Mooncake over TCP", Thresholds { floor: Some(1.2), goal: None }),
    ("nixl-tcp", "NIXL over TCP", Thresholds::NONE),
    ("nixl-shm", "NIXL over shared memory", Thresholds::NONE),
];
const ROW: &str = "tcp plain, region to region, beside";

pub(super) fn rows(report: &mut Report, rounds: usize, quick: bool) -> anyhow::Result<()> {
    if quick || !report.is_selected(&format!("{ROW} Mooncake and NIXL")) {
        return Ok(());
    }
    let Some(python) = python_without_dependencies("engines", &PACKAGES) else {
        report.note("not compared with Mooncake and NIXL: their packages cannot be installed");
        return Ok(());
    };
    let bytes: u64 = 4 << 30;
    let gbit_per_s = |seconds: f64| bytes as f64 * 8e-9 / seconds;
    let region = Arc::new(Region::new(COLD));
    let mut target = Target::new(COLD)?;
    let mut ours = Vec::new();
    let mut theirs = ENGINES.map(|_| Vec::new());
    for _ in 0..rounds {
        let (mut server, mut reader) = tcp::pair(&region, Side::loopback(), Side::loopback())?;
        let seconds =
            region::between_threads(&mut server, &mut reader, &[packets::PATH], bytes, &mut target)?;
        ours.push(gbit_per_s(seconds));
        for ((engine, name, _), rates) in ENGINES.iter().zip(&mut theirs) {
            match read(&python, engine, bytes) {
                Ok(seconds) => rates.push(gbit_per_s(seconds)),
                Err(error) => {
                    report.note(format!("not compared with Mooncake and NIXL: {name}: {error:#}"));
                    return Ok(());
                }
            }
        }
    }
    for ((_, name, thresholds), theirs) in ENGINES.into_iter().zip(theirs) {
        let ratio = median_ratio(&ours, &theirs);
        let against = format!("{name} {:.1} Gbit/s", median(theirs));
        report.ratio(&format!("{ROW} {name}"), (median(ours.clone()), "Gbit/s"), against, ratio, thresholds);
    }
    Ok(())
}

/// Returns the seconds that an engine takes. It runs in its own network namespace, because it listens on all
/// addresses.
fn read(python: &Path, engine: &str, bytes: u64) -> anyhow::Result<f64> {
    let output = Command::new("timeout")
        .args([
            "120",
            "unshare",
            "--map-root-user",
            "--net",
            "sh",
            "-c",
            r#"ip link set lo up && exec "$@""#,
            "sh",
        ])
        .arg(python)
        .args([concat!(env!("CARGO_MANIFEST_DIR"), "/src/fabrics/engines.py"), engine])
        .args([COLD.pieces as u64, COLD.window as u64, bytes].map(|number| number.to_string()))
        .stdin(Stdio::null())
        .output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}", errors.lines().last().unwrap_or("it took too long"));
    Ok(String::from_utf8(output.stdout)?.lines().last().context("the engine printed no time")?.parse()?)
}
