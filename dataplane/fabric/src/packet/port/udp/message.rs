//! Batched socket I/O with `recvmmsg` and `sendmmsg`. With GSO or GRO, one message holds several datagrams.

#![allow(unsafe_code)]

use std::ffi::c_int;
use std::io;
use std::mem::{self, MaybeUninit};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::ptr;

use crate::packet::port::{DatagramSource, Ecn, PayloadRef, ScatterTarget};

/// Maximum messages received in one call.
const RX_MESSAGES: usize = 32;
/// Target size of a receive batch, which should fit into the L2 cache.
const RX_BYTES: usize = 256 << 10;
/// Maximum messages sent in one call.
pub(super) const TX_MESSAGES: usize = 32;
/// Maximum gathered payloads in one call: enough for a full burst of the smallest ones.
pub(super) const MAX_GATHERED: usize = 256;
/// Maximum iovecs in one send call: a header and a payload for each gathered datagram, and a remainder for
/// each message.
const TX_IOVECS: usize = TX_MESSAGES + 2 * MAX_GATHERED;
/// Maximum GSO segments in a message: `UDP_MAX_SEGMENTS` of the oldest kernels with GSO.
pub(super) const SEGMENTS_MAX: usize = 64;
/// Maximum payloads of one message that are received directly at their destination.
const MAX_SCATTERED: usize = SEGMENTS_MAX;
/// Maximum iovecs in one receive call: headers, payloads and a remainder, or one for each message.
const RX_IOVECS: usize = 2 * MAX_SCATTERED + 1;
const _: () = assert!(RX_MESSAGES <= RX_IOVECS);
/// Buffer size for the largest message.
const RX_BUFFER_BYTES: usize = 65_536;
/// Distance between receive buffers. It is not a power of two, so that their starts map to different cache
/// sets.
const RX_STRIDE_BYTES: usize = RX_BUFFER_BYTES + 4096 + 128;

/// Buffer size for two control messages with one C integer each.
const CONTROL_BYTES: usize = 64;

#[repr(C, align(8))]
#[derive(Clone, Copy)]
struct ControlBuffer([u8; CONTROL_BYTES]);

const EMPTY_CONTROL: ControlBuffer = ControlBuffer([0; CONTROL_BYTES]);

/// A message that has been received.
pub(super) struct RxMessage {
    pub from: SocketAddr,
    /// The position within the slab.
    pub range: Range<usize>,
    /// The length of each of its datagrams but the last.
    pub segment: usize,
    pub ecn: Ecn,
}

/// Memory for one call's worth of received messages.
pub(super) struct RxSlab {
    bytes: Box<[u8]>,
    /// Number of messages that the next call requests.
    batch_size: usize,
}

impl RxSlab {
    pub(super) fn new() -> Self {
        Self { bytes: vec![0; RX_MESSAGES * RX_STRIDE_BYTES].into_boxed_slice(), batch_size: RX_MESSAGES }
    }

    pub(super) fn slice_mut(&mut self, range: Range<usize>) -> &mut [u8] {
        &mut self.bytes[range]
    }
}

/// Returns the number of payloads of one message that can be received directly at their destination.
pub(super) fn max_scattered(head_bytes: usize, payload_bytes: usize) -> usize {
    MAX_SCATTERED.min(RX_BUFFER_BYTES / (head_bytes + payload_bytes))
}

