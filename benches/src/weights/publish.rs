//! The time of `velo.publish` for a simulated training step, against saving and hashing the same tensors.

use std::path::Path;

use velo_tests::services::python_in;
use velo_tests::{Cluster, Settings, has_program, text};

use super::Run;
use super::models::SMOL_INSTRUCT;
use crate::load::{SteppedProcess, program};
use crate::report::{Report, Thresholds};
use crate::rounds::{Contender, gb_per_s, rounds};
use crate::timing::Timing;

const PACKAGES: &[&str] = &["numpy", "safetensors", "ml_dtypes"];

pub(super) fn rows(report: &mut Report, run: &Run<'_>) -> anyhow::Result<()> {
    // Four copies of the model have 1 GiB.
    let (copies, size) = if run.quick { (1, "256 MiB") } else { (4, "1 GiB") };
    // On a disk, only Velo waits for the flush.
    for (medium, settings, thresholds) in [
        ("tmpfs", run.settings(), Thresholds::new(0.4, 1.0)),
        ("disk", Settings::default(), Thresholds::NONE),
    ] {
        let name = format!("publish: simulated step of {size}, 0.8 % changed, {medium}");
        if !report.is_selected(&name) {
            continue;
        }
        let Some(python) = python_in("python-publish", PACKAGES).filter(|_| has_program("b3sum")) else {
            report.note(format!("publish: b3sum or the Python packages {} are missing", PACKAGES.join(", ")));
            return Ok(());
        };
        let Some(model) = SMOL_INSTRUCT.weights(report) else { return Ok(()) };
        let cluster = Cluster::start_with(1, &settings);
        let bytes = copies * model.metadata()?.len();
        let tools = ["velo", "safetensors"].map(|way| contender(way, &python, &cluster, &model, copies));
        let timings = rounds(run.rounds, bytes, tools.into_iter().collect::<anyhow::Result<_>>()?)?;
        let [own, other] = [0, 1].map(|index| gb_per_s(bytes, timings[index]));
        let against = format!("safetensors.save_file and b3sum, unflushed, {other:.2} GB/s");
        report.ratio(&name, (own, "GB/s"), against, own / other, thresholds);
    }
    Ok(())
}

fn contender(
    way: &'static str,
    python: &Path,
    cluster: &Cluster,
    model: &Path,
    copies: u64,
) -> anyhow::Result<Contender<'static>> {
    let command = program(python, &cluster.nodes[0], None, &["steps", way, text(model), &copies.to_string()]);
    let mut process = SteppedProcess::start(command)?;
    process.end::<f64>()?;
    let step = move || {
        process.begin()?;
        Ok(Timing { seconds: process.end()?, ..Timing::default() })
    };
    Ok((way, Box::new(step)))
}
