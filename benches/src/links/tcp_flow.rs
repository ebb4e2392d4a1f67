//! A flow of the kernel's TCP across an emulated link.

use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use rustix::net::sockopt::set_tcp_congestion;

use crate::wan::Wan;

const IO_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends from the first zone to the second with a congestion control algorithm. Returns the goodput in Mbit/s,
/// including the handshake and slow start.
pub(super) fn goodput(wan: &Wan, algorithm: &str, duration: Duration) -> anyhow::Result<f64> {
    let listener = wan.ends[0].run(|| TcpListener::bind((wan.ends[0].v4, 0)))?;
    set_tcp_congestion(&listener, algorithm).with_context(|| format!("the kernel lacks {algorithm}"))?;
    let address = listener.local_addr()?;
    let started = Instant::now();
    let mut receiver = wan.ends[1].run(|| TcpStream::connect(address))?;
    let (mut sender, _) = listener.accept()?;
    receiver.set_read_timeout(Some(IO_TIMEOUT))?;
    sender.set_write_timeout(Some(IO_TIMEOUT))?;
    // The thread ends when the receiver closes.
    std::thread::spawn(move || -> io::Result<()> {
        loop {
            sender.write_all(&[0; 1 << 16])?;
        }
    });
    let mut buffer = vec![0; 1 << 20];
    let mut bytes = 0;
    while started.elapsed() < duration {
        bytes += receiver.read(&mut buffer)?;
    }
    Ok(bytes as f64 * 8e-6 / started.elapsed().as_secs_f64())
}
