//! A faulty peer that serves one blob slowly or incorrectly. It has a TCP fabric but no store.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_fabric::tcp::{Tcp, TcpOptions, TcpPath};
use velo_fabric::{Fabric, ReadKind, Refusal, Serve, Served, ServedContent};
use velo_object::{BlobId, NodeId, Outboard, OutboardBuilder, PIECE_BYTES, PieceSet, Pieces, chaining_value};
use velod::engine::Peers;
use velod::session::{PeerMessage, SessionEvent};

use crate::network::{FakeSessions, Network, node_id};

pub enum Fault {
    /// Pauses between pieces.
    Slow(Duration),
    /// Refuses all reads after this many pieces.
    RefuseAfter(u32),
    /// Serves these bytes instead of the blob.
    Content(Vec<u8>),
    /// Claims half the size, with an outboard in which each pair of chaining values is merged.
    HalfOutboard,
    /// Claims 1024 times the size, with an outboard of the chaining values of 1 KiB chunks.
    ChunksOutboard,
    /// Claims this size.
    Size(u64),
}

pub struct FaultyPeer {
    pub id: NodeId,
    network: Network,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

struct FaultyServe {
    blob: BlobId,
    content: Vec<u8>,
    outboard: Vec<u8>,
    pause: Option<Duration>,
    next: Mutex<Instant>,
    left: AtomicU32,
}

impl Serve for FaultyServe {
    fn serve(
        &self,
        _: NodeId,
        blob: &BlobId,
        description: ReadKind,
        range: Range<u64>,
    ) -> Result<Served, Refusal> {
        if *blob != self.blob {
            return Err(Refusal::NotHere);
        }
        let from = match description {
            ReadKind::Blob | ReadKind::Compressed | ReadKind::CodedFast | ReadKind::CodedDense => {
                &self.content
            }
            ReadKind::Outboard => &self.outboard,
        };
        let end = (range.end as usize).min(from.len());
        let bytes =
            from.get(range.start as usize..end).filter(|bytes| !bytes.is_empty()).ok_or(Refusal::NotHere)?;
        let is_piece = description != ReadKind::Outboard;
        if is_piece
            && self.left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_err()
        {
            return Err(Refusal::Refused);
        }
        if is_piece && let Some(pause) = self.pause {
            let mut next = self.next.lock();
            let now = Instant::now();
            if now < *next {
                // A long pause stalls the whole fabric.
                std::thread::sleep((*next - now).min(Duration::from_secs(2)));
            }
            *next = Instant::now() + pause;
        }
        let len = bytes.len() as u32;
        Ok(Served { content: ServedContent::Bytes(bytes.to_vec().into()), len, lease: Box::new(()) })
    }

    fn sent(&self, _: NodeId, _: u64) {}
}

fn outboard_of(content: &[u8]) -> Outboard {
    let pieces = Pieces::new(content.len() as u64);
    let mut builder = OutboardBuilder::new(content.len() as u64);
    for index in 0..pieces.count() {
        let range = pieces.range(index);
        builder.set(index, chaining_value(index, &content[range.start as usize..range.end as usize]));
    }
    builder.finish()
}

/// Forges an outboard for half the size by merging pairs of chaining values. It has the same root.
fn half(outboard: &Outboard) -> Outboard {
    use blake3::hazmat::{Mode, merge_subtrees_non_root};
    let values = outboard.values().as_chunks::<2>().0.iter();
    let merged = values.map(|[left, right]| merge_subtrees_non_root(left, right, Mode::Hash)).collect();
    Outboard::from_values(outboard.id(), outboard.size_bytes() / 2, merged).expect("it merges to the root")
}

/// Forges an outboard for 1024 times the size from the chaining values of 1 KiB chunks. It has the same root.
fn chunks(id: BlobId, content: &[u8]) -> Outboard {
    use blake3::hazmat::HasherExt;
    let value = |(at, chunk): (usize, &[u8])| {
        blake3::Hasher::new().set_input_offset(at as u64 * 1024).update(chunk).finalize_non_root()
    };
    let values = content.chunks(1024).enumerate().map(value).collect();
    Outboard::from_values(id, content.len() as u64 * 1024, values).expect("it merges to the root")
}

impl FaultyPeer {
    pub fn start(network: &Network, number: u8, content: &[u8], fault: Fault) -> Self {
        let id = node_id(number);
        let mut outboard = outboard_of(content);
        let blob = outboard.id();
        let mut content = content.to_vec();
        let mut pause = None;
        let mut left = AtomicU32::new(u32::MAX);
        match &fault {
            Fault::RefuseAfter(pieces) => left = AtomicU32::new(*pieces),
            Fault::Slow(every) => pause = Some(*every),
            Fault::Content(corrupt) => content.clone_from(corrupt),
            Fault::HalfOutboard => outboard = half(&outboard),
            Fault::ChunksOutboard => outboard = chunks(blob, &content),
            Fault::Size(_) => {}
        }
        let size_bytes = if let Fault::Size(stated) = fault { stated } else { outboard.size_bytes() };
        let next = Mutex::new(Instant::now());
        let serve = FaultyServe { blob, content, outboard: outboard.encode(), pause, next, left };
        let (events, inbox) = mpsc::channel();
        network.join(id, Arc::new(move |event| drop(events.send(event))));
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let peers = FakeSessions { network: network.clone(), node: id };
        let thread = std::thread::spawn(move || {
            let mut fabric = Tcp::new(TcpOptions::default(), Arc::new(serve)).expect("descriptors");
            let mut completions = Vec::new();
            let mut path = 0;
            while !stopped.load(Ordering::Relaxed) {
                for event in inbox.try_iter() {
                    match event {
                        SessionEvent::Stream { node, stream } => {
                            path += 1;
                            let path = TcpPath { id: path, peer: node, stream: stream.tcp, tls: stream.tls };
                            fabric.add_path(path).expect("a good stream");
                        }
                        SessionEvent::Message { node, message: PeerMessage::Interest { blobs } } => {
                            for requested in blobs {
                                let message = if requested == blob {
                                    let count = size_bytes.div_ceil(PIECE_BYTES);
                                    let have = PieceSet::full(count);
                                    let holes = PieceSet::new(count);
                                    PeerMessage::Have { blob, size_bytes: Some(size_bytes), have, holes }
                                } else {
                                    PeerMessage::HaveNot { blob: requested }
                                };
                                peers.send(node, message);
                            }
                        }
                        _ => {}
                    }
                }
                if fabric.poll(Instant::now(), &mut completions) == 0 {
                    std::thread::sleep(Duration::from_micros(200));
                }
            }
        });
        Self { id, network: network.clone(), stop, thread: Some(thread) }
    }
}

impl Drop for FaultyPeer {
    fn drop(&mut self) {
        self.network.leave(self.id);
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
