//! Authenticates and decrypts arriving frames.

use zerocopy::FromBytes;
use zerocopy::little_endian::U64;

use super::DirectionKeys;
use super::keys::{Generation, MacKeys};
use super::replay::ReplayWindow;
use crate::ProtocolError;
use crate::packet::limits::{DATA_OVERHEAD_BYTES, FORGERIES_MAX, KEY_UPDATE_PACKETS};
use crate::packet::protocol::frame::{
    DATA_HEADER_BYTES, Data, HEADER_BYTES, HEADER_CRC_BYTES, Header, Kind, Messages, PlainBytes, Reject,
    TAG_BYTES,
};
use crate::pool::copy_to_buffer;

/// An error of [`Opener::open`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The datagram is forged, damaged or replayed. The caller counts and drops it.
    #[error("rejected: {0}")]
    Rejected(#[from] Reject),
    /// The frame is authentic but invalid. The caller closes the path.
    #[error(transparent)]
    Protocol(#[from] ProtocolError),
}

/// The strength of a frame's authentication.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AuthStrength {
    /// The tag of an AEAD, or a MAC.
    Strong,
    /// Only the path's token, which an eavesdropper can copy.
    Token,
}

/// An authenticated frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Opened<'a> {
    /// The number of its packet.
    pub number: u64,
    /// Whether it has the highest packet number so far.
    pub newest: bool,
    /// The strength of the authentication.
    pub auth_strength: AuthStrength,
    /// The content.
    pub frame: Frame<'a>,
}

/// The content of a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame<'a> {
    /// One segment of a read.
    Data(Data, Payload<'a>),
    /// Messages.
    Control(Messages<'a>),
    /// Requests a PROBED with the same nonce and length.
    Probe {
        /// Its nonce.
        nonce: u64,
    },
    /// The response to a PROBE.
    Probed {
        /// The nonce of the PROBE.
        nonce: u64,
    },
}

/// The payload of a DATA frame; never empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::len_without_is_empty, reason = "a payload is never empty")]
pub struct Payload<'a> {
    bytes: &'a [u8],
    /// The length of a payload that was received or decrypted at its destination. `bytes` is then empty.
    scattered: usize,
    crc: Option<u32>,
}

impl Payload<'_> {
    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        self.bytes.len() + self.scattered
    }

    /// Copies the payload to `to` unless it was received there, and verifies its checksum if it has one.
    ///
    /// # Errors
    /// [`Reject::Forged`] if the checksum is wrong. The content of `to` is then unspecified.
    ///
    /// # Panics
    /// If `to` has another length than the payload.
    pub fn copy_to(&self, to: &mut [u8]) -> Result<(), Reject> {
        let sum = match self.crc {
            None if self.scattered == 0 => {
                copy_to_buffer(to, self.bytes);
                return Ok(());
            }
            None => return Ok(()),
            Some(_) if self.scattered == 0 => velo_simd::copy_crc32c(to, self.bytes),
            Some(_) => velo_simd::crc32c(to),
        };
        if self.crc == Some(sum) { Ok(()) } else { Err(Reject::Forged) }
    }
}

/// The three key generations that incoming packets may use.
struct KeyRing {
    previous: Option<Generation>,
    current: Generation,
    next: Generation,
}

impl KeyRing {
    fn new(current: Generation) -> Self {
        Self { previous: None, next: current.next(), current }
    }

    fn get(&self, index: u64) -> Option<&Generation> {
        [Some(&self.current), Some(&self.next), self.previous.as_ref()]
            .into_iter()
            .flatten()
            .find(|generation| generation.index() == index)
    }

    /// Advances by one generation.
    fn update(&mut self) {
        let next = self.next.next();
        let current = std::mem::replace(&mut self.next, next);
        self.previous = Some(std::mem::replace(&mut self.current, current));
    }
}

enum ReceiveKeys {
    Sealed(Box<KeyRing>),
    Trusted(MacKeys),
}

/// Authenticates incoming frames and rejects replays.
pub struct Opener {
    path: u32,
    keys: ReceiveKeys,
    replay: ReplayWindow,
    forgeries: u64,
    /// Whether payloads may come without a checksum.
    omit_checksum: bool,
}

impl Opener {
    pub(super) fn new(path: u32, keys: DirectionKeys) -> Self {
        let keys = match keys {
            DirectionKeys::Sealed(generation) => ReceiveKeys::Sealed(Box::new(KeyRing::new(*generation))),
            DirectionKeys::Trusted(trusted) => ReceiveKeys::Trusted(trusted),
        };
        Self { path, keys, replay: ReplayWindow::default(), forgeries: 0, omit_checksum: false }
    }

    /// Returns the local wire number of the path.
    pub fn path(&self) -> u32 {
        self.path
    }

    /// The highest number of a packet so far; 0 before the first.
    pub fn newest(&self) -> u64 {
        self.replay.newest()
    }

    /// Accepts plain payloads without a checksum, for ports that have their own.
    pub fn allow_omitted_checksum(&mut self) {
        self.omit_checksum = true;
    }

    #[cfg(test)]
    pub(super) fn set_forgeries(&mut self, forgeries: u64) {
        self.forgeries = forgeries;
    }