/// Receives about [`RX_BYTES`] into `slab` without blocking. With a scatter target it receives one message,
/// whose payloads go to the target and leave gaps in the slab. The callback gets `None` for a message that is
/// truncated or has no source address.
pub(super) fn receive(
    socket: BorrowedFd<'_>,
    slab: &mut RxSlab,
    mut scatter_target: Option<ScatterTarget<'_>>,
    mut callback: impl FnMut(&mut RxSlab, Option<RxMessage>),
) -> io::Result<usize> {
    // Only the entries in use are initialised. Initialising all takes longer than an empty system call.
    let mut headers = [const { MaybeUninit::<libc::mmsghdr>::uninit() }; RX_MESSAGES];
    let mut names = [const { MaybeUninit::<libc::sockaddr_in6>::uninit() }; RX_MESSAGES];
    let mut vectors = [const { MaybeUninit::<libc::iovec>::uninit() }; RX_IOVECS];
    let mut controls = [const { MaybeUninit::<ControlBuffer>::uninit() }; RX_MESSAGES];
    let messages = if scatter_target.is_some() { 1 } else { slab.batch_size };
    let buffers = slab.bytes.as_chunks_mut::<RX_STRIDE_BYTES>().0.iter_mut();
    for (i, buffer) in buffers.take(messages).enumerate() {
        vectors[i].write(libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: RX_BUFFER_BYTES });
        // SAFETY: these are C structures of integers and pointers, for which zeros are a valid value.
        let (header, name) = unsafe { (headers[i].write(mem::zeroed()), names[i].write(mem::zeroed())) };
        let header = &mut header.msg_hdr;
        header.msg_name = ptr::from_mut(name).cast();
        header.msg_namelen = size_of::<libc::sockaddr_in6>() as libc::socklen_t;
        header.msg_iov = vectors.as_mut_ptr().wrapping_add(i).cast();
        header.msg_iovlen = 1;
        header.msg_control = controls[i].as_mut_ptr().cast();
        header.msg_controllen = CONTROL_BYTES as _;
    }
    if let Some(ScatterTarget { head_bytes, payload_bytes, buffer }) = &mut scatter_target {
        let mut iovec_count = 0;
        let mut rest = &mut slab.bytes[..RX_BUFFER_BYTES];
        let mut push_iovec = |bytes: &mut [u8]| {
            vectors[iovec_count]
                .write(libc::iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: bytes.len() });
            iovec_count += 1;
        };
        for payload in buffer.chunks_mut(*payload_bytes).take(max_scattered(*head_bytes, *payload_bytes)) {
            let (complete, after) = mem::take(&mut rest).split_at_mut(*head_bytes + payload.len());
            push_iovec(&mut complete[..*head_bytes]);
            push_iovec(payload);
            rest = after;
        }
        push_iovec(rest);
        // SAFETY: the loop above initialised the first header.
        unsafe { headers[0].assume_init_mut() }.msg_hdr.msg_iovlen = iovec_count as _;
    }
    let count = loop {
        // SAFETY: the first `messages` headers are initialised. They point to this stack frame, the slab and
        // the scatter target with correct lengths, and all of these outlive the call.
        let count = unsafe {
            libc::recvmmsg(
                socket.as_raw_fd(),
                headers.as_mut_ptr().cast(),
                messages as u32,
                libc::MSG_DONTWAIT as _,
                ptr::null_mut(),
            )
        };
        if count >= 0 {
            break count as usize;
        }
        let error = io::Error::last_os_error();
        match error.kind() {
            io::ErrorKind::WouldBlock => return Ok(0),
            io::ErrorKind::Interrupted => {}
            _ => return Err(error),
        }
    };
    let mut bytes = 0;
    for i in 0..count {
        // SAFETY: both entries were initialised before the call, because `count` is at most `messages`.
        let (header, name) = unsafe { (headers[i].assume_init_ref(), names[i].assume_init_ref()) };
        bytes += header.msg_len as usize;
        let len = (header.msg_len as usize).min(RX_BUFFER_BYTES);
        let (segment, ecn) = parse_control(&header.msg_hdr);
        let complete = header.msg_hdr.msg_flags & libc::MSG_TRUNC == 0;
        let message = parse_address(name).filter(|_| complete).map(|from| RxMessage {
            from,
            range: i * RX_STRIDE_BYTES..i * RX_STRIDE_BYTES + len,
            segment: segment.filter(|&size| size > 0).unwrap_or(len),
            ecn,
        });
        callback(slab, message);
    }
    if scatter_target.is_none() {
        slab.batch_size = (RX_BYTES * count).checked_div(bytes).unwrap_or(RX_MESSAGES).clamp(2, RX_MESSAGES);
    }
    Ok(count)
}

