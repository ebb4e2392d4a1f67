//! One simulated node: its fabric, its data source, its reads, and a model of their expected results.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use velo_fabric::pool::Pool;
use velo_fabric::rdma::Rdma;
use velo_fabric::source::{DataSource, LoadRequest, LoadResponse, Loaded, LoadedBytes, RequestId};
use velo_fabric::{Completion, Fabric, PathId, Read, ReadError, ReadKind, Refusal};
use velo_object::{BlobId, NodeId};
use velo_simulation::rdma::{Device, Network};

use super::random::Random;

/// Maximum length of a read.
const PIECE: u32 = 1_500;
/// The number of pieces of the blob.
pub const PIECES: u64 = 200;
const BLOB: BlobId = BlobId::from_bytes([7; 32]);

/// Returns a range of the blob.
fn content(offset: u64, len: u32) -> &'static [u8] {
    static CONTENT: LazyLock<Vec<u8>> = LazyLock::new(|| {
        (0..PIECES * u64::from(PIECE))
            .map(|at| (at.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8)
            .collect()
    });
    &CONTENT[offset as usize..][..len as usize]
}

fn len_of(piece: u64) -> u32 {
    1 + (piece as u32 * 131) % PIECE
}

/// State that all data sources share with the run.
#[derive(Default)]
pub struct SharedState {
    pub now_ns: AtomicU64,
    /// Number of pending requests.
    pub waiting: AtomicU64,
    /// Number of times that leased memory was reused.
    pub misused: AtomicU64,
}

/// A data source with a small pool, which checks that no buffer is reused while it is leased.
pub struct TestSource {
    pub pool: Pool,
    pub network: Network,
    pub shared: Arc<SharedState>,
    pub waiting: VecDeque<(u64, LoadRequest)>,
    pub load_ns: u64,
    pub refuse_one_in: u64,
    pub random: Random,
}

impl DataSource for TestSource {
    fn request(&mut self, request: LoadRequest) -> Result<(), LoadRequest> {
        if self.random.one_in(50) {
            return Err(request);
        }
        self.waiting.push_back((self.shared.now_ns.load(Ordering::Relaxed) + self.load_ns, request));
        self.shared.waiting.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn poll(&mut self, callback: &mut dyn FnMut(LoadResponse)) -> usize {
        let now = self.shared.now_ns.load(Ordering::Relaxed);
        let mut count = 0;
        while let Some((at, request)) = self.waiting.front().copied()
            && at <= now
        {
            // Without a free buffer, the request keeps waiting.
            let Some(mut buffer) = self.pool.take() else { break };
            let result = if self.random.one_in(self.refuse_one_in) {
                Err(Refusal::NotHere)
            } else {
                if self.network.leased().contains(&(buffer.as_ref().as_ptr() as usize)) {
                    self.shared.misused.fetch_add(1, Ordering::Relaxed);
                }
                buffer.set_len(request.len as usize);
                buffer.as_mut().copy_from_slice(content(request.offset_bytes, request.len));
                Ok(Loaded { bytes: LoadedBytes::Buffer(buffer), len: request.len, lease: Box::new(()) })
            };
            self.waiting.pop_front();
            self.shared.waiting.fetch_sub(1, Ordering::Relaxed);
            count += 1;
            callback(LoadResponse { id: request.id, result });
        }
        count
    }

    fn release(&mut self, id: RequestId) {
        let before = self.waiting.len();
        self.waiting.retain(|(_, request)| request.id != id);
        self.shared.waiting.fetch_sub((before - self.waiting.len()) as u64, Ordering::Relaxed);
    }

    fn sent(&mut self, _: NodeId, _: u64) {}
}

/// A fabric with its wanted and received pieces.
pub struct Node {
    pub fabric: Rdma<Device>,
    /// The buffers for reads.
    pub pool: Pool,
    pub paths: Vec<PathId>,
    pub wanted: VecDeque<u64>,
    /// The piece of each outstanding read.
    outstanding: BTreeMap<(PathId, u64), u64>,
    cancelled: BTreeSet<(PathId, u64)>,
    done: BTreeSet<u64>,
    /// Pieces that fell back to another fabric, because no path was left or too many attempts failed.
    pub fallbacks: u64,
    /// No path will be opened any more.
    pub fallback_only: bool,
    tries: BTreeMap<u64, u32>,
    next_tag: u64,
    pub cancel_one_in: u64,
    /// Maximum concurrent leases of the peer.
    pub max_leases: usize,
    pub closed: u64,
}

impl Node {
    pub fn new(fabric: Rdma<Device>, pool: Pool, wanted: u64, cancel_one_in: u64, max_leases: usize) -> Self {
        Self {
            fabric,
            pool,
            paths: Vec::new(),
            wanted: (0..wanted).collect(),
            outstanding: BTreeMap::new(),
            cancelled: BTreeSet::new(),
            done: BTreeSet::new(),
            fallbacks: 0,
            fallback_only: false,
            tries: BTreeMap::new(),
            next_tag: 0,
            cancel_one_in,
            max_leases,
            closed: 0,
        }
    }

