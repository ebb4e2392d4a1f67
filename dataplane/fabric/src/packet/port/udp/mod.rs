//! A port over a kernel UDP socket. Each worker has one socket, batches its system calls, and uses
//! segmentation offload (GSO) and receive offload (GRO) if available.
//!
//! Sockets that share a UDP port ([`Udp::bind_group`]) are selected by the low byte of the path number in each
//! datagram. They cannot use GRO, which would merge datagrams for different sockets. So a separate UDP port
//! for each worker ([`Udp::bind`]) is faster.
//!
//! A socket leaves its epoll set while its thread is busy, because wake-ups cost the sender 5 % of its time.

mod gso_denylist;
mod message;
mod options;
mod scatter;
mod socket;
#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Instant;

use rustix::event::epoll;
use rustix::io::Errno;
use socket2::Socket;

use self::gso_denylist::GsoDenylist;
use self::message::{
    Gather, GatheredRun, MAX_GATHERED, RxMessage, RxSlab, SEGMENTS_MAX, TX_MESSAGES, TxMessage,
};
pub use self::options::{UdpError, UdpOptions};
use self::scatter::ScatterLayout;
use super::{
    DatagramSink, DatagramSource, PayloadRef, Port, PortCaps, PortCounters, RxDatagram, ScatterTarget,
    TxDatagram,
};
use crate::packet::limits::DATAGRAM_MAX_BYTES;

/// Size of a send batch, which should fit into the L2 cache.
const TX_SLAB_BYTES: usize = 4 * DATAGRAM_MAX_BYTES;
/// Minimum payload for scatter receive. For shorter payloads, the kernel's work for each iovec costs more
/// than a copy.
const SCATTER_MIN_PAYLOAD_BYTES: usize = 4 << 10;
/// Minimum message size for scatter receive, which needs one system call for each message.
const SCATTER_MIN_MESSAGE_BYTES: usize = 32 << 10;
/// Scatter receive pauses after this many consecutive calls with only short messages. A single short message
/// is just the end of a read.
const MAX_SHORT_RECEIVES: u32 = 4;
/// Maximum scatter receives in one burst, which then has about the size of a normal burst.
const SCATTER_CALLS_PER_BURST: usize = 4;
/// Maximum payload that is prefetched. Longer ones gain nothing, and prefetching them costs the sender 5 % of
/// its time.
const PREFETCHED_MAX_BYTES: u32 = 4 << 10;
/// Number of successful receive calls without a sleep after which the thread counts as busy.
const BUSY_CALLS: u32 = 16;
/// Maximum sockets in a group, because one byte selects the socket.
const GROUP_MAX: usize = 256;

/// Adapts a callback that writes complete datagrams.
struct CallbackSource<'a>(&'a mut dyn FnMut(&mut [u8]) -> Option<TxDatagram>);

impl DatagramSource for CallbackSource<'_> {
    fn next(&mut self, buffer: &mut [u8], _: usize) -> Option<(TxDatagram, Option<PayloadRef>)> {
        (self.0)(buffer).map(|tx_datagram| (tx_datagram, None))
    }

    fn payload_ref(&self, _: &PayloadRef) -> &[u8] {
        &[]
    }
}

/// An empty source, for flushing datagrams that are completely in the slab.
struct EmptySource;

impl DatagramSource for EmptySource {
    fn next(&mut self, _: &mut [u8], _: usize) -> Option<(TxDatagram, Option<PayloadRef>)> {
        None
    }

    fn payload_ref(&self, _: &PayloadRef) -> &[u8] {
        &[]
    }
}

/// A UDP socket as a port.
pub struct Udp {
    socket: Socket,
    /// Readable when there is input, or when a full send buffer has space again.
    epoll: OwnedFd,
    /// The registered epoll events. `None` while the thread is busy: see the module header.
    epoll_events: Option<epoll::EventFlags>,
    /// Successful receive calls since the last `arm`.
    busy_calls: u32,
    local: SocketAddr,
    /// Whether IPv4 destinations are converted to IPv4-mapped IPv6 addresses.
    maps_ipv4: bool,
    gso: bool,
    /// Destinations for which GSO failed.
    gso_denied: GsoDenylist,
    rx: RxSlab,
    /// Remaining calls with only short messages before scatter receive pauses.
    short_receives_left: u32,
    tx: Box<[u8]>,
    /// The messages in `tx`. Those from index `sent` are not sent yet.
    outgoing: Vec<TxMessage>,
    /// The gathered payloads of those messages. Empty between bursts.
    payload_refs: Vec<GatheredRun>,
    sent: usize,
    counters: PortCounters,
}

