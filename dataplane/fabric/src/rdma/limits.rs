//! All limits of the RDMA fabric, and how they depend on each other.

use std::time::Duration;

use crate::pool::BUFFER_BYTES;

/// Maximum outstanding reads of a path in each direction. Each read occupies one slot.
pub const READS_PER_PATH: usize = 32;
/// Maximum message size. Devices can send this much inline.
pub const MESSAGE_BYTES: usize = 56;
/// Receive buffers of a queue pair. Each slot needs a REQUEST, the END of its previous read, and a GRANT or
/// REFUSE. The handshake needs two more.
pub const RECEIVES_PER_PATH: usize = 4 * READS_PER_PATH;
/// Depth of the send queue. Each slot needs a READ, two messages as a reader, one as a server, a bind and
/// an invalidation.
pub const SENDS_PER_PATH: usize = 8 * READS_PER_PATH;
/// At least one in this many work requests is signalled, so that entries of the send queue are freed.
pub const SIGNALLED_EVERY: usize = 16;
/// Maximum paths of a worker.
pub const PATHS: usize = 1_024;
/// A read fails after this many expired leases.
pub const LEASES_PER_READ: u32 = 4;
/// The default duration of a lease.
pub const LEASE: Duration = Duration::from_secs(10);
/// The maximum duration of a lease.
pub const LEASE_MAX: Duration = Duration::from_mins(10);
/// The reader treats the last 1/n of a lease as expired, to allow for clock drift. chrony slews a clock by at
/// most 1/12 (`maxslewrate`), and the two clocks may be slewed in opposite directions.
pub const LEASE_MARGIN_DIVISOR: u32 = 6;
/// Maximum size of a registered region. It must fit into the length field of a work request.
pub const REGION_MAX_BYTES: usize = 1 << 30;
/// Estimated locked memory of a queue pair, for the error about `RLIMIT_MEMLOCK`. It covers the unaligned
/// receive buffers and the driver's queues, with 256 bytes for a send request and 64 for a receive request or
/// a completion.
pub const PAIR_LOCKED_BYTES: u64 = ((RECEIVES_PER_PATH * MESSAGE_BYTES).next_multiple_of(4096)
    + 4096
    + SENDS_PER_PATH * (256 + 64)
    + RECEIVES_PER_PATH * (64 + 64)) as u64;

const _: () = assert!(READS_PER_PATH <= 64 && SIGNALLED_EVERY <= SENDS_PER_PATH / 4);
const _: () = assert!(REGION_MAX_BYTES < 1 << 32 && REGION_MAX_BYTES.is_multiple_of(BUFFER_BYTES));
const _: () =
    assert!(RECEIVES_PER_PATH >= 3 * READS_PER_PATH + 2 && SENDS_PER_PATH >= 6 * READS_PER_PATH + 2);
