//! A verifier: one thread that pops filled buffers and checks their hash. It writes a piece to a file in memory itself,
//! and leaves any other to the queue of its device. It also prepares the destinations of reads in the memory tier.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Instant;

use crossbeam_queue::SegQueue;
use velo_fabric::pool::Buffer;
use velo_fabric::ring::{Consumer, Producer, Sleeper, Waker};
use velo_fabric::{PathId, Read, ReadKind};
use velo_object::{PIECE_BYTES, Verified};
use velo_socket::Error;
use velo_store::StoreError;

use crate::coding::Decoder;
use crate::devices::{Devices, Work};
use crate::error::store_error;
use crate::landing::Preparation;
use crate::target::Target;
use crate::verifier_stats::BusyTime;

/// A command to a verifier.
#[derive(Debug)]
pub(crate) enum Check {
    /// Verify and store a received piece.
    Piece(ReceivedPiece),
    /// Check whether a piece is all zeros.
    Hole {
        tag: u64,
        target: Arc<Target>,
        index: u64,
        len: u32,
    },
    /// Prepare the destination of a read.
    Prepare(Box<UnpostedRead>, Preparation),
    Stop,
}

/// The destination of a read's buffer.
#[derive(Debug)]
pub(crate) enum OnComplete {
    /// A verifier.
    Verify { target: Arc<Target>, index: u64, piece_len: u32, read_kind: ReadKind },
    /// The engine. Used for parts of outboards.
    Collect,
}

/// A read that has its path and its buffer.
#[derive(Debug)]
pub(crate) struct UnpostedRead {
    pub(crate) path: PathId,
    pub(crate) read: Read,
    pub(crate) on_complete: OnComplete,
    pub(crate) is_background: bool,
}

/// A buffer with unverified bytes.
#[derive(Debug)]
pub(crate) struct ReceivedPiece {
    pub(crate) tag: u64,
    pub(crate) target: Arc<Target>,
    pub(crate) index: u64,
    pub(crate) buffer: Buffer,
    pub(crate) len: usize,
    /// Length of the piece. If `len` is smaller, the buffer may be coded.
    pub(crate) piece_len: usize,
    pub(crate) read_kind: ReadKind,
}

/// The result of a check, sent to the engine.
#[derive(Debug)]
pub(crate) enum Verdict {
    /// The piece is verified and stored. `is_new` is false for a duplicate.
    Good { tag: u64, target: Arc<Target>, index: u64, bytes: u32, hole: bool, is_new: bool },
    /// The piece does not match its hash.
    Bad { tag: u64 },
    /// The piece is valid but could not be stored.
    NotStored { tag: u64, target: Arc<Target>, error: Error },
    /// The piece is valid, but a cancelled read may still write to its place.
    Busy { tag: u64 },
}

/// A verifier's response to a [`Check`].
#[derive(Debug)]
pub(crate) enum Report {
    Verdict(Verdict),
    Prepared(Box<UnpostedRead>),
}

impl Report {
    /// Whether the engine may sleep until more have come.
    fn can_wait(&self) -> bool {
        match self {
            Self::Verdict(Verdict::Good { bytes, .. }) => u64::from(*bytes) == PIECE_BYTES,
            Self::Verdict(_) => false,
            Self::Prepared(_) => true,
        }
    }
}

/// The verdicts from the threads of all devices. Those come and go, so they have no rings.
#[derive(Debug)]
pub(crate) struct Written {
    pub(crate) reports: SegQueue<Report>,
    engine: Waker,
}

impl Written {
    pub(crate) fn new(engine: Waker) -> Arc<Self> {
        Arc::new(Self { reports: SegQueue::new(), engine })
    }

    pub(crate) fn send(&self, report: Report) {
        let can_wait = report.can_wait();
        self.reports.push(report);
        if can_wait { self.engine.wake_coalesced() } else { self.engine.wake() }
    }
}

/// The number of pieces that one verifier has queued or in progress. It has its own cache line.
#[derive(Debug, Default)]
#[repr(align(64))]
pub(crate) struct Backlog(AtomicUsize);

/// One worker's rings to all verifiers.
#[derive(Debug, Default)]
pub(crate) struct VerifierQueues(pub(crate) Vec<(Producer<Check>, Arc<Backlog>)>);

