//! The bare loop of a port, which is the baseline for the packet fabric. It copies datagrams from cold memory
//! to cold memory as fast as the port accepts them, without a protocol.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use velo_fabric::packet::port::{Ecn, Port, TxDatagram};

use super::region::Cold;

/// Maximum time for neighbour discovery.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Throughput and loss of one run.
#[derive(Debug, Clone, Copy)]
pub struct Rate {
    /// Gbit/s of payload that arrived.
    pub gbit_per_s: f64,
    /// Fraction of the sent datagrams that did not arrive.
    pub lost: f64,
}

/// Sends datagrams of `datagram_bytes` from one port to the other for `duration`, with one thread per side.
///
/// # Errors
/// Fails if a port fails or nothing arrives.
pub fn between<P: Port>(
    sender: &mut P,
    receiver: &mut P,
    datagram_bytes: usize,
    duration: Duration,
) -> anyhow::Result<Rate> {
    let to = receiver.local();
    let started = Instant::now();
    let mut arrived = 0;
    while arrived == 0 {
        if started.elapsed() > TIMEOUT {
            anyhow::bail!("nothing arrived in {TIMEOUT:?}");
        }
        let mut once = Some(());
        sender.tx_burst(&mut |_| once.take().map(|()| departure(to, 1)))?;
        thread::sleep(Duration::from_millis(1));
        arrived = receiver.rx_burst(&mut |_| {})?;
    }
    let stop = AtomicBool::new(false);
    // Fault the memory in before timing starts.
    let mut from = Cold::new()?;
    let mut into = Cold::new()?;
    thread::scope(|scope| {
        let receiving = scope.spawn(|| receive(receiver, &mut into, &stop));
        let sent = send(sender, to, &mut from, datagram_bytes, duration);
        thread::sleep(Duration::from_millis(20));
        stop.store(true, Ordering::Relaxed);
        let sent = sent?;
        let received = receiving.join().expect("the thread does not panic")?;
        let bits = (received * datagram_bytes as u64) as f64 * 8.0;
        Ok(Rate {
            gbit_per_s: bits / duration.as_secs_f64() / 1e9,
            lost: 1.0 - received as f64 / sent.max(1) as f64,
        })
    })
}

fn departure(to: SocketAddr, len: usize) -> TxDatagram {
    TxDatagram { to, len, ecn: Ecn::NotCapable, probe: false }
}

fn send(
    port: &mut impl Port,
    to: SocketAddr,
    region: &mut Cold,
    len: usize,
    duration: Duration,
) -> io::Result<u64> {
    let mut sent = 0;
    let started = Instant::now();
    while started.elapsed() < duration {
        sent += port.tx_burst(&mut |space| {
            space[..len].copy_from_slice(region.next(len));
            Some(departure(to, len))
        })? as u64;
    }
    Ok(sent)
}

fn receive(port: &mut impl Port, region: &mut Cold, stop: &AtomicBool) -> io::Result<u64> {
    let mut received = 0;
    while !stop.load(Ordering::Relaxed) {
        received += port.rx_burst(&mut |arrival| {
            region.next(arrival.datagram.len()).copy_from_slice(arrival.datagram);
        })? as u64;
    }
    Ok(received)
}