/// Returns the GRO segment size and the ECN mark of a message.
fn parse_control(header: &libc::msghdr) -> (Option<usize>, Ecn) {
    let mut segment = None;
    let mut ecn = Ecn::NotCapable;
    // SAFETY: the kernel has filled the control buffer, which the header describes, and set its length.
    let mut next = unsafe { libc::CMSG_FIRSTHDR(header) };
    while !next.is_null() {
        // SAFETY: the CMSG macros return an aligned control message within the buffer.
        let (level, kind, data) = unsafe { ((*next).cmsg_level, (*next).cmsg_type, libc::CMSG_DATA(next)) };
        match (level, kind) {
            (libc::SOL_UDP, libc::UDP_GRO) => {
                // SAFETY: the data of `UDP_GRO` is a C integer.
                let size = unsafe { data.cast::<c_int>().read_unaligned() };
                segment = usize::try_from(size).ok();
            }
            (libc::IPPROTO_IP, libc::IP_TOS) => {
                // SAFETY: the data of `IP_TOS` is one byte.
                ecn = decode_ecn(unsafe { data.read() });
            }
            (libc::IPPROTO_IPV6, libc::IPV6_TCLASS) => {
                // SAFETY: the data of `IPV6_TCLASS` is a C integer.
                ecn = decode_ecn(unsafe { data.cast::<c_int>().read_unaligned() } as u8);
            }
            _ => {}
        }
        // SAFETY: as for `CMSG_FIRSTHDR`.
        next = unsafe { libc::CMSG_NXTHDR(header, next) };
    }
    (segment, ecn)
}

/// An outgoing message: consecutive datagrams to one address.
#[derive(Debug, Clone)]
pub(super) struct TxMessage {
    pub to: SocketAddr,
    /// The position within the slab.
    pub range: Range<usize>,
    /// Length of each datagram. The last one may be shorter.
    pub segment: usize,
    /// Number of datagrams.
    pub count: usize,
    pub ecn: Ecn,
    /// The low byte of the receiver's path number.
    pub path: u8,
    /// Whether this is a path MTU probe.
    pub probe: bool,
}

/// Consecutive datagrams whose headers are in the slab, with gaps for their gathered payloads.
#[derive(Debug, Clone, Copy)]
pub(super) struct GatheredRun {
    /// Offset of the first datagram.
    pub offset: usize,
    /// Length of each header.
    pub head_bytes: usize,
    pub payload_ref: PayloadRef,
}

impl GatheredRun {
    /// Returns the offset after the last datagram.
    pub fn end(&self) -> usize {
        self.offset + self.payload_ref.datagrams() * self.head_bytes + self.payload_ref.len as usize
    }

    /// Passes the gap offset and the payload of each datagram from offset `from` to the callback, until it
    /// returns false.
    pub fn for_each(
        &self,
        source: &dyn DatagramSource,
        from: usize,
        mut callback: impl FnMut(usize, &[u8]) -> bool,
    ) {
        let size = self.payload_ref.stride as usize;
        let skipped = (from.saturating_sub(self.offset)).div_ceil(self.head_bytes + size);
        let mut at = self.offset + skipped * (self.head_bytes + size) + self.head_bytes;
        for bytes in source.payload_ref(&self.payload_ref).chunks(size).skip(skipped) {
            if !callback(at, bytes) {
                return;
            }
            at += bytes.len() + self.head_bytes;
        }
    }
}

/// The memory of outgoing messages: the slab and the gathered payloads.
pub(super) struct Gather<'a> {
    pub slab: &'a [u8],
    /// Sorted by offset.
    pub payload_refs: &'a [GatheredRun],
    pub source: &'a dyn DatagramSource,
}