    /// Authenticates and decrypts a datagram in place. After an error, its bytes are unspecified.
    ///
    /// # Errors
    /// [`OpenError::Rejected`] if it is not authentic, and [`OpenError::Protocol`] if it is authentic but
    /// invalid.
    pub fn open<'a>(&mut self, datagram: &'a mut [u8]) -> Result<Opened<'a>, OpenError> {
        self.open_scattered(datagram, 0, |_, _| None)
    }

    /// Like [`open`](Self::open). If `scattered` is not 0, `datagram` is only the header of a plain DATA
    /// frame, whose payload of that length is already at its destination.
    ///
    /// An encrypted payload is decrypted straight into the buffer that `destination` returns for its fields
    /// and length. The fields are not authenticated yet, so that buffer must hold nothing of value.
    pub(in crate::packet::protocol) fn open_scattered<'a, 'b>(
        &mut self,
        datagram: &'a mut [u8],
        mut scattered: usize,
        destination: impl FnOnce(&Data, usize) -> Option<&'b mut [u8]>,
    ) -> Result<Opened<'a>, OpenError> {
        let header = Header::parse_prefix(datagram, datagram.len() + scattered)?;
        if header.path != self.path {
            return Err(Reject::Path.into());
        }
        let can_scatter = header.kind == Kind::Data
            && matches!(self.keys, ReceiveKeys::Trusted(_))
            && datagram.len() == DATA_OVERHEAD_BYTES;
        if scattered != 0 && !can_scatter {
            return Err(Reject::Length.into());
        }
        // Beyond the integrity limit, reject everything. The path then stalls, and its reads move to another
        // one.
        if self.forgeries >= FORGERIES_MAX {
            return Err(Reject::Forged.into());
        }
        let authenticated = match &self.keys {
            ReceiveKeys::Sealed(ring) => {
                let data = if header.kind == Kind::Data { Data::parse(datagram).ok() } else { None };
                let to = data.and_then(|data| destination(&data, datagram.len() - DATA_OVERHEAD_BYTES));
                scattered = to.as_ref().map_or(0, |to| to.len());
                unseal(ring, &header, datagram, to)
            }
            ReceiveKeys::Trusted(trusted) => verify(trusted, &header, datagram),
        };
        if matches!(authenticated, Err(Reject::Forged)) {
            self.forgeries += 1;
        }
        let AuthenticatedParts { clear, bytes, crc } = authenticated?;
        let newest = header.number > self.replay.newest();
        if !self.replay.accept(header.number) {
            return Err(Reject::Replayed.into());
        }
        if let ReceiveKeys::Sealed(ring) = &mut self.keys
            && ring.current.index() < header.number / KEY_UPDATE_PACKETS
        {
            ring.update();
        }
        let proof = if crc.is_some() { AuthStrength::Token } else { AuthStrength::Strong };
        let crc = crc.filter(|crc| *crc != 0 || !self.omit_checksum);
        let frame = match header.kind {
            Kind::Data => Frame::Data(Data::parse(clear)?, Payload { bytes, scattered, crc }),
            Kind::Control => Frame::Control(Messages::parse(bytes)?),
            Kind::Probe => Frame::Probe { nonce: parse_nonce(bytes)? },
            Kind::Probed => Frame::Probed { nonce: parse_nonce(bytes)? },
        };
        Ok(Opened { number: header.number, newest, auth_strength: proof, frame })
    }
}

/// The parts of an authenticated frame.
struct AuthenticatedParts<'a> {
    /// The unencrypted header.
    clear: &'a [u8],
    /// Payload, messages, or nonce and padding.
    bytes: &'a [u8],
    /// The payload checksum that remains to be verified.
    crc: Option<u32>,
}

fn unseal<'a>(
    ring: &KeyRing,
    header: &Header,
    datagram: &'a mut [u8],
    to: Option<&mut [u8]>,
) -> Result<AuthenticatedParts<'a>, Reject> {
    let generation = ring.get(header.number / KEY_UPDATE_PACKETS).ok_or(Reject::Number)?;
    if !header.sealed || header.phase != generation.phase() {
        return Err(Reject::Flags);
    }
    let clear = if header.kind == Kind::Data { DATA_HEADER_BYTES } else { HEADER_BYTES };
    let parts = match to {
        Some(to) => generation.open_into(header.number, datagram, clear, to).map(|clear| (clear, &[][..])),
        None => generation.open(header.number, datagram, clear),
    };
    let (clear, bytes) = parts.ok_or(Reject::Forged)?;
    Ok(AuthenticatedParts { clear, bytes, crc: None })
}

fn verify<'a>(
    trusted: &MacKeys,
    header: &Header,
    datagram: &'a [u8],
) -> Result<AuthenticatedParts<'a>, Reject> {
    if header.sealed || header.phase {
        return Err(Reject::Flags);
    }
    if header.kind != Kind::Data {
        let (clear, rest) = datagram.split_at(HEADER_BYTES);
        let bytes = &rest[..rest.len() - TAG_BYTES];
        return if trusted.verify(datagram) {
            Ok(AuthenticatedParts { clear, bytes, crc: None })
        } else {
            Err(Reject::Forged)
        };
    }
    let (clear, bytes) = datagram.split_at(DATA_OVERHEAD_BYTES);
    let (plain, _) = PlainBytes::ref_from_prefix(&clear[DATA_HEADER_BYTES..]).map_err(|_| Reject::Length)?;
    if velo_simd::crc32c(&clear[..HEADER_CRC_BYTES]) != plain.header_crc.get()
        || !trusted.token_matches(&plain.token)
    {
        return Err(Reject::Forged);
    }
    Ok(AuthenticatedParts { clear, bytes, crc: Some(plain.payload_crc.get()) })
}

/// Parses the nonce of a PROBE or PROBED, and checks that the padding is zero.
fn parse_nonce(bytes: &[u8]) -> Result<u64, ProtocolError> {
    let bad = |field| ProtocolError::Field { frame: "probe", field };
    let (nonce, padding) = U64::ref_from_prefix(bytes).map_err(|_| bad("length"))?;
    if velo_simd::is_zero(padding) { Ok(nonce.get()) } else { Err(bad("padding")) }
}
