//! The session protocol: frames over TLS, each a little-endian u32 length and that many bytes of postcard.
//!
//! The dialling side sends [`Frame::Hello`]. The other side responds with its own hello, or with
//! [`Frame::Refuse`] and closes. After that either side may send other frames at any time. Every version can
//! decode a hello, so a version mismatch is reported with both numbers. `golden/` has the bytes of each
//! frame.

use std::io;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use velo_object::{Failure, NodeId};

use super::PeerMessage;
use super::routes::Route;

/// Version of the session protocol.
pub(super) const VERSION: u32 = 4;
/// Maximum frame size: a call of 4 MiB plus its framing.
pub(super) const MAX_FRAME_BYTES: usize = (4 << 20) + (64 << 10);
/// The largest first frame of a session.
pub(super) const MAX_HELLO_BYTES: usize = 4 << 10;
/// The receive buffer grows in steps of this size, so that a length prefix alone cannot cause a large
/// allocation.
const STEP_BYTES: usize = 256 << 10;

/// The sender's identity and addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) version: u32,
    pub(super) cluster: [u8; 32],
    pub(super) node: NodeId,
    /// Chosen at random when velod starts. A new value indicates a restart.
    pub(super) boot: u64,
    /// Listen addresses. An unspecified address means the source address of the connection.
    pub(super) listen: Vec<SocketAddr>,
    /// Whether the sender declares its network trusted. Data streams are unencrypted only if both sides do.
    pub(super) trusted: bool,
}

/// The random number that ties a new connection to a [`CircuitRequest`].
pub(super) type Token = [u8; 16];

/// A request to accept a circuit, or to extend it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CircuitRequest {
    pub(super) token: Token,
    /// The nodes before the sender, starting with the origin.
    pub(super) trail: Vec<NodeId>,
    /// The nodes after the receiver, ending with the target.
    pub(super) route: Vec<NodeId>,
}

/// The reason for refusing a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Refusal {
    /// A session exists already, or the sender's own dial has precedence.
    Duplicate,
    /// The session limit is reached.
    Full,
    /// Another version of the protocol.
    Version,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Frame {
    Hello(Hello),
    Refuse(Refusal),
    Message(PeerMessage),
    /// A request to the receiver's control service.
    Call {
        seq: u64,
        #[serde(with = "serde_bytes")]
        payload: Vec<u8>,
    },
    Reply {
        seq: u64,
        #[serde(with = "velo_socket::bulk::reply")]
        reply: Result<Vec<u8>, Failure>,
    },
    /// Requests that the receiver opens this many data streams, because the sender cannot connect to it.
    OpenStreams(u8),
    Ping,
    Pong,
    /// Replaces the sender's routes. This frame and the following ones need the extended ALPN.
    Routes(Vec<Route>),
    /// Requests a circuit. An empty reply accepts it.
    Circuit {
        seq: u64,
        request: CircuitRequest,
    },
    /// Reserves time on the link from a zone. The reply is the delay in microseconds, as a little-endian u64.
    Reserve {
        seq: u64,
        zone: String,
        duration_us: u64,
    },
    /// Whether the sender is about to stop, and should be a source only as a last resort.
    Drained(bool),
    /// Offers to end the session because it is idle. An empty reply accepts.
    Retire {
        seq: u64,
    },
}

impl Frame {
    /// Encodes the frame with its length prefix.
    pub(super) fn encode(&self) -> Result<Vec<u8>, io::Error> {
        let mut bytes = postcard::serialize_with_flavor(self, vec![0; 4]).map_err(io::Error::other)?;
        let len = bytes.len() - 4;
        if len > MAX_FRAME_BYTES {
            return Err(io::Error::other(format!(
                "a message of {len} bytes is larger than {MAX_FRAME_BYTES}"
            )));
        }
        bytes[..4].copy_from_slice(&(len as u32).to_le_bytes());
        Ok(bytes)
    }
}

/// Reads a length and that many bytes.
pub(super) async fn read_bytes(
    reader: &mut (impl AsyncRead + Unpin),
    max_bytes: usize,
) -> Result<Vec<u8>, io::Error> {
    let len = reader.read_u32_le().await? as usize;
    if len > max_bytes {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("message too large: {len} bytes")));
    }
    let mut bytes = Vec::new();
    while bytes.len() < len {
        let offset = bytes.len();
        bytes.resize(len.min(offset + STEP_BYTES), 0);
        reader.read_exact(&mut bytes[offset..]).await?;
    }
    Ok(bytes)
}

/// Writes a length and these bytes.
pub(super) async fn write_bytes(
    writer: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
) -> Result<(), io::Error> {
    let len = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    writer.write_all(&len.to_le_bytes()).await?;
    writer.write_all(bytes).await?;
    writer.flush().await
}