impl Gather<'_> {
    /// Passes the slices that make up `range` to the callback, in order.
    fn iovecs(&self, range: &Range<usize>, mut callback: impl FnMut(&[u8])) {
        let mut at = range.start;
        let first = self.payload_refs.partition_point(|gaps| gaps.end() <= range.start);
        for gaps in self.payload_refs[first..].iter().take_while(|gaps| gaps.offset < range.end) {
            gaps.for_each(self.source, range.start, |gap, bytes| {
                if gap >= range.end {
                    return false;
                }
                callback(&self.slab[at..gap]);
                callback(bytes);
                at = gap + bytes.len();
                true
            });
        }
        if at < range.end {
            callback(&self.slab[at..range.end]);
        }
    }
}

/// Sends messages in one system call and returns the number sent. After a partial send, the next call returns
/// the error.
pub(super) fn send(
    socket: BorrowedFd<'_>,
    gather: &Gather<'_>,
    messages: &[TxMessage],
    maps_ipv4: bool,
) -> io::Result<usize> {
    let messages = &messages[..messages.len().min(TX_MESSAGES)];
    // SAFETY: these are C structures of integers and pointers, for which zeros are a valid value.
    let mut headers: [libc::mmsghdr; TX_MESSAGES] = unsafe { mem::zeroed() };
    // SAFETY: as above.
    let mut names: [libc::sockaddr_in6; TX_MESSAGES] = unsafe { mem::zeroed() };
    let mut vectors = [MaybeUninit::<libc::iovec>::uninit(); TX_IOVECS];
    let mut iovec_count = 0;
    let mut first_iovecs = [0; TX_MESSAGES];
    let mut controls = [EMPTY_CONTROL; TX_MESSAGES];
    for (i, message) in messages.iter().enumerate() {
        first_iovecs[i] = iovec_count;
        gather.iovecs(&message.range, |bytes| {
            vectors[iovec_count]
                .write(libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() });
            iovec_count += 1;
        });
        let header = &mut headers[i].msg_hdr;
        header.msg_namelen = write_address(&mut names[i], message.to, maps_ipv4);
        header.msg_name = ptr::from_mut(&mut names[i]).cast();
        header.msg_iovlen = (iovec_count - first_iovecs[i]) as _;
        header.msg_controllen = write_control(&mut controls[i], message) as _;
        header.msg_control = controls[i].0.as_mut_ptr().cast();
    }
    let vectors = vectors.as_mut_ptr();
    for (header, first) in headers.iter_mut().zip(first_iovecs) {
        header.msg_hdr.msg_iov = vectors.wrapping_add(first).cast();
    }
    loop {
        // SAFETY: the headers point to this stack frame and, through initialised iovecs, to memory that
        // `gather` borrows. All of it outlives the call. The kernel only writes the counts in the headers.
        let count = unsafe {
            libc::sendmmsg(
                socket.as_raw_fd(),
                headers.as_mut_ptr(),
                messages.len() as u32,
                (libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL) as _,
            )
        };
        if count >= 0 {
            return Ok(count as usize);
        }
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
}

/// Writes the control messages for `message`; returns their length.
fn write_control(control: &mut ControlBuffer, message: &TxMessage) -> usize {
    let mark = c_int::from(encode_ecn(message.ecn));
    let (level, kind) = match message.to.ip() {
        IpAddr::V6(ip) if ip.to_ipv4_mapped().is_none() => (libc::IPPROTO_IPV6, libc::IPV6_TCLASS),
        _ => (libc::IPPROTO_IP, libc::IP_TOS),
    };
    let mut len = 0;
    put_control(control, &mut len, level, kind, mark);
    if message.count > 1 {
        put_control(control, &mut len, libc::SOL_UDP, libc::UDP_SEGMENT, message.segment as u16);
    }
    len
}

