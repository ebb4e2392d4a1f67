//! Chooses between UDP and TCP for reads within the zone, and persists the result. Active only with the
//! default `net.fabrics`.
//!
//! The result is in the metadata table `calibration`, under the key `sealed` or `trusted`. It consists of
//! three little-endian `u64`: the Unix time in seconds, the rate of UDP and the rate of TCP.

mod measurement;

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, UNIX_EPOCH};

use velo_config::Fabric;
use velo_store::Store;

use self::measurement::{Calibration, Rates, Trial};
use crate::metrics::Gauges;

const TABLE: &str = "calibration";
/// Networks change, so an older result is measured again.
const MAX_AGE: Duration = Duration::from_hours(7 * 24);

/// Runs the measurement, and repeats it when its result expires.
#[derive(Debug)]
pub(super) struct Calibrator {
    calibration: Calibration,
    key: &'static str,
    /// Unix time of the result.
    measured_at: Duration,
}

impl Calibrator {
    pub(super) fn disabled() -> Self {
        Self { calibration: Calibration::Off, key: "", measured_at: Duration::ZERO }
    }

    /// Loads the result of an earlier run, or starts a measurement.
    pub(super) fn load(store: &Store, trusted: bool) -> Self {
        let key = if trusted { "trusted" } else { "sealed" };
        let value = store.metadata().get(TABLE, key.as_bytes()).ok().flatten().unwrap_or_default();
        let numbers: Vec<u64> = value.as_chunks().0.iter().map(|bytes| u64::from_le_bytes(*bytes)).collect();
        let (calibration, measured_at) = match numbers[..] {
            [seconds, udp, tcp] => (Calibration::Done(Rates { udp, tcp }), Duration::from_secs(seconds)),
            _ => (Calibration::Measuring(Trial::default()), Duration::ZERO),
        };
        Self { calibration, key, measured_at }
    }

    pub(super) fn is_measuring(&self) -> bool {
        matches!(self.calibration, Calibration::Measuring(_))
    }

    /// Discards a measurement that is running. It starts again after its warm-up.
    pub(super) fn postpone(&mut self) {
        if let Calibration::Measuring(trial) = &mut self.calibration {
            *trial = Trial::default();
        }
    }

    pub(super) fn prefers_tcp(&self) -> bool {
        self.calibration.preferred_fabric() == Fabric::Tcp
    }

    /// Records bytes received from a node in this zone.
    pub(super) fn record(&mut self, now: u64, fabric: Fabric, bytes: u64) {
        self.calibration.record(now, fabric, bytes);
    }

    /// Advances the measurement and updates the gauges. `busy` means that reads are outstanding. Returns each
    /// new result once.
    pub(super) fn tick(&mut self, now: u64, busy: bool, gauges: &Gauges) -> Option<CalibrationResult> {
        if matches!(self.calibration, Calibration::Done(_))
            && unix_time().abs_diff(self.measured_at) > MAX_AGE
        {
            self.calibration = Calibration::Measuring(Trial::default());
        }
        let result = self.calibration.tick(now, busy).map(|rates| {
            tracing::info!(
                udp = rates.udp,
                tcp = rates.tcp,
                fabric = %rates.preferred_fabric(),
                "measured UDP and TCP throughput within the zone"
            );
            self.measured_at = unix_time();
            CalibrationResult { key: self.key, rates }
        });
        let rates =
            if let Calibration::Done(rates) = self.calibration { rates } else { Rates { udp: 0, tcp: 0 } };
        gauges.calibration_udp_bytes_per_second.store(rates.udp, Relaxed);
        gauges.calibration_tcp_bytes_per_second.store(rates.tcp, Relaxed);
        gauges.calibration_prefers_tcp.store(u64::from(!self.is_measuring() && self.prefers_tcp()), Relaxed);
        result
    }
}

/// A finished measurement that has not been saved yet.
#[derive(Debug)]
pub(super) struct CalibrationResult {
    key: &'static str,
    rates: Rates,
}

impl CalibrationResult {
    /// Writes the result to the metadata database. May block.
    pub(super) fn save(self, store: &Store) {
        let value = [unix_time().as_secs(), self.rates.udp, self.rates.tcp].map(u64::to_le_bytes).concat();
        if let Err(error) = store.metadata().put_if(TABLE, self.key.as_bytes(), Some(&value), None) {
            tracing::warn!(%error, "cannot save the rates of UDP and TCP: they are measured again after a restart");
        }
    }
}

fn unix_time() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}
