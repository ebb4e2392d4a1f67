//! Applies the [`Calibration`] to the peers of the zone, and keeps its result across restarts.
//!
//! The book has it in the table `calibration`, under `sealed` or `trusted`: the seconds since 1970, the rate of UDP and that of TCP, as three
//! little-endian `u64`.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, UNIX_EPOCH};

use velo_config::Fabric;
use velo_object::NodeId;
use velo_store::Store;

use super::calibration::{Calibration, Rates, Trial};
use super::core::Engine;
use super::task::StoreTask;

const TABLE: &str = "calibration";
/// Networks change. An older result is measured again.
const VALID: Duration = Duration::from_secs(7 * 86_400);

/// The measurement of this node.
#[derive(Debug)]
pub(super) struct Choice {
    calibration: Calibration,
    key: &'static str,
    /// When the result was measured, since 1970.
    measured: Duration,
}

fn today() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

impl Choice {
    /// The configured order holds.
    pub(super) fn off() -> Self {
        Self { calibration: Calibration::Off, key: "", measured: Duration::ZERO }
    }

    /// With the result of an earlier run, if there is one.
    pub(super) fn load(store: &Store, trusted: bool) -> Self {
        let key = if trusted { "trusted" } else { "sealed" };
        let kept = store.metadata().get(TABLE, key.as_bytes()).ok().flatten().unwrap_or_default();
        let numbers: Vec<u64> = kept.as_chunks().0.iter().map(|bytes| u64::from_le_bytes(*bytes)).collect();
        let (calibration, measured) = match numbers[..] {
            [seconds, udp, tcp] => (Calibration::Done(Rates { udp, tcp }), Duration::from_secs(seconds)),
            _ => (Calibration::Measuring(Trial::default()), Duration::ZERO),
        };
        Self { calibration, key, measured }
    }
}

/// Writes a result into the book.
pub(super) fn keep(store: &Store, key: &str, Rates { udp, tcp }: Rates) {
    let value = [today().as_secs(), udp, tcp].map(u64::to_le_bytes).concat();
    if let Err(error) = store.metadata().put_if(TABLE, key.as_bytes(), Some(&value), None) {
        tracing::warn!(%error, "cannot keep the rates of UDP and TCP: they are measured again after a restart");
    }
}

impl Engine {
    /// Content has arrived.
    pub(super) fn measure(&mut self, now: u64, node: &NodeId, fabric: Fabric, bytes: u64) {
        if matches!(self.choice.calibration, Calibration::Measuring(_)) && self.sessions.distance(node) <= 1 {
            self.choice.calibration.record(now, fabric, bytes);
        }
    }

    /// Advances the measurement, and tells the peers of the zone which fabric to read over.
    pub(super) fn look_after_choice(&mut self, now: u64) {
        let choice = &mut self.choice;
        if matches!(choice.calibration, Calibration::Done(_)) && today().abs_diff(choice.measured) > VALID {
            choice.calibration = Calibration::Measuring(Trial::default());
        }
        if let Some(rates) = choice.calibration.tick(now, !self.asks.is_empty()) {
            tracing::info!(udp = rates.udp, tcp = rates.tcp, fabric = %rates.preferred_fabric(), "measured the bytes per second within the zone");
            choice.measured = today();
            self.tasks.push(StoreTask::KeepRates { key: choice.key, rates });
        }
        let rates =
            if let Calibration::Done(rates) = choice.calibration { rates } else { Rates { udp: 0, tcp: 0 } };
        let gauges = &self.shared.metrics.gauges;
        gauges.calibration_udp_bytes_per_second.store(rates.udp, Relaxed);
        gauges.calibration_tcp_bytes_per_second.store(rates.tcp, Relaxed);
        gauges.calibration_prefers_tcp.store(u64::from(rates.preferred_fabric() == Fabric::Tcp), Relaxed);

        let streams = (choice.calibration.preferred_fabric() == Fabric::Tcp).then_some(self.tcp_rank);
        let concerned =
            self.peers.iter().filter(|(_, peer)| peer.up && (streams.is_some() || peer.prefers.is_some()));
        for node in concerned.map(|(node, _)| *node).collect::<Vec<_>>() {
            let prefers = streams.filter(|_| self.sessions.distance(&node) <= 1);
            let peer = self.peer(node);
            peer.prefers = prefers;
            if prefers.is_some() && peer.paths.iter().any(|path| path.reads > 0) {
                self.open_streams(now, node);
            }
            self.tell_fabric(node);
        }
    }
}
