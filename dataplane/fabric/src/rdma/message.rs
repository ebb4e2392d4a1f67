//! The wire format of the RDMA fabric. A queue pair delivers each message once and in order. An invalid
//! message closes the path.
//!
//! Little endian; the type is in byte 0. Lengths are exact.
//!
//! | type | bytes | fields |
//! |---|---|---|
//! | 1 HELLO | 8 | 1 version, 2..8 zero |
//! | 2 WELCOME | 8 | 1..8 zero |
//! | 3 REQUEST | 56 | 1 kind (0 content, 1 outboard, 2 to 4 coded), 2..4 slot, 4..8 read, 8..40 blob, 40..48 offset, 48..52 len, 52..56 zero |
//! | 4 GRANT | 40 | 1 zero, 2..4 slot, 4..8 read, 8..16 address, 16..20 rkey, 20..24 len, 24..28 lease (ms), 28..32 held (µs), 32..40 epoch |
//! | 5 REFUSE | 8 | 1 reason (0 not here, 1 refused, 3 busy), 2..4 slot, 4..8 read |
//! | 6 END | 8 | 1 zero, 2..4 slot, 4..8 read |

#![forbid(unsafe_code)]

use velo_object::BlobId;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::limits::{MESSAGE_BYTES, READS_PER_PATH};
use super::verbs::Span;
use crate::pool::BUFFER_BYTES;
use crate::{ProtocolError, ReadKind, Refusal};

/// The version of the messages.
pub const VERSION: u8 = 1;

const HELLO: u8 = 1;
const WELCOME: u8 = 2;
const REQUEST: u8 = 3;
const GRANT: u8 = 4;
const REFUSE: u8 = 5;
const END: u8 = 6;

/// A message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Message {
    /// The first message of each side.
    Hello,
    /// The response to HELLO, which validates the path in both directions.
    Welcome,
    /// The reader requests a range.
    Request(ReadRequest),
    /// The server leases the memory that holds the range.
    Grant(Grant),
    /// The server refuses the request.
    Refuse {
        /// The slot.
        slot: u16,
        /// The read's sequence number within its slot.
        read: u32,
        /// The reason.
        reason: Refusal,
    },
    /// The reader has completed or abandoned a read, which ends its lease.
    End {
        /// The slot.
        slot: u16,
        /// The read's sequence number within its slot.
        read: u32,
    },
}

/// The fields of a REQUEST message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadRequest {
    /// Below [`READS_PER_PATH`].
    pub slot: u16,
    /// The read's sequence number within its slot.
    pub read: u32,
    /// The blob.
    pub blob: BlobId,
    /// Content or outboard.
    pub read_kind: ReadKind,
    /// Start of the range.
    pub offset_bytes: u64,
    /// Length of the range: 1 to [`BUFFER_BYTES`].
    pub len: u32,
}

