//! The result of a transfer.

use std::time::Duration;

use velo_fabric::packet::protocol::EndpointCounters;

/// The result of a transfer.
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    /// Whether all bytes arrived intact.
    pub complete: bool,
    /// The error of the first read or path that failed.
    pub error: Option<String>,
    /// Wrong bytes or an exceeded limit: always a bug.
    pub violation: Option<String>,
    /// Bytes received.
    pub bytes: u64,
    /// Time from the validation of the first path to the last byte.
    pub elapsed: Duration,
    /// Bytes per second of each sender, until it was done.
    pub rates: Vec<f64>,
    /// The receiver's counters.
    pub receiver: EndpointCounters,
    /// Payload bytes that all senders sent, including retransmissions.
    pub payload_bytes_sent: u64,
    /// The longest queue at the receiver's link.
    pub queue_max_bytes: u64,
    /// Datagrams that this queue dropped.
    pub overflowed: u64,
    /// Datagrams that the network lost at random.
    pub lost: u64,
}

impl Outcome {
    /// Bytes of content per second.
    pub fn goodput(&self) -> f64 {
        self.bytes as f64 / self.elapsed.as_secs_f64().max(1e-9)
    }

    /// Jain's fairness index of the senders' rates: 1 if all are equal, 1/n if one sender gets all bandwidth.
    pub fn jain(&self) -> f64 {
        jain(&self.rates)
    }
}

/// Jain's fairness index.
pub fn jain(rates: &[f64]) -> f64 {
    let (sum, squares) =
        rates.iter().fold((0.0, 0.0), |(sum, squares), rate| (sum + rate, squares + rate * rate));
    if squares == 0.0 { 0.0 } else { sum * sum / (rates.len() as f64 * squares) }
}
