//! The baseline for memif: bursts of frames without a protocol.

use std::time::{Duration, Instant};

use velo_fabric::packet::port::dpdk::DpdkPort;
use velo_fabric::packet::port::ether::{FramePort, TxFrame};

use super::super::region::Cold;
use super::{Measurement, WARM_UP};

/// Bytes of the Ethernet, IPv4 and UDP headers. They are written rather than copied, as in a protocol.
const HEADERS: usize = 42;

/// Sends frames from a cold region until the process is killed.
pub(super) fn send(mut port: DpdkPort, frame_bytes: usize) -> Measurement {
    let mut region = Cold::new().expect("memory");
    loop {
        let sent = port.tx_burst(&mut |space| {
            let (headers, payload) = space[..frame_bytes].split_at_mut(HEADERS);
            headers.fill(0xff);
            payload.copy_from_slice(region.next(payload.len()));
            Some(TxFrame { len: frame_bytes, checksum: None })
        });
        sent.expect("the device is there");
    }
}

/// Receives frames into a cold region for `duration`.
pub(super) fn receive(mut port: DpdkPort, duration: Duration) -> Measurement {
    let mut region = Cold::new().expect("memory");
    let mut measurement = Measurement::default();
    let mut started: Option<Instant> = None;
    let mut iteration = 0_u32;
    loop {
        let count = port.rx_burst(&mut |arrival| {
            let (headers, payload) = arrival.frame.split_at_mut(HEADERS.min(arrival.frame.len()));
            std::hint::black_box(headers[0]);
            region.next(payload.len()).copy_from_slice(payload);
            measurement.bytes += (headers.len() + payload.len()) as u64;
            measurement.count += 1;
        });
        iteration = iteration.wrapping_add(1);
        if count.expect("the device is there") == 0 && !iteration.is_multiple_of(1_024) {
            continue;
        }
        if !iteration.is_multiple_of(64) {
            continue;
        }
        match started {
            None if measurement.count > 0 => started = Some(Instant::now()),
            Some(at) if measurement.seconds == 0.0 && at.elapsed() > WARM_UP => {
                started = Some(Instant::now());
                measurement = Measurement { seconds: f64::MIN_POSITIVE, ..Measurement::default() };
            }
            Some(at) if measurement.seconds != 0.0 && at.elapsed() > duration => {
                measurement.seconds = at.elapsed().as_secs_f64();
                return measurement;
            }
            _ => {}
        }
    }
}