/// A lease of memory for one read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Grant {
    /// The slot.
    pub slot: u16,
    /// The read's sequence number within its slot.
    pub read: u32,
    /// The memory.
    pub span: Span,
    /// Duration of the lease in milliseconds of the server's clock.
    pub lease_ms: u32,
    /// Microseconds from the arrival of the REQUEST to the start of the lease.
    pub held_us: u32,
    /// A sequence number that is unique among the server's leases.
    pub epoch: u64,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RequestBytes {
    kind: u8,
    read_kind: u8,
    slot: U16,
    read: U32,
    blob: [u8; 32],
    offset_bytes: U64,
    len: U32,
    zero: U32,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct GrantBytes {
    kind: u8,
    zero: u8,
    slot: U16,
    read: U32,
    address: U64,
    rkey: U32,
    len: U32,
    lease_ms: U32,
    held_us: U32,
    epoch: U64,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct ShortBytes {
    kind: u8,
    detail: u8,
    slot: U16,
    read: U32,
}

const _: () = assert!(size_of::<RequestBytes>() == MESSAGE_BYTES && size_of::<GrantBytes>() == 40);

/// The bytes of a message.
#[derive(Debug, Clone, Copy)]
pub struct Encoded {
    bytes: [u8; MESSAGE_BYTES],
    len: usize,
}

impl AsRef<[u8]> for Encoded {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

impl Message {
    /// Encodes the message.
    pub fn encode(&self) -> Encoded {
        let mut encoded = Encoded { bytes: [0; MESSAGE_BYTES], len: 0 };
        let mut put = |bytes: &[u8]| {
            encoded.bytes[..bytes.len()].copy_from_slice(bytes);
            encoded.len = bytes.len();
        };
        let short = |kind, detail, slot: u16, read: u32| ShortBytes {
            kind,
            detail,
            slot: slot.into(),
            read: read.into(),
        };
        match *self {
            Self::Hello => put(short(HELLO, VERSION, 0, 0).as_bytes()),
            Self::Welcome => put(short(WELCOME, 0, 0, 0).as_bytes()),
            Self::Request(request) => put(RequestBytes {
                kind: REQUEST,
                read_kind: request.read_kind.to_wire(),
                slot: request.slot.into(),
                read: request.read.into(),
                blob: *request.blob.as_bytes(),
                offset_bytes: request.offset_bytes.into(),
                len: request.len.into(),
                zero: U32::ZERO,
            }
            .as_bytes()),
            Self::Grant(grant) => put(GrantBytes {
                kind: GRANT,
                zero: 0,
                slot: grant.slot.into(),
                read: grant.read.into(),
                address: grant.span.address.into(),
                rkey: grant.span.rkey.into(),
                len: grant.span.len.into(),
                lease_ms: grant.lease_ms.into(),
                held_us: grant.held_us.into(),
                epoch: grant.epoch.into(),
            }
            .as_bytes()),
            Self::Refuse { slot, read, reason } => {
                put(short(REFUSE, reason.to_wire(), slot, read).as_bytes());
            }
            Self::End { slot, read } => put(short(END, 0, slot, read).as_bytes()),
        }
        encoded
    }

    /// Decodes and validates a message.
    ///
    /// # Errors
    /// [`ProtocolError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, ProtocolError> {
        let invalid_field = |field| ProtocolError::Field { frame: "rdma message", field };
        match bytes.first() {
            None => Err(invalid_field("length")),
            Some(&REQUEST) => {
                let invalid_field = |field| ProtocolError::Field { frame: "request", field };
                let request = RequestBytes::ref_from_bytes(bytes).map_err(|_| invalid_field("length"))?;
                let read_kind =
                    ReadKind::from_wire(request.read_kind).ok_or_else(|| invalid_field("kind"))?;
                let offset_bytes = request.offset_bytes.get();
                let len = request.len.get();
                if usize::from(request.slot.get()) >= READS_PER_PATH {
                    return Err(invalid_field("slot"));
                }
                if !(1..=BUFFER_BYTES as u32).contains(&len) {
                    return Err(invalid_field("len"));
                }
                if offset_bytes.checked_add(len.into()).is_none() {
                    return Err(invalid_field("offset"));
                }
                if request.zero != U32::ZERO {
                    return Err(invalid_field("zero"));
                }
                let slot = request.slot.get();
                let read = request.read.get();
                let blob = BlobId::from_bytes(request.blob);
                Ok(Self::Request(ReadRequest { slot, read, blob, read_kind, offset_bytes, len }))
            }
            Some(&GRANT) => {
                let invalid_field = |field| ProtocolError::Field { frame: "grant", field };
                let grant = GrantBytes::ref_from_bytes(bytes).map_err(|_| invalid_field("length"))?;
                let address = grant.address.get();
                let rkey = grant.rkey.get();
                let len = grant.len.get();
                if usize::from(grant.slot.get()) >= READS_PER_PATH {
                    return Err(invalid_field("slot"));
                }
                if !(1..=BUFFER_BYTES as u32).contains(&len) {
                    return Err(invalid_field("len"));
                }
                if address.checked_add(len.into()).is_none() {
                    return Err(invalid_field("address"));
                }
                if grant.zero != 0 {
                    return Err(invalid_field("zero"));
                }
                Ok(Self::Grant(Grant {
                    slot: grant.slot.get(),
                    read: grant.read.get(),
                    span: Span { address, rkey, len },
                    lease_ms: grant.lease_ms.get(),
                    held_us: grant.held_us.get(),
                    epoch: grant.epoch.get(),
                }))
            }
            Some(&kind @ (HELLO | WELCOME | REFUSE | END)) => {
                let short = ShortBytes::ref_from_bytes(bytes).map_err(|_| invalid_field("length"))?;
                let slot = short.slot.get();
                let read = short.read.get();
                let detail = short.detail;
                match kind {
                    HELLO if detail != VERSION => Err(ProtocolError::Version(detail.into())),
                    REFUSE | END if usize::from(slot) >= READS_PER_PATH => Err(invalid_field("slot")),
                    REFUSE => match Refusal::from_wire(detail) {
                        Some(reason) => Ok(Self::Refuse { slot, read, reason }),
                        None => Err(invalid_field("reason")),
                    },
                    END if detail == 0 => Ok(Self::End { slot, read }),
                    HELLO if (slot, read) == (0, 0) => Ok(Self::Hello),
                    WELCOME if (slot, read, detail) == (0, 0, 0) => Ok(Self::Welcome),
                    _ => Err(invalid_field("zero")),
                }
            }
            Some(&kind) => Err(ProtocolError::Kind(kind)),
        }
    }
}
