//! The area `coordination`: the serial stages of a swarm at the rate of a large host. Only the payload is left out, so
//! two cores suffice.

mod board;
mod engine;
mod neighbours;

use crate::report::Report;

/// The rate of the imitated links: 100 Gbit/s.
const BYTES_PER_S: f64 = 12.5e9;
/// The limit and the goal of a serial stage, in seconds for each GB.
const SERIAL: [f64; 2] = [0.04, 0.01];

/// Measures the whole area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let bytes = if quick { 30_000_000_000 } else { 140_000_000_000 };
    let rounds = if quick { 1 } else { 5 };
    engine::measure(report, bytes, rounds)?;
    board::measure(report, bytes, rounds)
}
