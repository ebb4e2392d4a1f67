//! Echoes on the gossip port, which show whether datagrams of some size reach a member.
//!
//! A datagram is `b"VGE1"`, the key's epoch (u32, little-endian), a keyed BLAKE3 hash of the rest (32 bytes),
//! an [`Echo`] in postcard, and padding. Nothing is decoded before the hash is verified. A reply is never
//! larger than its request, so replays cannot amplify traffic.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use velo_object::NodeId;

use super::{GossipKey, Keyring};

const MAGIC: &[u8; 4] = b"VGE1";
const HEADER_BYTES: usize = 40;
/// The largest packet that is tested: a jumbo frame.
pub const MAX_ECHO_BYTES: u16 = 9000;

/// A request or its reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Echo {
    /// The member that is tested. Another one that has taken over its address does not reply.
    pub target: NodeId,
    /// Pairs the reply with the request.
    pub sequence: u64,
    /// The direction.
    pub kind: EchoKind,
}

/// The direction of an [`Echo`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EchoKind {
    /// Requests a reply at this address, or else at the datagram's source.
    Request(Option<SocketAddr>),
    /// Confirms a request.
    Reply,
}

fn authenticate(key: &GossipKey, body: &[u8]) -> blake3::Hash {
    blake3::keyed_hash(&blake3::derive_key("velo 2026-12 gossip echo", &key.key), body)
}

impl Echo {
    /// Encodes a datagram of at least `min_bytes`. Returns `None` without a key.
    pub fn seal(&self, keyring: &Keyring, min_bytes: usize) -> Option<Vec<u8>> {
        let key = keyring.current()?;
        let mut body = postcard::to_vec(self).ok()?;
        body.resize(body.len().max(min_bytes.saturating_sub(HEADER_BYTES)), 0);
        Some([&MAGIC[..], &key.epoch.to_le_bytes(), authenticate(key, &body).as_bytes(), &body].concat())
    }

    /// Decodes a datagram. Returns `None` unless it is an echo from a member.
    pub fn open(keyring: &Keyring, datagram: &[u8], now_ms: u64) -> Option<Self> {
        let (epoch, rest) = datagram.strip_prefix(MAGIC)?.split_first_chunk()?;
        let (hash, body) = rest.split_first_chunk::<32>()?;
        let key = keyring.by_epoch(u32::from_le_bytes(*epoch), now_ms)?;
        // The comparison of a `Hash` takes constant time.
        (authenticate(key, body) == *hash).then(|| postcard::from_bytes(body).ok())?
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::signed::tests::signer;

    fn keyring(key: u8) -> Keyring {
        let authority = signer();
        let mut keyring = Keyring::default();
        let key =
            authority.sign(&GossipKey { cluster: [0; 32], epoch: 1, revoked_serial: 0, key: [key; 32] });
        assert!(keyring.merge(&key, &[0; 32], authority.public(), 0, 0));
        keyring
    }

    #[test]
    fn only_complete_echoes_of_members_are_accepted() {
        let ours = keyring(1);
        let theirs = keyring(2);
        let echo = Echo { target: NodeId::from_bytes([7; 32]), sequence: 5, kind: EchoKind::Request(None) };
        let datagram = echo.seal(&ours, 200).expect("a key");
        assert_eq!(&datagram[..8], b"VGE1\x01\0\0\0");
        assert_eq!(datagram[HEADER_BYTES..], [&[7; 32][..], &[5], &[0; 127]].concat());
        assert_eq!((Echo::open(&ours, &datagram, 0), Echo::open(&theirs, &datagram, 0)), (Some(echo), None));
        for at in 0..datagram.len() {
            let mut changed = datagram.clone();
            changed[at] ^= 1;
            assert_eq!((Echo::open(&ours, &changed, 0), Echo::open(&ours, &datagram[..at], 0)), (None, None));
        }
        let size = |echo: Echo| echo.seal(&ours, 0).expect("a key").len();
        assert!(size(Echo { kind: EchoKind::Reply, ..echo }) <= size(echo));
    }
}
