//! The wire format of the packet fabric, version 1. One datagram is one frame. All numbers are little-endian,
//! and fields called `zero` must be 0. This module defines the layouts, and [`super::seal`] protects the
//! frames.
//!
//! Every frame begins with the same header, in the clear and authenticated:
//!
//! | bytes | field | |
//! |---|---|---|
//! | 0 | version and kind | version (1) in the high nibble; 1 DATA, 2 CONTROL, 3 PROBE, 4 PROBED in the low one |
//! | 1 | flags | bit 0: key phase, bit 1: sealed |
//! | 2..4 | zero | |
//! | 4..8 | path | the number that the **receiver** gave to the path |
//! | 8..16 | number | of this packet on this path in this direction: from 1, never used twice |
//!
//! DATA carries one segment of a read:
//!
//! | bytes | field | |
//! |---|---|---|
//! | 16..18 | slot | of the read, 0 to 511 |
//! | 18..20 | segment | index: the payload begins at segment × segment_bytes of the read |
//! | 20..24 | read | number of the read in its slot |
//! | 24..28 | len | total length of the response, at most the requested length |
//! | 28..32 | credit | number of the CREDIT that granted it |
//! | 32..36 | echo | stamp of that CREDIT |
//! | 36..40 | held | microseconds from that CREDIT's arrival to this frame's departure, at most `u32::MAX` |
//! | sealed: 40.. | payload | encrypted, at least one byte; bytes 0..40 are its associated data |
//! | last 16 | tag | |
//! | plain: 40..48 | token | secret of the path and direction |
//! | 48..52 | payload_crc | CRC32C of the payload; 0 if omitted, which the READ must allow |
//! | 52..56 | header_crc | CRC32C of bytes 0..52 |
//! | 56.. | payload | at least one byte |
//!
//! CONTROL has one or more [`Message`]s from byte 16. PROBE and PROBED have a nonce in bytes 16..24, followed
//! by zeros up to the probed size. All three end with 16 bytes of authentication. For sealed frames this is
//! the AEAD tag, with bytes 0..16 as associated data. For plain frames it is the truncated keyed BLAKE3 hash
//! of all preceding bytes.

mod message;

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::ProtocolError;
use crate::packet::limits::{
    CONTROL_OVERHEAD_BYTES, DATA_OVERHEAD_BYTES, DATAGRAM_MAX_BYTES, READS_PER_PATH, SEGMENTS_PER_READ,
};
use crate::pool::BUFFER_BYTES;

pub use message::{Body, CloseReason, Credit, MESSAGE_MAX_BYTES, Message, Messages, ReadRequest};

/// The version of these frames.
pub const VERSION: u8 = 1;
/// The header that every frame begins with.
pub const HEADER_BYTES: usize = size_of::<HeaderBytes>();
/// Length of the prefix that sealed and plain DATA frames share.
pub const DATA_HEADER_BYTES: usize = HEADER_BYTES + size_of::<DataBytes>();
/// Length of an AEAD tag or a MAC.
pub const TAG_BYTES: usize = 16;
/// Length of the token and checksums of a plain DATA frame.
pub(super) const PLAIN_BYTES: usize = size_of::<PlainBytes>();
/// The smallest PROBE.
pub const PROBE_MIN_BYTES: usize = CONTROL_OVERHEAD_BYTES + size_of::<U64>();

const _: () = assert!(DATA_OVERHEAD_BYTES == DATA_HEADER_BYTES + TAG_BYTES);
const _: () = assert!(DATA_OVERHEAD_BYTES == DATA_HEADER_BYTES + PLAIN_BYTES);
const _: () = assert!(CONTROL_OVERHEAD_BYTES == HEADER_BYTES + TAG_BYTES);

const PHASE: u8 = 1;
const SEALED: u8 = 2;

/// The reason for dropping a datagram that cannot be attributed to the peer. It is only counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum Reject {
    /// Shorter or longer than any frame of its kind.
    #[error("invalid length")]
    Length,
    /// Another version.
    #[error("unsupported version")]
    Version,
    /// No such kind.
    #[error("unknown frame kind")]
    Kind,
    /// A reserved bit is set, or a flag does not match the path.
    #[error("invalid flags")]
    Flags,
    /// The packet number is 0, or its key is not available.
    #[error("a packet number out of range")]
    Number,
    /// The number of another path.
    #[error("path number mismatch")]
    Path,
    /// Authentication failed.
    #[error("forged or damaged")]
    Forged,
    /// The packet is a duplicate, or older than the replay window.
    #[error("replayed or too old")]
    Replayed,
}

/// The kind of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Kind {
    /// One segment of a read.
    Data = 1,
    /// Messages.
    Control = 2,
    /// Tests whether the path carries a datagram of this size.
    Probe = 3,
    /// The response to a probe.
    Probed = 4,
}

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct HeaderBytes {
    version_kind: u8,
    flags: u8,
    zero: U16,
    path: U32,
    number: U64,
}

/// The header of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The kind of the frame.
    pub kind: Kind,
    /// Parity of the key's generation.
    pub phase: bool,
    /// Whether the body is encrypted.
    pub sealed: bool,
    /// The receiver's number of the path.
    pub path: u32,
    /// The number of the packet.
    pub number: u64,
}

