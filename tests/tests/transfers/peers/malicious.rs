//! A malicious provider that claims half the size of a blob, with a shorter outboard that still hashes to its
//! id.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::TryRecvError;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use velo_fabric::tcp::{Tcp, TcpOptions, TcpPath};
use velo_fabric::{Fabric, ReadKind, Refusal, Serve, Served, ServedContent};
use velo_object::{BlobId, NodeId, Outboard, OutboardBuilder, PieceSet, Pieces, chaining_value};
use velo_tests::{Cluster, Node};
use velod::session::{PeerMessage, SessionEvent};

use super::peer::Peer;

struct ForgedBlob {
    blob: BlobId,
    content: Vec<u8>,
    outboard: Vec<u8>,
}

impl Serve for ForgedBlob {
    fn serve(&self, _: NodeId, blob: &BlobId, kind: ReadKind, range: Range<u64>) -> Result<Served, Refusal> {
        let from = match kind {
            _ if *blob != self.blob => return Err(Refusal::NotHere),
            ReadKind::Blob | ReadKind::Compressed | ReadKind::CodedFast | ReadKind::CodedDense => {
                &self.content
            }
            ReadKind::Outboard => &self.outboard,
        };
        let end = (range.end as usize).min(from.len());
        let bytes =
            from.get(range.start as usize..end).filter(|bytes| !bytes.is_empty()).ok_or(Refusal::NotHere)?;
        Ok(Served {
            content: ServedContent::Bytes(bytes.to_vec().into()),
            len: bytes.len() as u32,
            lease: Box::new(()),
        })
    }

    fn sent(&self, _: NodeId, _: u64) {}
}

/// Builds an outboard from the parent nodes of each pair of pieces.
fn half(content: &[u8]) -> Outboard {
    use blake3::hazmat::{Mode, merge_subtrees_non_root};
    let pieces = Pieces::new(content.len() as u64);
    let mut builder = OutboardBuilder::new(content.len() as u64);
    for index in 0..pieces.count() {
        let range = pieces.range(index);
        builder.set(index, chaining_value(index, &content[range.start as usize..range.end as usize]));
    }
    let whole = builder.finish();
    let pairs = whole.values().as_chunks::<2>().0.iter();
    let merged = pairs.map(|[left, right]| merge_subtrees_non_root(left, right, Mode::Hash)).collect();
    Outboard::from_values(whole.id(), whole.size_bytes() / 2, merged).expect("it merges to the root")
}

/// The provider, which serves until it is dropped.
pub struct MaliciousProvider {
    pub id: NodeId,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl MaliciousProvider {
    /// Connects to `victim` and offers `content`, which must have an even number of pieces.
    pub fn start(cluster: &Cluster, victim: &Node, content: Vec<u8>) -> Self {
        let mut peer = Peer::new(cluster, false);
        peer.connect(victim);
        let outboard = half(&content);
        let lie = ForgedBlob { blob: outboard.id(), content, outboard: outboard.encode() };
        let id = peer.id;
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || serve(&peer, lie, outboard.size_bytes(), &stopped));
        Self { id, stop, thread: Some(thread) }
    }
}

impl Drop for MaliciousProvider {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn serve(peer: &Peer, lie: ForgedBlob, size_bytes: u64, stopped: &AtomicBool) {
    let blob = lie.blob;
    let mut fabric = Tcp::new(TcpOptions::default(), Arc::new(lie)).expect("descriptors");
    let mut completions = Vec::new();
    let mut path = 0;
    while !stopped.load(Ordering::Relaxed) {
        match peer.events.try_recv() {
            Ok(SessionEvent::Stream { node, stream }) => {
                path += 1;
                let path = TcpPath { id: path, peer: node, stream: stream.tcp, tls: stream.tls };
                fabric.add_path(path).expect("a good stream");
            }
            Ok(SessionEvent::Message { node, message: PeerMessage::Interest { blobs } }) => {
                let count = Pieces::new(size_bytes).count();
                for requested in blobs {
                    let have = PieceSet::full(count);
                    let holes = PieceSet::new(count);
                    let response = match requested == blob {
                        true => PeerMessage::Have { blob, size_bytes: Some(size_bytes), have, holes },
                        false => PeerMessage::HaveNot { blob: requested },
                    };
                    peer.sessions.send(node, response);
                }
            }
            Ok(_) => {}
            Err(TryRecvError::Empty) => {
                if fabric.poll(Instant::now(), &mut completions) == 0 {
                    std::thread::sleep(Duration::from_micros(200));
                }
            }
            Err(TryRecvError::Disconnected) => return,
        }
    }
}