/// Reads a frame of at most `max_bytes` bytes.
pub(super) async fn read_frame(
    reader: &mut (impl AsyncRead + Unpin),
    max_bytes: usize,
) -> Result<Frame, io::Error> {
    let bytes = read_bytes(reader, max_bytes).await?;
    match postcard::take_from_bytes(&bytes) {
        Ok((frame, [])) => Ok(frame),
        Ok(_) => Err(io::Error::new(io::ErrorKind::InvalidData, "trailing bytes after a message")),
        Err(_) => Err(io::Error::new(io::ErrorKind::InvalidData, "a message cannot be decoded")),
    }
}

/// Writes and flushes a frame.
pub(super) async fn write_frame(
    writer: &mut (impl AsyncWrite + Unpin),
    frame: &Frame,
) -> Result<(), io::Error> {
    writer.write_all(&frame.encode()?).await?;
    writer.flush().await
}

#[cfg(test)]
mod tests {
    use velo_object::{BlobId, PieceSet};

    use super::super::paths::*;
    use super::super::rails::{AcceptedPair, OfferedPair, PairEnd};
    use super::*;

    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_current_thread().build().expect("a runtime")
    }

    #[test]
    fn frames_round_trip() {
        let blob = BlobId::of(b"x");
        let messages = [
            PeerMessage::Interest { blobs: vec![blob; 3] },
            PeerMessage::Have {
                blob,
                size_bytes: None,
                have: PieceSet::full(1000),
                holes: PieceSet::new(1000),
            },
            PeerMessage::HaveNot { blob },
            PeerMessage::HaveMore { blob, pieces: vec![(1, true), (u64::MAX, false)] },
            PeerMessage::Done { blobs: Vec::new() },
        ];
        let mut frames: Vec<Frame> = messages.into_iter().map(Frame::Message).collect();
        frames.extend([
            Frame::Refuse(Refusal::Full),
            Frame::Call { seq: u64::MAX, payload: vec![1; 300] },
            Frame::Reply { seq: 0, reply: Err(Failure::busy("é")) },
            Frame::OpenStreams(3),
            Frame::Ping,
            Frame::Pong,
        ]);
        let wire: Vec<u8> = frames.iter().flat_map(|frame| frame.encode().expect("encode")).collect();
        runtime().block_on(async {
            let mut wire = &wire[..];
            for frame in &frames {
                assert_eq!(&read_frame(&mut wire, MAX_FRAME_BYTES).await.expect("a frame"), frame);
            }
            assert!(read_frame(&mut wire, MAX_FRAME_BYTES).await.is_err(), "the end");
        });
        assert!(Frame::Call { seq: 0, payload: vec![0; MAX_FRAME_BYTES] }.encode().is_err());
    }

    fn golden(version: u32) -> std::path::PathBuf {
        let name = format!("src/session/golden/session.v{version}");
        std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
    }

    /// The hello and the refusals of version 1 stay compatible, so that such a node learns why it is refused.
    #[test]
    fn hello_and_refusals_are_compatible_with_version_1() {
        let lines = std::fs::read_to_string(golden(1)).expect("the golden file");
        let line = |index: usize| {
            let line = lines.lines().nth(index).expect("a line");
            let byte = |index| u8::from_str_radix(&line[index..index + 2], 16).expect("two digits");
            (0..line.len()).step_by(2).map(byte).collect::<Vec<_>>()
        };
        runtime().block_on(async {
            let hello = read_frame(&mut &line(0)[..], MAX_HELLO_BYTES).await.expect("a frame");
            assert!(matches!(hello, Frame::Hello(hello) if hello.version == 1 && hello.listen.len() == 2));
        });
        for (index, refusal) in [(1, Refusal::Duplicate), (2, Refusal::Full), (3, Refusal::Version)] {
            assert_eq!(Frame::Refuse(refusal).encode().expect("encode"), line(index));
        }
    }

    /// Version 4 of every frame, byte by byte: `golden/session.v4` never changes. `VELO_GOLDEN=write` writes
    /// it if it is missing.
    #[test]
    fn every_frame_has_the_bytes_of_version_4() {
        let blob = BlobId::of(b"golden");
        let node = NodeId::from_bytes([0xa5; 32]);
        let listen = ["192.0.2.1:7440", "[2001:db8::1]:1"].map(|text| text.parse().expect("an address"));
        let hello = Hello {
            version: VERSION,
            cluster: [7; 32],
            node,
            boot: 300,
            listen: listen.to_vec(),
            trusted: true,
        };
        let ends: Vec<_> =
            (0x100..).zip(listen).map(|(number, address)| PathEnd { number, address }).collect();
        let protections =
            [PathProtection::Trusted, PathProtection::Aes128Gcm, PathProtection::ChaCha20Poly1305];
        let packets = |kind| {
            let protections = protections.to_vec();
            let ends = ends.clone();
            OfferedFabric::Packets(OfferedPackets { kind, datagram_max_bytes: 1472, protections, ends })
        };
        let mut fabrics = [PacketKind::Udp, PacketKind::Xdp, PacketKind::Dpdk].map(packets).to_vec();
        let end = PairEnd { number: 0x12_3456, sequence: 0x65_4321, mtu: 5, lid: 300, reads_in: 16 };
        fabrics.push(OfferedFabric::Rdma(vec![OfferedPair { end, addresses: vec![[1; 16], [2; 16]] }]));
        let accept = |fabric| {
            let accept = PathAccept { offer: 300, fabric };
            Frame::Message(PeerMessage::Paths(PathMessage::Accept(accept)))
        };
        let accepted_packets = AcceptedFabric::Packets(AcceptedPackets {
            kind: PacketKind::Xdp,
            datagram_max_bytes: 8952,
            protection: PathProtection::ChaCha20Poly1305,
            ends: ends.clone(),
        });
        let accepted_pairs = vec![AcceptedPair { offer_index: 0, to: [2; 16], end, from: [3; 16] }];
        let refuse = |reason| Frame::Message(PeerMessage::Paths(PathMessage::Refuse { offer: 300, reason }));
        let frames = [
            Frame::Hello(hello),
            Frame::Refuse(Refusal::Duplicate),
            Frame::Refuse(Refusal::Full),
            Frame::Refuse(Refusal::Version),
            Frame::Message(PeerMessage::Interest { blobs: vec![blob; 2] }),
            Frame::Message(PeerMessage::Have {
                blob,
                size_bytes: Some(3 << 20),
                have: PieceSet::full(3),
                holes: PieceSet::new(3),
            }),
            Frame::Message(PeerMessage::HaveNot { blob }),
            Frame::Message(PeerMessage::HaveMore { blob, pieces: vec![(1, true), (u64::MAX, false)] }),
            Frame::Message(PeerMessage::Done { blobs: vec![blob] }),
            Frame::Call { seq: 1, payload: vec![1, 2, 3] },
            Frame::Reply { seq: 1, reply: Ok(vec![4]) },
            Frame::Reply { seq: 2, reply: Err(Failure::decode("no")) },
            Frame::OpenStreams(4),
            Frame::Ping,
            Frame::Pong,
            Frame::Message(PeerMessage::Paths(PathMessage::Offer(PathOffer { offer: 300, fabrics }))),
            accept(accepted_packets),
            accept(AcceptedFabric::Rdma(accepted_pairs)),
            refuse(PathRefusal::NoneInCommon),
            refuse(PathRefusal::Crossed),
            refuse(PathRefusal::TooSoon),
            refuse(PathRefusal::Full),
        ];
        let encoded: String = frames
            .iter()
            .map(|frame| frame.encode().expect("encode").iter().map(|byte| format!("{byte:02x}")).collect())
            .map(|line: String| line + "\n")
            .collect();
        let path = golden(4);
        if std::env::var_os("VELO_GOLDEN").is_some_and(|value| value == "write") && !path.exists() {
            std::fs::write(&path, &encoded).expect("the folder can be written");
        }
        let golden = std::fs::read_to_string(&path).expect("the golden file");
        for ((encoded, golden), frame) in encoded.lines().zip(golden.lines()).zip(&frames) {
            assert_eq!(encoded, golden, "encoding differs from version 4: {frame:?}");
        }
        assert_eq!(encoded, golden, "a frame was added: add its line to the file");
    }

    #[test]
    fn extended_frames_keep_their_bytes() {
        let node = NodeId::from_bytes([7; 32]);
        let request = CircuitRequest { token: [9; 16], trail: Vec::new(), route: vec![node] };
        let routes = vec![Route { zone: "a".to_owned(), nodes: vec![node] }];
        for (frame, bytes) in [
            (Frame::Routes(routes), [&[8, 1, 1, b'a', 1][..], &[7; 32]].concat()),
            (Frame::Circuit { seq: 2, request }, [&[9, 2][..], &[9; 16], &[0, 1], &[7; 32]].concat()),
            (Frame::Reserve { seq: 2, zone: "a".to_owned(), duration_us: 300 }, vec![10, 2, 1, b'a', 172, 2]),
            (Frame::Drained(true), vec![11, 1]),
            (Frame::Retire { seq: 2 }, vec![12, 2]),
            (
                Frame::Reply { seq: 2, reply: Err(Failure::denied("no")) },
                b"\x04\x02\x01\x0b[denied] no".to_vec(),
            ),
        ] {
            assert_eq!(frame.encode().expect("encode")[4..], bytes);
        }
    }

    #[test]
    fn garbage_is_an_error_and_no_panic() {
        let mut state = 1u32;
        let mut next = move || {
            state ^= state << 13;
            state ^= state >> 17;
            state ^= state << 5;
            state
        };
        runtime().block_on(async {
            for _ in 0..20_000 {
                let len = next() % 40;
                let mut wire = len.to_le_bytes().to_vec();
                // Prefer small bytes, which are valid tags and lengths.
                wire.extend((0..len).map(|_| if next() % 3 == 0 { next() as u8 } else { next() as u8 % 12 }));
                let _ = read_frame(&mut &wire[..], 64).await;
            }
            let huge = u32::MAX.to_le_bytes();
            assert!(read_frame(&mut &huge[..], MAX_FRAME_BYTES).await.is_err());
        });
    }
}