fn put_control<T: Copy>(control: &mut ControlBuffer, len: &mut usize, level: c_int, kind: c_int, value: T) {
    const HEADER_BYTES: usize = size_of::<libc::cmsghdr>();
    let size = HEADER_BYTES + size_of::<T>();
    let padded_len = size.next_multiple_of(align_of::<libc::cmsghdr>());
    assert!(*len + padded_len <= CONTROL_BYTES);
    // SAFETY: zeros are a valid value of this C structure of integers.
    let mut header: libc::cmsghdr = unsafe { mem::zeroed() };
    header.cmsg_len = size as _;
    header.cmsg_level = level;
    header.cmsg_type = kind;
    let at = control.0[*len..].as_mut_ptr();
    // SAFETY: `padded_len` bytes at `at` lie in the buffer, as asserted; the writes are unaligned.
    unsafe {
        at.cast::<libc::cmsghdr>().write_unaligned(header);
        at.add(HEADER_BYTES).cast::<T>().write_unaligned(value);
    }
    *len += padded_len;
}

fn encode_ecn(ecn: Ecn) -> u8 {
    match ecn {
        Ecn::NotCapable => 0b00,
        Ecn::Capable => 0b10,
        Ecn::Congested => 0b11,
    }
}

fn decode_ecn(traffic_class: u8) -> Ecn {
    match traffic_class & 0b11 {
        0b00 => Ecn::NotCapable,
        0b11 => Ecn::Congested,
        _ => Ecn::Capable,
    }
}

/// Converts a socket address. An IPv4-mapped address becomes an IPv4 address.
fn parse_address(name: &libc::sockaddr_in6) -> Option<SocketAddr> {
    match c_int::from(name.sin6_family) {
        libc::AF_INET => {
            // SAFETY: the family says that the kernel wrote an IPv4 address, which is smaller.
            let name = unsafe { &*ptr::from_ref(name).cast::<libc::sockaddr_in>() };
            let ip = Ipv4Addr::from(name.sin_addr.s_addr.to_ne_bytes());
            Some(SocketAddrV4::new(ip, u16::from_be(name.sin_port)).into())
        }
        libc::AF_INET6 => {
            let ip = Ipv6Addr::from(name.sin6_addr.s6_addr);
            let port = u16::from_be(name.sin6_port);
            Some(match ip.to_ipv4_mapped() {
                Some(ip) => SocketAddrV4::new(ip, port).into(),
                None => SocketAddrV6::new(ip, port, 0, name.sin6_scope_id).into(),
            })
        }
        _ => None,
    }
}

/// Writes `address`, in IPv4-mapped form if `mapped` is set. Returns its length.
fn write_address(name: &mut libc::sockaddr_in6, address: SocketAddr, mapped: bool) -> libc::socklen_t {
    let address = match address {
        SocketAddr::V4(v4) if mapped => SocketAddrV6::new(v4.ip().to_ipv6_mapped(), v4.port(), 0, 0),
        SocketAddr::V4(v4) => {
            let mut value = MaybeUninit::<libc::sockaddr_in>::zeroed();
            // SAFETY: zeros are a valid value of this C structure of integers.
            let value = unsafe { value.assume_init_mut() };
            value.sin_family = libc::AF_INET as _;
            value.sin_port = v4.port().to_be();
            value.sin_addr.s_addr = u32::from_ne_bytes(v4.ip().octets());
            // SAFETY: an IPv4 address is smaller than the space for an IPv6 one, and no more strictly
            // aligned.
            unsafe { ptr::from_mut(name).cast::<libc::sockaddr_in>().write(*value) };
            return size_of::<libc::sockaddr_in>() as _;
        }
        SocketAddr::V6(v6) => v6,
    };
    name.sin6_family = libc::AF_INET6 as _;
    name.sin6_port = address.port().to_be();
    name.sin6_flowinfo = 0;
    name.sin6_addr.s6_addr = address.ip().octets();
    name.sin6_scope_id = address.scope_id();
    size_of::<libc::sockaddr_in6>() as _
}