impl Header {
    /// Parses the header and checks the datagram's length. The result is unauthenticated, and only serves to
    /// find the path.
    ///
    /// # Errors
    /// A [`Reject`].
    pub fn parse(datagram: &[u8]) -> Result<Self, Reject> {
        Self::parse_prefix(datagram, datagram.len())
    }

    /// As [`parse`](Self::parse), for a datagram of `len` bytes that begins with `head`.
    pub(super) fn parse_prefix(head: &[u8], len: usize) -> Result<Self, Reject> {
        let (bytes, _) = HeaderBytes::ref_from_prefix(head).map_err(|_| Reject::Length)?;
        if bytes.version_kind >> 4 != VERSION {
            return Err(Reject::Version);
        }
        let (kind, min) = match bytes.version_kind & 15 {
            1 => (Kind::Data, DATA_OVERHEAD_BYTES + 1),
            2 => (Kind::Control, CONTROL_OVERHEAD_BYTES + 1),
            3 => (Kind::Probe, PROBE_MIN_BYTES),
            4 => (Kind::Probed, PROBE_MIN_BYTES),
            _ => return Err(Reject::Kind),
        };
        if bytes.flags & !(PHASE | SEALED) != 0 || bytes.zero != U16::ZERO {
            return Err(Reject::Flags);
        }
        if bytes.number == U64::ZERO {
            return Err(Reject::Number);
        }
        if !(min..=DATAGRAM_MAX_BYTES).contains(&len) {
            return Err(Reject::Length);
        }
        Ok(Self {
            kind,
            phase: bytes.flags & PHASE != 0,
            sealed: bytes.flags & SEALED != 0,
            path: bytes.path.get(),
            number: bytes.number.get(),
        })
    }

    /// Encodes the header at the start of `buffer`, which must be long enough.
    pub(super) fn encode(&self, buffer: &mut [u8]) {
        let flags = if self.phase { PHASE } else { 0 } | if self.sealed { SEALED } else { 0 };
        let bytes = HeaderBytes {
            version_kind: VERSION << 4 | self.kind as u8,
            flags,
            zero: U16::ZERO,
            path: self.path.into(),
            number: self.number.into(),
        };
        buffer[..HEADER_BYTES].copy_from_slice(bytes.as_bytes());
    }
}

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct DataBytes {
    slot: U16,
    segment: U16,
    read: U32,
    len: U32,
    credit: U32,
    echo: U32,
    held: U32,
}

/// The fields of a DATA frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Data {
    /// The slot of the read: below [`READS_PER_PATH`].
    pub slot: u16,
    /// The index of the segment: below [`SEGMENTS_PER_READ`].
    pub segment: u16,
    /// The number of the read in its slot.
    pub read: u32,
    /// Total length of the response: 1 to [`BUFFER_BYTES`].
    pub len: u32,
    /// The number of the CREDIT that granted it.
    pub credit: u32,
    /// The stamp of that CREDIT.
    pub echo: u32,
    /// Microseconds from receiving that CREDIT to sending this frame, saturating.
    pub held: u32,
}

impl Data {
    /// Reads and checks the fields of a DATA frame.
    pub(super) fn parse(frame: &[u8]) -> Result<Self, ProtocolError> {
        let bad = |field| ProtocolError::Field { frame: "data", field };
        let (bytes, _) = DataBytes::ref_from_prefix(&frame[HEADER_BYTES..]).map_err(|_| bad("length"))?;
        let data = Self {
            slot: bytes.slot.get(),
            segment: bytes.segment.get(),
            read: bytes.read.get(),
            len: bytes.len.get(),
            credit: bytes.credit.get(),
            echo: bytes.echo.get(),
            held: bytes.held.get(),
        };
        match data.bad_field() {
            Some(field) => Err(bad(field)),
            None => Ok(data),
        }
    }

    fn bad_field(&self) -> Option<&'static str> {
        if usize::from(self.slot) >= READS_PER_PATH {
            Some("slot")
        } else if usize::from(self.segment) >= SEGMENTS_PER_READ {
            Some("segment")
        } else if self.len == 0 || self.len as usize > BUFFER_BYTES {
            Some("len")
        } else {
            None
        }
    }

    pub(super) fn encode(&self, frame: &mut [u8]) {
        let bytes = DataBytes {
            slot: self.slot.into(),
            segment: self.segment.into(),
            read: self.read.into(),
            len: self.len.into(),
            credit: self.credit.into(),
            echo: self.echo.into(),
            held: self.held.into(),
        };
        frame[HEADER_BYTES..DATA_HEADER_BYTES].copy_from_slice(bytes.as_bytes());
    }
}

/// The token and checksums of a plain DATA frame.
#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct PlainBytes {
    pub token: [u8; 8],
    pub payload_crc: U32,
    pub header_crc: U32,
}

/// Number of bytes that [`PlainBytes::header_crc`] covers.
pub(super) const HEADER_CRC_BYTES: usize = DATA_OVERHEAD_BYTES - size_of::<U32>();
