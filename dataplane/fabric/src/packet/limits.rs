//! All limits of the packet fabric. Assertions at compile time check how they depend on each other.

use crate::pool::BUFFER_BYTES;

/// Maximum outstanding reads on a path, in each direction. Each read occupies one slot. Part of the protocol.
pub const READS_PER_PATH: usize = 512;
/// The slots that every path has memory for from its start. A reader takes the lowest free slot, so it
/// uses no other while it has at most this many reads.
pub const BASE_READS_PER_PATH: usize = 64;
/// Maximum datagram size of any port, without IP and UDP headers.
pub const DATAGRAM_MAX_BYTES: usize = 65_487;
/// The datagram size that every path must support: the minimum MTU of IPv6, without IP and UDP headers.
pub const DATAGRAM_MIN_BYTES: usize = 1_232;
/// Overhead of a DATA frame, whether sealed or plain.
pub const DATA_OVERHEAD_BYTES: usize = 56;
/// Minimum payload of a DATA frame, except for the last one of a read.
pub const SEGMENT_MIN_BYTES: usize = 1_024;
/// Maximum number of segments in a read.
pub const SEGMENTS_PER_READ: usize = BUFFER_BYTES.div_ceil(SEGMENT_MIN_BYTES);

/// Overhead of a CONTROL, PROBE or PROBED frame: the header and the tag or MAC.
pub const CONTROL_OVERHEAD_BYTES: usize = 32;
/// The largest payload of a DATA frame.
pub const SEGMENT_MAX_BYTES: usize = DATAGRAM_MAX_BYTES - DATA_OVERHEAD_BYTES;
/// Minimum payload for gather I/O. Copying a shorter payload is faster.
pub const GATHER_MIN_BYTES: usize = 1_024;
/// Number of packets sealed with one key. It is below the limit of 2^23 for AES-GCM (RFC 9001, B.1.1), and a
/// power of two, so that the key generation is cheap to compute.
pub const KEY_UPDATE_PACKETS: u64 = 1 << 22;
/// Number of failed authentications after which a path rejects all packets: the integrity limit of
/// ChaCha20-Poly1305 (RFC 9001, 6.6).
pub const FORGERIES_MAX: u64 = 1 << 36;
/// Size of the replay window. Older packets are rejected.
pub const REPLAY_WINDOW_PACKETS: u64 = 4_032;

/// Maximum congestion window of a path.
pub const WINDOW_MAX_BYTES: u64 = (READS_PER_PATH * BUFFER_BYTES) as u64;
/// Initial congestion window.
pub const INITIAL_WINDOW_BYTES: u64 = 64 << 10;
/// Minimum RTT of a long path. There, round trips take more time than the hosts do, so a reader saves them.
pub const LONG_RTT_NS: u64 = 10_000_000;
/// Initial congestion window of a long path. It is paced, and lets a small file arrive in one round trip.
pub const INITIAL_WINDOW_LONG_BYTES: u64 = 256 << 10;
/// Maximum initial window if the bandwidth-delay product is known.
pub const INITIAL_WINDOW_MAX_BYTES: u64 = 1 << 20;
/// Overhead of a packet on the wire: UDP, IPv6, Ethernet with preamble and gap, and the DATA header.
pub const WIRE_OVERHEAD_BYTES: u64 = 8 + 40 + 38 + DATA_OVERHEAD_BYTES as u64;
/// Share of the line rate that is granted. The remainder is for control frames and retransmissions.
pub const LINE_SHARE_PERCENT: u64 = 98;
/// Burst size of the pacer, as a duration at line rate.
pub const PACER_BURST_NS: u64 = 50_000;
/// Maximum queued grants of a path. This bounds the memory that a peer can occupy.
pub const GRANTS_PER_PATH: usize = 16 * READS_PER_PATH;
/// Maximum queued grants of a slot.
pub const GRANTS_PER_SLOT: usize = 256;
/// Maximum paths of an endpoint.
pub const MAX_PATHS: usize = 4_096;
/// Number of pending events at which new requests are ignored. The peer retransmits them.
pub const MAX_PENDING_EVENTS: usize = 4 * READS_PER_PATH;
/// Scheduling quantum: the bytes that a path sends before the next path is served.
pub const QUANTUM_BYTES: usize = 64 << 10;
/// Range of the reordering threshold for loss detection.
pub const REORDERING_PACKETS: std::ops::RangeInclusive<u32> = 3..=1_024;
/// Margin that the tail loss timer adds to the slowest recent response.
pub const TAIL_SLACK_NS: u64 = 300_000;
/// The margin of the tail loss timer on a lossless port, where the timer only serves to restart a read.
pub const TAIL_SLACK_LOSSLESS_NS: u64 = 100_000_000;
/// Upper bound for the backoff of the tail loss timer.
pub const TAIL_MAX_NS: u64 = 250_000_000;
/// Number of tail timeouts after which the sender is assumed to have dropped the request.
pub const MAX_TAIL_TIMEOUTS: u32 = 4;
/// Initial retransmission timeout of a probe. It doubles with each attempt.
pub const PROBE_INITIAL_NS: u64 = 50_000_000;
/// Upper bound for the backoff of probes.
pub const PROBE_MAX_NS: u64 = 1_000_000_000;
/// Number of lost probes after which a size counts as too large.
pub const PROBE_TRIES: u32 = 4;
/// Interval of MTU discovery on a path whose MTU is below the limit of its ports.
pub const REPROBE_INTERVAL_NS: u64 = 300_000_000_000;
/// Maximum queued responses to probes.
pub const MAX_PROBE_REPLIES: usize = 8;
/// Idle time after which a sender with open requests sends a PING.
pub const PING_AFTER_NS: u64 = 250_000_000;
/// Idle time after which a sender drops a request.
pub const SERVE_IDLE_NS: u64 = 30_000_000_000;
/// Interval after which an idle read request is repeated.
pub const READ_REPEAT_NS: u64 = SERVE_IDLE_NS / 4;
/// Number of times that CLOSE is sent.
pub const CLOSE_TRANSMISSIONS: u32 = 3;