    /// Posts as many reads as possible, and sometimes cancels one.
    pub fn post(&mut self, random: &mut Random) -> Result<(), String> {
        while let Some(piece) = self.wanted.front().copied() {
            let tries = self.tries.get(&piece).copied().unwrap_or(0);
            if (self.paths.is_empty() && self.fallback_only) || tries > 5 {
                self.wanted.pop_front();
                self.fallbacks += 1;
                self.got(piece)?;
                continue;
            }
            if self.paths.is_empty() {
                break;
            }
            let path = random.pick(&self.paths);
            let Some(mut buffer) = self.pool.take() else { break };
            buffer.as_mut()[..PIECE as usize].fill(0xee);
            self.next_tag += 1;
            let tag = self.next_tag;
            let len = len_of(piece);
            let offset_bytes = piece * u64::from(PIECE);
            let read = Read { tag, blob: BLOB, read_kind: ReadKind::Blob, offset_bytes, len, buffer };
            if self.fabric.post_read(path, read).is_err() {
                break;
            }
            self.wanted.pop_front();
            self.outstanding.insert((path, tag), piece);
        }
        // Cancel a read in any state.
        if !self.outstanding.is_empty() && random.one_in(self.cancel_one_in) {
            let which = random.below(self.outstanding.len() as u64) as usize;
            if let Some((path, tag)) = self.outstanding.keys().nth(which).copied() {
                self.fabric.cancel(path, tag);
                self.cancelled.insert((path, tag));
            }
        }
        Ok(())
    }

    fn got(&mut self, piece: u64) -> Result<(), String> {
        if self.done.insert(piece) { Ok(()) } else { Err(format!("piece {piece} is there twice")) }
    }

    pub fn take(&mut self, completion: Completion) -> Result<(), String> {
        match completion {
            Completion::Read { path, tag, buffer, result } => {
                let piece = self.outstanding.remove(&(path, tag));
                let piece = piece.ok_or_else(|| format!("read {tag} of path {path} ended twice"))?;
                let cancelled = self.cancelled.remove(&(path, tag));
                // A cancelled read never succeeds, because earlier successes were already collected.
                if if cancelled { result.is_ok() } else { result == Err(ReadError::Cancelled) } {
                    return Err(format!("cancelled: {cancelled}, and it ended with {result:?}"));
                }
                match result {
                    Ok(len) => {
                        if len != len_of(piece) || buffer.as_ref() != content(piece * u64::from(PIECE), len) {
                            return Err(format!("piece {piece} is not what was lent"));
                        }
                        self.got(piece)?;
                    }
                    Err(error) => {
                        if error != ReadError::Cancelled {
                            *self.tries.entry(piece).or_default() += 1;
                        }
                        self.wanted.push_back(piece);
                    }
                }
            }
            Completion::PathClosed { path, .. } => {
                if self.outstanding.keys().any(|(of, _)| *of == path) {
                    return Err(format!("path {path} closed before its reads"));
                }
                self.paths.retain(|of| *of != path);
                self.closed += 1;
            }
            Completion::PathValidated { .. } => {}
        }
        Ok(())
    }

    pub fn is_done(&self) -> bool {
        self.wanted.is_empty() && self.outstanding.is_empty()
    }

    pub fn pieces(&self) -> u64 {
        self.done.len() as u64
    }

    /// Describes the state, for the report of a hang.
    pub fn state(&self) -> String {
        format!(
            "{} wanted, {} asked for, {} paths of {}",
            self.wanted.len(),
            self.outstanding.len(),
            self.paths.len(),
            self.fabric.paths()
        )
    }
}