impl Udp {
    /// Binds a port to a dedicated socket. Port 0 lets the kernel choose.
    ///
    /// # Errors
    /// [`UdpError`].
    pub fn bind(address: SocketAddr, options: &UdpOptions) -> Result<Self, UdpError> {
        Self::new(address, options, false)
    }

    /// Opens one port for each worker, all on the same address. The low byte of a datagram's path number is
    /// the index of the port that receives it.
    ///
    /// # Errors
    /// [`UdpError`].
    pub fn bind_group(
        address: SocketAddr,
        workers: usize,
        options: &UdpOptions,
    ) -> Result<Vec<Self>, UdpError> {
        match workers {
            1 => return Ok(vec![Self::bind(address, options)?]),
            0 => return Err(UdpError::Workers(workers)),
            _ if workers > GROUP_MAX => return Err(UdpError::Workers(workers)),
            _ => {}
        }
        let first = Self::new(address, options, true)?;
        let address = first.local;
        socket::attach_steering_filter(&first.socket).map_err(|error| UdpError::Option {
            address,
            step: "cannot steer datagrams to workers",
            error,
        })?;
        let mut group = vec![first];
        while group.len() < workers {
            group.push(Self::new(address, options, true)?);
        }
        Ok(group)
    }

    fn new(address: SocketAddr, options: &UdpOptions, shared: bool) -> Result<Self, UdpError> {
        let failed = |step| move |error| UdpError::Option { address, step, error };
        let (socket, offload) = socket::create_bound(address, options, shared)?;
        let local = socket.local_addr().map_err(failed("has no address"))?;
        let local = local.as_socket().unwrap_or(address);
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)
            .map_err(|error| failed("cannot be polled")(error.into()))?;
        let port = Self {
            socket,
            epoll,
            epoll_events: None,
            busy_calls: 0,
            local,
            maps_ipv4: local.is_ipv6(),
            gso: offload.gso,
            gso_denied: GsoDenylist::default(),
            rx: RxSlab::new(),
            short_receives_left: MAX_SHORT_RECEIVES,
            tx: vec![0; TX_SLAB_BYTES].into_boxed_slice(),
            outgoing: Vec::with_capacity(TX_MESSAGES),
            payload_refs: Vec::with_capacity(MAX_GATHERED),
            sent: 0,
            counters: PortCounters::default(),
        };
        if let Some(warning) = port.receive_buffer_warning(options) {
            // Only root can change it, and most hosts have this limit. `velo doctor` reports it.
            tracing::debug!("{warning}");
        }
        Ok(port)
    }

    /// Returns a warning if the receive buffer is smaller than `options` requested.
    pub fn receive_buffer_warning(&self, options: &UdpOptions) -> Option<String> {
        // The kernel reports twice the size that was set.
        let granted = socket::receive_buffer_bytes(&self.socket) / 2;
        (granted < options.receive_buffer_bytes).then(|| {
            let limit = socket::receive_buffer_limit().unwrap_or(granted);
            format!(
                "net.core.rmem_max is {limit}: the receive buffer of {} has {granted} bytes instead of {}; bursts may be lost \
                 (`sysctl -w net.core.rmem_max={}`)",
                self.local, options.receive_buffer_bytes, options.receive_buffer_bytes
            )
        })
    }

    /// Whether GSO is available.
    pub fn gso(&self) -> bool {
        self.gso
    }

    /// Queues the datagrams at `at..end` of the slab, and merges them into the last message if possible. All
    /// but the last have the given length.
    fn append(&mut self, tx_datagram: TxDatagram, path: u8, mut at: usize, end: usize) {
        let TxDatagram { to, len, ecn, probe } = tx_datagram;
        if self.gso
            && !probe
            && let Some(last) = self.outgoing.last_mut()
        {
            let is_extendable = last.range.len() == last.count * last.segment && last.range.end == at;
            // A GSO message may arrive unsegmented, and is then steered by its first datagram.
            let same_flow = last.to == to && last.ecn == ecn && last.path == path;
            // A shorter datagram must be the last of its message.
            let max_segments = (DATAGRAM_MAX_BYTES - last.range.len().min(DATAGRAM_MAX_BYTES)) / len.max(1);
            let max_segments = max_segments.min(SEGMENTS_MAX - last.count.min(SEGMENTS_MAX));
            let max_segments = if len == last.segment { max_segments } else { max_segments.min(1) };
            if is_extendable && same_flow && (1..=last.segment).contains(&len) && !last.probe {
                let merged_bytes = (end - at).min(max_segments * len);
                last.range.end += merged_bytes;
                last.count += merged_bytes.div_ceil(len);
                at += merged_bytes;
            }
        }
        if at < end {
            let count = (end - at).div_ceil(len.max(1));
            self.outgoing.push(TxMessage { to, range: at..end, segment: len, count, ecn, path, probe });
        }
    }

    /// Builds and sends one burst.
    fn send_burst(&mut self, source: &mut dyn DatagramSource) -> io::Result<usize> {
        if self.sent < self.outgoing.len() && self.flush(&EmptySource)? {
            return Ok(0);
        }
        let mut at = 0;
        let mut datagrams = 0;
        let mut gathered_count = 0;
        let max = if self.gso { SEGMENTS_MAX } else { 1 };
        while self.outgoing.len() < TX_MESSAGES
            && gathered_count + max <= MAX_GATHERED
            && let Some(buffer) = self.tx.get_mut(at..at + DATAGRAM_MAX_BYTES)
            && let Some((tx_datagram, payload_ref)) = source.next(buffer, max)
        {
            let len = tx_datagram.len.min(DATAGRAM_MAX_BYTES);
            let path = self.tx[at..at + len].get(socket::PATH_OFFSET).copied().unwrap_or(0);
            let mut end = at + len;
            let mut count = 1;
            if let Some(payload_ref) = payload_ref {
                if payload_ref.stride <= PREFETCHED_MAX_BYTES {
                    velo_simd::prefetch(source.payload_ref(&payload_ref));
                }
                let gaps = GatheredRun {
                    offset: at,
                    head_bytes: len - payload_ref.stride.min(payload_ref.len) as usize,
                    payload_ref,
                };
                (end, count) = (gaps.end(), payload_ref.datagrams());
                self.payload_refs.push(gaps);
                gathered_count += count;
            }
            self.append(TxDatagram { len, ..tx_datagram }, path, at, end);
            at = end;
            datagrams += count;
        }
        self.flush(source)?;
        Ok(datagrams)
    }

    /// Copies the gathered payloads into the slab, because their references expire after this burst.
    fn copy_payloads(&mut self, source: &dyn DatagramSource) {
        for gaps in self.payload_refs.drain(..) {
            gaps.for_each(source, gaps.offset, |at, bytes| {
                self.tx[at..at + bytes.len()].copy_from_slice(bytes);
                true
            });
        }
    }

    /// Sends the queued messages. Returns true if the send buffer became full.
    fn flush(&mut self, source: &dyn DatagramSource) -> io::Result<bool> {
        while self.sent < self.outgoing.len() {
            let mut end = self.outgoing.len();
            if !self.gso_denied.is_empty() {
                let now = Instant::now();
                let gso_denied =
                    |message: &TxMessage| message.count > 1 && self.gso_denied.contains(now, &message.to);
                let next = self.outgoing[self.sent..].iter().position(gso_denied);
                if next == Some(0) {
                    self.copy_payloads(source);
                    if self.send_without_gso()? {
                        return Ok(true);
                    }
                    continue;
                }
                end = next.map_or(end, |next| self.sent + next);
            }
            self.counters.calls += 1;
            let messages = &self.outgoing[self.sent..end];
            let gather = Gather { slab: &self.tx, payload_refs: &self.payload_refs, source };
            match message::send(self.socket.as_fd(), &gather, messages, self.maps_ipv4) {
                Ok(count) => {
                    for message in &messages[..count] {
                        self.counters.tx_datagrams += message.count as u64;
                        self.counters.tx_bytes += message.range.len() as u64;
                    }
                    self.sent += count;
                }
                Err(error) => {
                    self.copy_payloads(source);
                    if self.handle_send_error(error)? {
                        return Ok(true);
                    }
                }
            }
        }
        self.payload_refs.clear();
        self.outgoing.clear();
        self.sent = 0;
        Ok(false)
    }

    /// Handles a send error for the next message. Returns true if it must be retried later.
    fn handle_send_error(&mut self, error: io::Error) -> io::Result<bool> {
        let message = &self.outgoing[self.sent];
        match Errno::from_io_error(&error) {
            Some(Errno::AGAIN) => {
                self.counters.tx_full += 1;
                return Ok(true);
            }
            Some(Errno::IO | Errno::INVAL | Errno::MSGSIZE | Errno::OPNOTSUPP) if message.count > 1 => {
                // The route does not support GSO, or the segments exceed its MTU. Single datagrams may still
                // work.
                self.counters.gso_refused += 1;
                if Errno::from_io_error(&error) != Some(Errno::MSGSIZE) {
                    self.gso_denied.add(Instant::now(), message.to);
                }
                return self.send_without_gso();
            }
            Some(Errno::BADF | Errno::NOTSOCK) => return Err(error),
            // `EMSGSIZE`, `ENOBUFS`, no route, or a firewall rule: treat it as packet loss.
            _ => {
                self.counters.tx_dropped += message.count as u64;
                self.sent += 1;
            }
        }
        Ok(false)
    }

    /// Sends the next message without GSO. It must be completely in the slab. Returns true if the send buffer
    /// became full.
    fn send_without_gso(&mut self) -> io::Result<bool> {
        let TxMessage { ref range, segment, .. } = self.outgoing[self.sent];
        let single = |at: usize| {
            let range = at..(at + segment).min(range.end);
            TxMessage { range, count: 1, ..self.outgoing[self.sent].clone() }
        };
        let singles: Vec<TxMessage> = range.clone().step_by(segment).map(single).collect();
        let mut processed = 0;
        while processed < singles.len() {
            self.counters.calls += 1;
            let next = &singles[processed..singles.len().min(processed + TX_MESSAGES)];
            let gather = Gather { slab: &self.tx, payload_refs: &[], source: &EmptySource };
            match message::send(self.socket.as_fd(), &gather, next, self.maps_ipv4) {
                Ok(count) => {
                    self.counters.tx_datagrams += count as u64;
                    self.counters.tx_bytes +=
                        next[..count].iter().map(|single| single.range.len() as u64).sum::<u64>();
                    processed += count;
                }
                Err(error) => match Errno::from_io_error(&error) {
                    Some(Errno::BADF | Errno::NOTSOCK) => return Err(error),
                    Some(Errno::AGAIN) => {
                        self.counters.tx_full += 1;
                        let rest = &mut self.outgoing[self.sent];
                        (rest.range.start, rest.count) =
                            (singles[processed].range.start, singles.len() - processed);
                        return Ok(true);
                    }
                    _ => {
                        self.counters.tx_dropped += 1;
                        processed += 1;
                    }
                },
            }
        }
        self.sent += 1;
        Ok(false)
    }

    /// Receives messages and passes them to the callback, which returns their number of datagrams. Returns
    /// the total, including dropped datagrams.
    fn receive(
        &mut self,
        scatter_target: Option<ScatterTarget<'_>>,
        callback: &mut dyn FnMut(&mut RxSlab, RxMessage) -> usize,
    ) -> io::Result<usize> {
        self.counters.calls += 1;
        let counters = &mut self.counters;
        let mut datagrams = 0;
        let mut dropped = 0;
        let mut longest = 0;
        let received =
            message::receive(self.socket.as_fd(), &mut self.rx, scatter_target, |slab, received| {
                // The protocol has no empty datagrams.
                let Some(received) = received.filter(|received| !received.range.is_empty()) else {
                    dropped += 1;
                    return;
                };
                counters.rx_bytes += received.range.len() as u64;
                longest = longest.max(received.range.len());
                datagrams += callback(slab, received);
            });
        counters.rx_datagrams += datagrams as u64;
        counters.rx_dropped += dropped as u64;
        if longest > 0 {
            let long = longest >= SCATTER_MIN_MESSAGE_BYTES;
            self.short_receives_left =
                if long { MAX_SHORT_RECEIVES } else { self.short_receives_left.saturating_sub(1) };
            self.deregister_epoll_if_busy()?;
        }
        match received {
            Ok(_) => Ok(datagrams + dropped),
            Err(error) => match Errno::from_io_error(&error) {
                Some(Errno::BADF | Errno::NOTSOCK | Errno::FAULT) => Err(error),
                // A transient error: an ICMP report, or a lack of memory.
                _ => Ok(0),
            },
        }
    }

    /// Receives one batch of messages into the slab.
    fn receive_many(&mut self, sink: &mut dyn DatagramSink) -> io::Result<usize> {
        self.receive(None, &mut |slab, received| {
            let RxMessage { from, range, segment, ecn } = received;
            let datagram = slab.slice_mut(range);
            let count = datagram.len().div_ceil(segment);
            sink.deliver(RxDatagram { from, datagram, ecn }, segment, 0);
            count
        })
    }

    /// Delivers a message from a scatter receive. Returns its number of datagrams.
    fn deliver_scattered(
        &mut self,
        received: &RxMessage,
        layout: &ScatterLayout,
        sink: &mut dyn DatagramSink,
    ) -> usize {
        let RxMessage { from, ref range, segment, ecn } = *received;
        let message = self.rx.slice_mut(range.clone());
        let expected = layout.count_expected(message, segment, sink);
        // Copy the bytes of unexpected datagrams back into their gaps in the slab.
        let mut nth = expected;
        while let Some(gap) = layout.gap(nth, message.len())
            && let Some(scatter_target) = sink.scatter_target()
        {
            let from = &scatter_target.buffer[nth * layout.payload_bytes..][..gap.len()];
            message[gap].copy_from_slice(from);
            nth += 1;
        }
        let count = message.len().div_ceil(segment);
        sink.deliver(RxDatagram { from, datagram: message, ecn }, segment, expected);
        count
    }

    fn register_epoll(&mut self, events: epoll::EventFlags) -> rustix::io::Result<()> {
        let data = epoll::EventData::new_u64(0);
        match self.epoll_events {
            None => epoll::add(&self.epoll, &self.socket, data, events)?,
            Some(before) if before != events => epoll::modify(&self.epoll, &self.socket, data, events)?,
            Some(_) => {}
        }
        (self.epoll_events, self.busy_calls) = (Some(events), 0);
        Ok(())
    }

    /// Removes the socket from the epoll set once the thread counts as busy.
    fn deregister_epoll_if_busy(&mut self) -> io::Result<()> {
        if self.epoll_events.is_some() {
            self.busy_calls += 1;
            if self.busy_calls == BUSY_CALLS {
                epoll::delete(&self.epoll, &self.socket)?;
                self.epoll_events = None;
            }
        }
        Ok(())
    }
}

