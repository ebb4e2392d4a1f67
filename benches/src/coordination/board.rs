//! The real board and 500 real participants download one file from a bucket, in virtual time. The processor time of the
//! board includes the coding of its messages, but not their way through the sessions.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::ensure;
use velo_object::{BlobId, NodeId, PIECE_BYTES};
use velo_peers::drafts::{Board, Capacity, Note, Participant, PieceValues, RUN_PIECES, Reply};
use velo_peers::messages::{decode, encode};
use velo_peers::signed::Signer;

use super::{BYTES_PER_S, SERIAL};
use crate::report::Report;
use crate::timing::median;

const PARTICIPANTS: u32 = 500;
const STEP: Duration = Duration::from_millis(1);
/// The rate of one connection to the bucket, and the connections of a node.
const CONNECTION_BYTES_PER_S: f64 = 85e6;
const WINDOW: u16 = 8;
/// The host sends each segment to this many relays.
const RELAYS: usize = 16;

struct Node {
    id: NodeId,
    participant: Participant,
    /// The runs, each with its start and its end.
    runs: Vec<(Range<u64>, Range<Instant>)>,
    report_at: Instant,
}

#[derive(Default)]
struct Costs {
    board: Duration,
    /// The time of one participant for all notes.
    participant: Duration,
    sent_bytes: usize,
    elapsed: Duration,
}

pub(super) fn measure(report: &mut Report, bytes: u64, rounds: usize) -> anyhow::Result<()> {
    let name = format!("board of {PARTICIPANTS} nodes, {} GB at 100 Gbit/s", bytes / 1_000_000_000);
    if report.is_selected(&name) {
        let runs = (0..rounds).map(|_| download(bytes, true)).collect::<anyhow::Result<Vec<_>>>()?;
        let per_gb = |time: fn(&Costs) -> Duration| {
            median(runs.iter().map(|run| time(run).as_secs_f64()).collect()) * 1e9 / bytes as f64
        };
        report.at_most(&format!("{name}: its host"), per_gb(|run| run.board), "s/GB", SERIAL[0], SERIAL[1]);
        report.at_most(
            &format!("{name}: a participant"),
            per_gb(|run| run.participant),
            "s/GB",
            SERIAL[0],
            SERIAL[1],
        );
        report.info(&format!("{name}: rate reached"), 8.0 / per_gb(|run| run.elapsed), "Gbit/s");
        report.info(&format!("{name}: the host sends"), runs[0].sent_bytes as f64 / 1e6, "MB");
        report.info("the same without relays", download(bytes, false)?.sent_bytes as f64 / 1e6, "MB");
    }
    Ok(())
}

impl Node {
    /// Applies a reply. The measured node also verifies its signatures. Returns the time for both.
    fn receive(&mut self, reply: &Reply, is_measured: bool) -> anyhow::Result<Duration> {
        let started = Instant::now();
        self.participant.handle_reply(reply);
        for note in reply.notes.iter().filter(|_| is_measured) {
            if let Note::Values(_, signed) = note {
                signed.open::<PieceValues>()?;
            }
        }
        Ok(if is_measured { started.elapsed() } else { Duration::ZERO })
    }

    fn publish_finished(&mut self, now: Instant, signer: &Signer) {
        for (run, time) in self.runs.extract_if(.., |(_, time)| time.end <= now) {
            let values = PieceValues {
                cluster: [0; 32],
                key: [0; 32],
                values: run.clone().map(|index| (index, [1; 32])).collect(),
            };
            self.participant.record_run(run.end - run.start, time.end - time.start);
            self.participant.publish(Note::Values(vec![run], signer.sign(&values)));
            self.report_at = now;
        }
    }
}

fn download(bytes: u64, has_relays: bool) -> anyhow::Result<Costs> {
    let signer =
        Signer::from_pem(rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519)?.serialize_pem().as_bytes())?;
    let all = 0..bytes.div_ceil(PIECE_BYTES);
    let start = Instant::now();
    let node = |number: u32| Node {
        id: NodeId::from_bytes(*BlobId::of(&number.to_le_bytes()).as_bytes()),
        participant: Participant::default(),
        runs: Vec::new(),
        report_at: start + STEP * number,
    };
    let mut nodes: Vec<Node> = (0..PARTICIPANTS).map(node).collect();
    let mut board = Board::new(1);
    let mut costs = Costs::default();
    let mut bucket_free_at = start;
    let mut segment_at = start;
    while !nodes.iter().all(|node| node.participant.knows(&all)) {
        costs.elapsed += STEP;
        ensure!(costs.elapsed.as_secs() < 600, "the download does not end");
        let now = start + costs.elapsed;
        for (number, node) in nodes.iter_mut().enumerate() {
            node.publish_finished(now, &signer);
            while let Some(reply) = node.participant.next_relayed() {
                costs.participant += node.receive(&reply, number == 0)?;
            }
            if now < node.report_at {
                continue;
            }
            let [min_pieces, max_pieces] = RUN_PIECES;
            let capacity =
                Capacity { runs: WINDOW - node.runs.len() as u16, window: WINDOW, min_pieces, max_pieces };
            let reading = node.runs.iter().map(|(run, _)| run.clone()).collect();
            let request = encode(&node.participant.report(std::slice::from_ref(&all), reading, capacity));
            let started = Instant::now();
            if has_relays {
                board.subscribe(node.id);
            }
            let reply = board.handle(now, node.id, decode(&request).map_err(anyhow::Error::msg)?);
            costs.sent_bytes += encode(&reply).len();
            costs.board += started.elapsed();
            costs.participant += node.receive(&reply, number == 0)?;
            node.report_at = now + node.participant.intervals()[1];
            for run in reply.granted {
                let time =
                    |rate: f64| Duration::from_secs_f64(((run.end - run.start) * PIECE_BYTES) as f64 / rate);
                bucket_free_at = bucket_free_at.max(now) + time(BYTES_PER_S);
                let end = bucket_free_at.max(now + time(CONNECTION_BYTES_PER_S));
                node.runs.push((run, now..end));
            }
        }
        if now >= segment_at {
            segment_at = now + board.segment_interval();
            send_segments(&mut board, &mut nodes, &mut costs);
        }
    }
    Ok(costs)
}

fn send_segments(board: &mut Board, nodes: &mut [Node], costs: &mut Costs) {
    loop {
        let started = Instant::now();
        let Some((segment, receivers)) = board.take_segment() else { return };
        costs.sent_bytes +=
            encode(&receivers).len() + (0..RELAYS).map(|_| encode(&segment).len()).sum::<usize>();
        board.settle(&segment);
        costs.board += started.elapsed();
        nodes.iter_mut().for_each(|node| node.participant.add_segment(segment.clone()));
    }
}
