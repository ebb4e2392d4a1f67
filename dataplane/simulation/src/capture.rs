//! A port wrapper that writes all traffic to a pcap file, for Wireshark with `deploy/velo.lua`. It
//! synthesises the IP and UDP headers.
//!
//! Format: <https://www.ietf.org/archive/id/draft-ietf-opsawg-pcap-03.html>, with nanoseconds and link type
//! RAW.

use std::io::{self, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::fd::BorrowedFd;
use std::time::{SystemTime, UNIX_EPOCH};

use velo_fabric::packet::port::{Ecn, Port, PortCaps, PortCounters, RxDatagram, TxDatagram};
use zerocopy::little_endian::{U16, U32};
use zerocopy::{Immutable, IntoBytes};

const MAGIC_NANOSECONDS: u32 = 0xa1b2_3c4d;
/// The link type for raw IPv4 and IPv6 packets.
const LINKTYPE_RAW: u32 = 101;
const SNAP_BYTES: u32 = 1 << 18;

const IPV4_BYTES: usize = 20;
const IPV6_BYTES: usize = 40;
const UDP_BYTES: usize = 8;
const UDP: u8 = 17;
const HOP_LIMIT: u8 = 64;

#[derive(IntoBytes, Immutable)]
#[repr(C)]
struct FileHeader {
    magic: U32,
    major: U16,
    minor: U16,
    zero: [U32; 2],
    snap_bytes: U32,
    link_type: U32,
}

#[derive(IntoBytes, Immutable)]
#[repr(C)]
struct RecordHeader {
    seconds: U32,
    nanoseconds: U32,
    captured: U32,
    len: U32,
}

/// Writes datagrams as a pcap file.
#[derive(Debug)]
pub struct PcapWriter<W> {
    writer: W,
}

impl<W: Write> PcapWriter<W> {
    /// Writes the file header.
    ///
    /// # Errors
    /// Returns the writer's error.
    pub fn new(mut to: W) -> io::Result<Self> {
        let header = FileHeader {
            magic: MAGIC_NANOSECONDS.into(),
            major: 2.into(),
            minor: 4.into(),
            zero: [U32::ZERO; 2],
            snap_bytes: SNAP_BYTES.into(),
            link_type: LINKTYPE_RAW.into(),
        };
        to.write_all(header.as_bytes())?;
        Ok(Self { writer: to })
    }

    /// Adds a datagram that passed at `since_epoch` (since 1970).
    ///
    /// # Errors
    /// Returns the writer's error.
    pub fn write_datagram(
        &mut self,
        since_epoch: std::time::Duration,
        from: SocketAddr,
        to: SocketAddr,
        ecn: Ecn,
        datagram: &[u8],
    ) -> io::Result<()> {
        let mut headers = [0; IPV6_BYTES + UDP_BYTES];
        let headers = fill_headers(&mut headers, from, to, ecn, datagram);
        let len = (headers.len() + datagram.len()) as u32;
        let record = RecordHeader {
            seconds: (since_epoch.as_secs() as u32).into(),
            nanoseconds: since_epoch.subsec_nanos().into(),
            captured: len.into(),
            len: len.into(),
        };
        self.writer.write_all(record.as_bytes())?;
        self.writer.write_all(headers)?;
        self.writer.write_all(datagram)
    }

    /// Flushes the writer.
    ///
    /// # Errors
    /// Returns the writer's error.
    pub fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }
}

/// Builds the IP and UDP headers. If the address families differ, the IPv4 address is mapped to IPv6.
fn fill_headers<'a>(
    buffer: &'a mut [u8; IPV6_BYTES + UDP_BYTES],
    from: SocketAddr,
    to: SocketAddr,
    ecn: Ecn,
    datagram: &[u8],
) -> &'a [u8] {
    let ecn = match ecn {
        Ecn::NotCapable => 0,
        Ecn::Capable => 2,
        Ecn::Congested => 3,
    };
    let udp_len = (UDP_BYTES + datagram.len()) as u16;
    let ip = match (from.ip(), to.ip()) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            let ip = &mut buffer[..IPV4_BYTES];
            ip[0] = 0x45;
            ip[1] = ecn;
            ip[2..4].copy_from_slice(&(IPV4_BYTES as u16 + udp_len).to_be_bytes());
            // Never fragmented.
            ip[6] = 0x40;
            ip[8..10].copy_from_slice(&[HOP_LIMIT, UDP]);
            ip[12..16].copy_from_slice(&source.octets());
            ip[16..20].copy_from_slice(&destination.octets());
            let checksum = checksum(&[ip]);
            ip[10..12].copy_from_slice(&checksum.to_be_bytes());
            IPV4_BYTES
        }
        (source, destination) => {
            let ip = &mut buffer[..IPV6_BYTES];
            ip[..2].copy_from_slice(&[0x60, ecn << 4]);
            ip[4..6].copy_from_slice(&udp_len.to_be_bytes());
            ip[6..8].copy_from_slice(&[UDP, HOP_LIMIT]);
            ip[8..24].copy_from_slice(&to_ipv6(source).octets());
            ip[24..40].copy_from_slice(&to_ipv6(destination).octets());
            IPV6_BYTES
        }
    };
    let (ip_header, udp) = buffer.split_at_mut(ip);
    let udp = &mut udp[..UDP_BYTES];
    udp[..2].copy_from_slice(&from.port().to_be_bytes());
    udp[2..4].copy_from_slice(&to.port().to_be_bytes());
    udp[4..6].copy_from_slice(&udp_len.to_be_bytes());
    // The pseudo-header has the addresses, the protocol and the length. The addresses are the last fields of
    // both IP headers.
    let addresses = if ip == IPV4_BYTES { &ip_header[12..] } else { &ip_header[8..] };
    let protocol_and_len = [u16::from(UDP).to_be_bytes(), udp_len.to_be_bytes()].concat();
    // A computed 0 is sent as all ones: 0 means that there is no checksum.
    let checksum = match checksum(&[addresses, &protocol_and_len, udp, datagram]) {
        0 => 0xffff,
        sum => sum,
    };
    udp[6..8].copy_from_slice(&checksum.to_be_bytes());
    &buffer[..ip + UDP_BYTES]
}

