//! A transfer without its payload, with which a small host measures the engine at the rate of a large one.
//!
//! One thread takes the place of all workers and verifiers, and answers each read at the rate of a link. Nothing reaches
//! the store, so the job fails at its commit.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::verify::{OnComplete, Report, Verdict, Written};
use crate::worker::{Command, Worker, WorkerEvent};

/// The time between two rounds of answers.
const STEP: Duration = Duration::from_micros(100);

/// The transfer that is imitated.
#[derive(Debug, Clone)]
pub struct Rehearsal {
    /// The encoded outboard of the blob.
    pub outboard: Vec<u8>,
    /// The rate of the link.
    pub bytes_per_s: f64,
}

impl Rehearsal {
    /// Runs until the engine stops.
    pub(super) fn run(self, mut workers: Vec<Worker>, verdicts: &Written) {
        let mut reads = VecDeque::new();
        let mut link_free_at = Instant::now();
        loop {
            std::thread::sleep(STEP);
            let now = Instant::now();
            for (number, worker) in workers.iter_mut().enumerate() {
                while let Some(command) = worker.commands.pop() {
                    match command {
                        Command::Read(path, read, on_complete) => {
                            link_free_at = link_free_at.max(now)
                                + Duration::from_secs_f64(f64::from(read.len) / self.bytes_per_s);
                            reads.push_back((link_free_at, number, path, read, on_complete));
                        }
                        Command::Stop => return,
                        _ => {}
                    }
                }
            }
            let due = reads.partition_point(|(at, ..)| *at <= now);
            for (_, number, path, read, on_complete) in reads.drain(..due) {
                let velo_fabric::Read { tag, offset_bytes, len: bytes, mut buffer, .. } = read;
                let events = &mut workers[number].events;
                if let OnComplete::Verify { target, index, .. } = on_complete {
                    events.send(WorkerEvent::Arrived { path, tag, bytes }, true);
                    drop(buffer);
                    verdicts.send(Report::Verdict(Verdict::Good {
                        tag,
                        target,
                        index,
                        bytes,
                        hole: false,
                        is_new: true,
                    }));
                } else {
                    buffer.set_len(bytes as usize);
                    buffer
                        .as_mut()
                        .copy_from_slice(&self.outboard[offset_bytes as usize..][..bytes as usize]);
                    events.send(WorkerEvent::Collected { path, tag, buffer }, false);
                }
            }
        }
    }
}
