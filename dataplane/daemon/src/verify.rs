//! A verifier: one thread that pops filled buffers, checks their hash and writes them into the store.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use velo_fabric::pool::Buffer;
use velo_fabric::ring::{Consumer, Producer, Sleeper};
use velo_object::Verified;
use velo_socket::Error;

use crate::packing;
use crate::target::Target;

const SLEEP_MAX: Duration = Duration::from_secs(1);

/// What a verifier is given.
#[derive(Debug)]
pub(crate) enum Check {
    /// A buffer with a piece.
    Filled(Filled),
    /// Whether a piece is all zeros.
    Hole { tag: u64, target: Arc<Target>, index: u64, len: u32 },
    /// End the thread.
    Stop,
}

/// A buffer with unverified bytes.
#[derive(Debug)]
pub(crate) struct Filled {
    pub(crate) tag: u64,
    pub(crate) target: Arc<Target>,
    pub(crate) index: u64,
    pub(crate) buffer: Buffer,
    pub(crate) len: usize,
    /// How long the piece is. Where less has come, it is compressed.
    pub(crate) unpacked_len: usize,
}

/// What a verifier tells the engine.
#[derive(Debug)]
pub(crate) enum Verdict {
    /// The piece is verified and stored; not `fresh` where it was there already.
    Good { tag: u64, target: Arc<Target>, index: u64, bytes: u32, hole: bool, fresh: bool },
    /// It does not match its hash.
    Bad { tag: u64 },
    /// It matches but could not be stored.
    NotStored { tag: u64, target: Arc<Target>, error: Error },
}

/// What one verifier has spent its time on, in nanoseconds. Only its thread writes, to a cache line of its own.
#[derive(Debug, Default)]
#[repr(align(64))]
pub(crate) struct Busy {
    hashing: AtomicU64,
    writing: AtomicU64,
}

impl Busy {
    fn add(counter: &AtomicU64, spent: Duration) {
        counter.store(counter.load(Relaxed) + spent.as_nanos() as u64, Relaxed);
    }

    /// The sums over all verifiers, for the status.
    pub(crate) fn samples(all: &[Arc<Self>], counters: &mut Vec<(String, u64)>) {
        let sum =
            |of: fn(&Self) -> &AtomicU64| all.iter().map(|one| of(one).load(Relaxed)).sum::<u64>() / 1000;
        counters.push(("verifier_hash_microseconds_total".to_owned(), sum(|busy| &busy.hashing)));
        counters.push(("verifier_write_microseconds_total".to_owned(), sum(|busy| &busy.writing)));
    }
}

/// What a verifier is made of.
#[derive(Debug)]
pub(crate) struct Verifier {
    /// From the engine and from each worker.
    pub(crate) inputs: Vec<Consumer<Check>>,
    pub(crate) verdicts: Producer<Verdict>,
    pub(crate) sleeper: Sleeper,
    pub(crate) busy: Arc<Busy>,
}

impl Verifier {
    /// Runs until it is told to stop or all who feed it are gone. What an operator should know goes to `note`.
    pub(crate) fn run(mut self, note: impl Fn(String)) {
        let mut packed = Vec::new();
        loop {
            let mut work = false;
            for at in 0..self.inputs.len() {
                if let Some(check) = self.inputs[at].pop() {
                    work = true;
                    let Some(verdict) = judge(check, &mut packed, &self.busy) else { return };
                    self.tell(verdict);
                }
            }
            if work {
                continue;
            }
            if self.inputs.iter().all(Consumer::is_abandoned) && self.inputs.iter().all(Consumer::is_empty) {
                return;
            }
            let has_work = || self.inputs.iter().any(|input| !input.is_empty());
            // It must not end: those who feed it would wait for ever.
            if let Err(error) = self.sleeper.sleep_unless(has_work, &[], Some(SLEEP_MAX)) {
                note(format!("a verifier cannot wait ({error}): it looks for work every millisecond"));
            }
        }
    }

    /// The engine always drains its rings, so waiting for room ends.
    fn tell(&mut self, mut verdict: Verdict) {
        while let Err(back) = self.verdicts.push(verdict) {
            if self.verdicts.is_abandoned() {
                return;
            }
            verdict = back;
            std::thread::yield_now();
        }
    }
}

fn judge(check: Check, packed: &mut Vec<u8>, busy: &Busy) -> Option<Verdict> {
    let began = Instant::now();
    let (tag, target, verified) = match check {
        Check::Filled(Filled { tag, target, index, mut buffer, len, unpacked_len }) => {
            if len < unpacked_len {
                packed.clear();
                packed.extend_from_slice(&buffer.as_ref()[..len]);
                buffer.set_len(unpacked_len);
                if !packing::unpack(packed, buffer.as_mut()) {
                    return Some(Verdict::Bad { tag });
                }
            }
            let verified = Verified::check(buffer, unpacked_len, target.expected(index)).ok();
            (tag, target, verified)
        }
        Check::Hole { tag, target, index, len } => {
            let verified = Verified::check_hole(len as usize, target.expected(index)).ok();
            (tag, target, verified)
        }
        Check::Stop => return None,
    };
    let hashed = Instant::now();
    Busy::add(&busy.hashing, hashed - began);
    let Some(verified) = verified else { return Some(Verdict::Bad { tag }) };
    let verdict = store(tag, target, &verified);
    Busy::add(&busy.writing, hashed.elapsed());
    Some(verdict)
}

fn store(tag: u64, target: Arc<Target>, verified: &Verified<Buffer>) -> Verdict {
    let (index, bytes, hole) = (verified.index(), verified.len() as u32, verified.is_hole());
    match target.write(verified) {
        Ok(fresh) => Verdict::Good { tag, target, index, bytes, hole, fresh },
        Err(error) => Verdict::NotStored { tag, target, error },
    }
}