/// The internet checksum (RFC 1071) of these parts. All but the last have an even length.
fn checksum(parts: &[&[u8]]) -> u16 {
    let words = parts.iter().flat_map(|part| part.chunks(2));
    let mut sum: u32 =
        words.map(|word| u32::from(word[0]) << 8 | word.get(1).map_or(0, |low| (*low).into())).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

fn to_ipv6(ip: IpAddr) -> Ipv6Addr {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    }
}

/// A port whose traffic is written to a file. After a write error the traffic continues, and
/// [`Capture::error`] returns the error.
#[derive(Debug)]
pub struct Capture<P, W: Write> {
    port: P,
    writer: Option<PcapWriter<W>>,
    error: Option<io::Error>,
}

impl<P: Port, W: Write + Send> Capture<P, W> {
    /// Writes the traffic of `port` to `to`, which should be buffered.
    ///
    /// # Errors
    /// Fails if the file header cannot be written.
    pub fn new(port: P, to: W) -> io::Result<Self> {
        Ok(Self { port, writer: Some(PcapWriter::new(to)?), error: None })
    }

    /// The write error that ended the capture, if any.
    pub fn error(&self) -> Option<&io::Error> {
        self.error.as_ref()
    }

    /// The wrapped port.
    pub fn port(&self) -> &P {
        &self.port
    }

    /// Flushes the capture file.
    ///
    /// # Errors
    /// Returns the writer's error.
    pub fn flush(&mut self) -> io::Result<()> {
        self.writer.as_mut().map_or(Ok(()), PcapWriter::flush)
    }
}

/// Writes a datagram. After an error nothing more is written.
fn record_datagram<W: Write>(
    writer: &mut Option<PcapWriter<W>>,
    first_error: &mut Option<io::Error>,
    [from, to]: [SocketAddr; 2],
    ecn: Ecn,
    datagram: &[u8],
) {
    let Some(pcap) = writer else { return };
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    if let Err(error) = pcap.write_datagram(since_epoch, from, to, ecn, datagram) {
        *first_error = Some(error);
        *writer = None;
    }
}

impl<P: Port, W: Write + Send> Port for Capture<P, W> {
    fn name(&self) -> &'static str {
        self.port.name()
    }

    fn caps(&self) -> PortCaps {
        self.port.caps()
    }

    fn local(&self) -> SocketAddr {
        self.port.local()
    }

    fn rx_burst(&mut self, callback: &mut dyn FnMut(RxDatagram<'_>)) -> io::Result<usize> {
        let local = self.port.local();
        let Self { port, writer, error } = self;
        port.rx_burst(&mut |rx_datagram| {
            // Record the datagram before the receiver decrypts it in place.
            record_datagram(writer, error, [rx_datagram.from, local], rx_datagram.ecn, rx_datagram.datagram);
            callback(rx_datagram);
        })
    }

    fn tx_burst(&mut self, fill: &mut dyn FnMut(&mut [u8]) -> Option<TxDatagram>) -> io::Result<usize> {
        let local = self.port.local();
        let Self { port, writer, error } = self;
        port.tx_burst(&mut |buffer| {
            let tx_datagram = fill(buffer)?;
            record_datagram(
                writer,
                error,
                [local, tx_datagram.to],
                tx_datagram.ecn,
                &buffer[..tx_datagram.len],
            );
            Some(tx_datagram)
        })
    }

    fn arm(&mut self) -> io::Result<bool> {
        self.port.arm()
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.port.descriptor()
    }

    fn counters(&self) -> PortCounters {
        self.port.counters()
    }
}