impl VerifierQueues {
    /// Passes a piece to the first verifier with the smallest backlog. So a light load stays on a few warm
    /// cores near the network card, and no verifier gets much more than its share of the buffers.
    pub(crate) fn submit(&mut self, piece: ReceivedPiece) {
        if let Some((ring, backlog)) = self.0.iter_mut().min_by_key(|(_, backlog)| backlog.0.load(Relaxed)) {
            backlog.0.fetch_add(1, Relaxed);
            ring.send(Check::Piece(piece), false);
        }
    }
}

#[derive(Debug)]
pub(crate) struct Verifier {
    /// From the engine and from each worker.
    pub(crate) inputs: Vec<Consumer<Check>>,
    pub(crate) verdicts: Producer<Report>,
    pub(crate) sleeper: Sleeper,
    pub(crate) busy: Arc<BusyTime>,
    pub(crate) backlog: Arc<Backlog>,
    pub(crate) devices: Arc<Devices>,
    pub(crate) written: Arc<Written>,
}

impl Verifier {
    /// Runs until it is stopped or all producers are gone. Warnings for the operator go to `note`.
    pub(crate) fn run(mut self, note: impl Fn(String)) {
        let mut decoder = Decoder::default();
        loop {
            let mut did_work = false;
            for index in 0..self.inputs.len() {
                if let Some(check) = self.inputs[index].pop() {
                    did_work = true;
                    let is_piece = matches!(check, Check::Piece(_));
                    if matches!(check, Check::Stop) {
                        return;
                    }
                    let report = self.run_check(check, &mut decoder);
                    self.backlog.0.fetch_sub(usize::from(is_piece), Relaxed);
                    if let Some(report) = report {
                        let can_wait = report.can_wait();
                        self.verdicts.send(report, can_wait);
                    }
                }
            }
            if did_work {
                continue;
            }
            if self.inputs.iter().all(Consumer::is_abandoned) && self.inputs.iter().all(Consumer::is_empty) {
                return;
            }
            let has_work = || self.inputs.iter().any(|input| !input.is_empty());
            // Keep running after an error, or the producers would wait forever.
            if let Err(error) = self.sleeper.sleep_unless(has_work, &[], None) {
                note(format!("a verifier cannot wait ({error}): polling every millisecond instead"));
            }
        }
    }

    /// Returns `None` if a device will report instead.
    fn run_check(&self, check: Check, decoder: &mut Decoder) -> Option<Report> {
        let busy = self.busy.clone();
        let started = Instant::now();
        let (tag, target, verified) = match check {
            Check::Piece(ReceivedPiece { tag, target, index, mut buffer, len, piece_len, read_kind }) => {
                let len = decoder.decode(read_kind, &mut buffer, len, piece_len);
                let verified = Verified::check(buffer, len, target.expected(index)).ok();
                (tag, target, verified)
            }
            Check::Hole { tag, target, index, len } => {
                let verified = Verified::check_hole(len as usize, target.expected(index)).ok();
                (tag, target, verified)
            }
            Check::Prepare(mut unposted, preparation) => {
                preparation.redirect(&mut unposted.read.buffer);
                BusyTime::add(&busy.writing, started.elapsed());
                return Some(Report::Prepared(unposted));
            }
            Check::Stop => return None,
        };
        BusyTime::add(&busy.hashing, started.elapsed());
        let Some(verified) = verified else { return Some(Report::Verdict(Verdict::Bad { tag })) };
        let disk = target.disk;
        let write = move || {
            let started = Instant::now();
            let verdict = store_piece(tag, target, &verified);
            // The engine may need the buffer as soon as it has the verdict.
            drop(verified);
            BusyTime::add(&busy.writing, started.elapsed());
            Report::Verdict(verdict)
        };
        let Some(disk) = disk else { return Some(write()) };
        let written = self.written.clone();
        self.devices.run(disk, Work::Write, move || written.send(write()));
        None
    }
}

pub(crate) fn store_piece(tag: u64, target: Arc<Target>, verified: &Verified<impl AsRef<[u8]>>) -> Verdict {
    let index = verified.index();
    let bytes = verified.len() as u32;
    let hole = verified.is_hole();
    match target.write(verified) {
        Ok(is_new) => Verdict::Good { tag, target, index, bytes, hole, is_new },
        Err(StoreError::PieceBusy { .. }) => Verdict::Busy { tag },
        Err(error) => Verdict::NotStored { tag, target, error: store_error(&error) },
    }
}