/// Passes each datagram of a message to the callback, and returns their number.
fn deliver(slab: &mut RxSlab, received: &RxMessage, callback: &mut dyn FnMut(RxDatagram<'_>)) -> usize {
    let RxMessage { from, ref range, segment, ecn } = *received;
    let datagrams = slab.slice_mut(range.clone()).chunks_mut(segment);
    datagrams.map(|datagram| callback(RxDatagram { from, datagram, ecn })).count()
}

impl Port for Udp {
    fn name(&self) -> &'static str {
        "udp"
    }

    fn caps(&self) -> PortCaps {
        PortCaps {
            datagram_max_bytes: DATAGRAM_MAX_BYTES,
            lossless: false,
            line_rate_bytes_per_s: None,
            gathers: true,
            checksums: true,
            wakes: true,
        }
    }

    fn local(&self) -> SocketAddr {
        self.local
    }

    fn rx_burst(&mut self, callback: &mut dyn FnMut(RxDatagram<'_>)) -> io::Result<usize> {
        self.receive(None, &mut |slab, received| deliver(slab, &received, callback))
    }

    fn rx_scatter(&mut self, sink: &mut dyn DatagramSink) -> io::Result<usize> {
        let mut total = 0;
        for _ in 0..SCATTER_CALLS_PER_BURST {
            let scatter_enabled = self.short_receives_left > 0;
            let Some(scatter_target) = sink
                .scatter_target()
                .filter(|to| scatter_enabled && to.payload_bytes >= SCATTER_MIN_PAYLOAD_BYTES)
            else {
                return Ok(total + self.receive_many(sink)?);
            };
            let layout = ScatterLayout::of(&scatter_target);
            let mut message = None;
            let dropped = self.receive(Some(scatter_target), &mut |_, received| {
                message = Some(received);
                0
            })?;
            total += dropped;
            if let Some(received) = message {
                let count = self.deliver_scattered(&received, &layout, sink);
                self.counters.rx_datagrams += count as u64;
                total += count;
            } else if dropped == 0 {
                break;
            }
        }
        Ok(total)
    }

    fn tx_burst(&mut self, fill: &mut dyn FnMut(&mut [u8]) -> Option<TxDatagram>) -> io::Result<usize> {
        self.send_burst(&mut CallbackSource(fill))
    }

    fn tx_gather(&mut self, source: &mut dyn DatagramSource) -> io::Result<usize> {
        self.send_burst(source)
    }

    fn arm(&mut self) -> io::Result<bool> {
        // Epoll is level-triggered, so it also reports datagrams that are already queued.
        let writable =
            if self.sent < self.outgoing.len() { epoll::EventFlags::OUT } else { epoll::EventFlags::empty() };
        match self.register_epoll(epoll::EventFlags::IN | writable) {
            Ok(()) => Ok(true),
            // Epoll is out of resources. Keep polling instead of failing the port.
            Err(Errno::NOMEM | Errno::NOSPC) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.epoll.as_fd())
    }

    fn counters(&self) -> PortCounters {
        self.counters
    }
}
