//! The share of a new version that travels to a node with the base: real fine-tunes, and simulated steps of
//! reinforcement learning.

use std::f32::consts::TAU;
use std::path::Path;

use anyhow::{Context as _, ensure};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Map, Value};
use velo_tests::content::same_file;
use velo_tests::safetensors::{self, Tensor};
use velo_tests::{Cluster, text, wait_until};

use super::Run;
use super::models::{BERT, BERT_NER, DISTILBERT, DISTILBERT_SST2, SMOL, SMOL_INSTRUCT};
use crate::report::Report;

/// The layers whose matrices the simulation updates: 28 MB in all.
const LAYERS: [&str; 4] = ["layers.2.", "layers.10.", "layers.18.", "layers.26."];
/// The standard deviation of Adam's first moment for gradients of unit noise, with beta1 = 0.9.
const MOMENT_DEVIATION: f32 = 0.2294;

pub(super) fn rows(report: &mut Report, run: &Run<'_>) -> anyhow::Result<()> {
    let fine_tunes = [
        (SMOL, SMOL_INSTRUCT, 55.0, 52.0),
        (DISTILBERT, DISTILBERT_SST2, 59.0, 56.0),
        (BERT, BERT_NER, 68.0, 65.0),
    ];
    for (base, tuned, bar, goal) in fine_tunes {
        let name = format!("deltas: {} to a node with its base", tuned.name());
        if report.is_selected(&name)
            && let Some(base) = base.weights(report)
            && let Some(tuned) = tuned.weights(report)
        {
            report.at_most(&name, received_percent(run, &base, &tuned)?, "%", bar, goal);
        }
    }
    // The learning rates are chosen for these shares of changed values.
    for (percent, learning_rate, bar, goal) in [(0.8, 7e-6, 0.7, 0.55), (2.5, 2.6e-5, 1.7, 1.4)] {
        let name = format!("deltas: simulated step that changes {percent} % of the values");
        if report.is_selected(&name)
            && let Some(model) = SMOL_INSTRUCT.weights(report)
        {
            let [base, new] = ["base", "step"].map(|name| run.scratch.join(format!("{name}.safetensors")));
            let mut tensors = read_matrices(&model)?;
            safetensors::write(&base, "", &tensors);
            let changed = simulate_step(&mut tensors, learning_rate);
            ensure!((changed - percent).abs() < 0.05, "the step changed {changed} % of the values");
            safetensors::write(&new, "", &tensors);
            report.at_most(&name, received_percent(run, &base, &new)?, "%", bar, goal);
        }
    }
    Ok(())
}

/// Returns the bytes that `velo get` of `new` receives on a node that has `base`, in per cent of the file.
fn received_percent(run: &Run<'_>, base: &Path, new: &Path) -> anyhow::Result<f64> {
    let cluster = Cluster::start_with(2, &run.settings());
    let sender = &cluster.nodes[0];
    let receiver = &cluster.nodes[1];
    let dest = cluster.path("dest");
    let [base, _] = [sender, receiver].map(|node| node.ok(&["put", text(base)]));
    let put = sender.json(&["put", text(new), "--base", base.trim()]);
    ensure!(put["deltas"]["files"] == 1, "no delta was kept: {put}");
    wait_until("the delta is published", || !receiver.json(&["ref", "ls", "deltas/"])["refs"][0].is_null());
    let got = receiver.json(&["get", put["id"].as_str().context("no id")?, text(&dest), "--link"]);
    ensure!(same_file(new, &dest), "the received file differs");
    Ok(100.0 * got["received_bytes"].as_f64().context("no received bytes")? / new.metadata()?.len() as f64)
}

/// Reads the bf16 matrices of [`LAYERS`].
fn read_matrices(model: &Path) -> anyhow::Result<Vec<Tensor>> {
    let file = std::fs::read(model)?;
    let (length, rest) = file.split_first_chunk().context("the model is empty")?;
    let (header, data) = rest.split_at(u64::from_le_bytes(*length) as usize);
    let mut tensors = Vec::new();
    for (name, mut entry) in serde_json::from_slice::<Map<String, Value>>(header)? {
        if LAYERS.iter().any(|layer| name.contains(layer)) && entry["shape"][1].is_u64() {
            let [start, end]: [usize; 2] = serde_json::from_value(entry["data_offsets"].take())?;
            tensors.push(Tensor { name, bytes: data[start..end].to_vec() });
        }
    }
    Ok(tensors)
}

/// Gives each value an fp32 master copy that rounds to it, applies one update of Adam on noise, and rounds
/// again. Returns the per cent of values that changed.
fn simulate_step(tensors: &mut [Tensor], learning_rate: f32) -> f64 {
    let mut random = SmallRng::seed_from_u64(1);
    let mut changed = 0;
    let mut total = 0;
    for value in tensors.iter_mut().flat_map(|tensor| tensor.bytes.as_chunks_mut::<2>().0) {
        let old = u16::from_le_bytes(*value);
        let rounding_error = if old << 1 == 0 { 0 } else { random.random_range(-0x7fff..0x8000) };
        let master = f32::from_bits((u32::from(old) << 16).wrapping_add_signed(rounding_error));
        // The Box-Muller transform.
        let normal =
            (-2.0 * (1.0 - random.random::<f32>()).ln()).sqrt() * (TAU * random.random::<f32>()).cos();
        let bits = (master - learning_rate * MOMENT_DEVIATION * normal).to_bits();
        let new = ((bits + 0x7fff + (bits >> 16 & 1)) >> 16) as u16;
        *value = new.to_le_bytes();
        changed += u32::from(new != old);
        total += 1;
    }
    100.0 * f64::from(changed) / f64::from(total)
}