const _: () = assert!(READS_PER_PATH == crate::bits::SlotSet::CAPACITY);
// The replay window must accept every packet that does not count as lost yet.
const _: () = assert!(*REORDERING_PACKETS.end() as u64 <= REPLAY_WINDOW_PACKETS / 2);
const _: () = assert!(GRANTS_PER_PATH < u16::MAX as usize && GRANTS_PER_SLOT <= GRANTS_PER_PATH);
// The grant queue can cover a full window with 64 segments per grant.
const _: () = assert!(WINDOW_MAX_BYTES / (SEGMENT_MIN_BYTES as u64 * 64) <= GRANTS_PER_PATH as u64);
const _: () = assert!(GRANTS_PER_SLOT >= SEGMENTS_PER_READ / 64);
const _: () =
    assert!(INITIAL_WINDOW_BYTES <= INITIAL_WINDOW_MAX_BYTES && INITIAL_WINDOW_MAX_BYTES <= WINDOW_MAX_BYTES);
const _: () = assert!(TAIL_SLACK_LOSSLESS_NS <= TAIL_MAX_NS && PROBE_INITIAL_NS <= PROBE_MAX_NS);
const _: () = assert!(PING_AFTER_NS < SERVE_IDLE_NS && MAX_PENDING_EVENTS >= READS_PER_PATH);
/// Capacity of a port's neighbour table.
pub const MAX_NEIGHBOURS: usize = 1_024;
/// Maximum number of queues that an AF_XDP port serves.
pub const MAX_XDP_QUEUES: u32 = 256;
/// Maximum pinned receive memory of AF_XDP, over all queues of an interface.
pub const XDP_RECEIVE_BYTES: usize = 256 << 20;

const _: () = assert!(SEGMENT_MAX_BYTES <= u16::MAX as usize);
const _: () = assert!(KEY_UPDATE_PACKETS.is_power_of_two() && KEY_UPDATE_PACKETS <= 1 << 23);
// The previous, current and next keys must cover the whole replay window.
const _: () = assert!(REPLAY_WINDOW_PACKETS >= 1_024 && REPLAY_WINDOW_PACKETS < KEY_UPDATE_PACKETS);
const _: () = assert!(DATAGRAM_MIN_BYTES >= SEGMENT_MIN_BYTES + DATA_OVERHEAD_BYTES);
const _: () = assert!(SEGMENTS_PER_READ <= 1 << 10 && SEGMENTS_PER_READ.is_multiple_of(64));
const _: () = assert!(crate::source::MAX_QUEUED_REQUESTS >= READS_PER_PATH);
