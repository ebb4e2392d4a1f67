//! Tests of boards, participants and claims in virtual time.

use std::time::{Duration, Instant};

use proptest::prelude::*;
use velo_object::PieceSet;

use super::*;

const PIECES: u64 = 40;

fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

/// A participant that wants all pieces, and downloads up to two runs of four.
#[derive(Default)]
struct Reader {
    number: u8,
    participant: Participant<()>,
    runs: Vec<Range<u64>>,
    downloaded: Vec<u64>,
}

impl Reader {
    fn new(number: u8) -> Self {
        Self { number, ..Self::default() }
    }

    fn report_with(
        &mut self,
        board: &mut Board<()>,
        now: Instant,
        edit: impl FnOnce(&mut Report<()>),
    ) -> Reply<()> {
        let capacity = Capacity { runs: 2 - self.runs.len() as u16, window: 2, min_pieces: 4, max_pieces: 4 };
        let mut report =
            self.participant.report(std::slice::from_ref(&(0..PIECES)), self.runs.clone(), capacity);
        report.wants_all = true;
        edit(&mut report);
        assert!(report.within_limits());
        let reply = board.handle(now, node(self.number), report);
        self.participant.handle_reply(&reply);
        self.runs.extend(reply.granted.iter().cloned());
        reply
    }

    fn report(&mut self, board: &mut Board<()>, now: Instant) -> Reply<()> {
        self.report_with(board, now, |_| {})
    }

    fn finish_runs(&mut self) {
        for run in std::mem::take(&mut self.runs) {
            self.downloaded.extend(run.clone());
            self.participant.record_run(run.end - run.start, Duration::from_millis(100));
            self.participant.publish(Note::Values(vec![run], ()));
        }
    }

    /// Downloads until the board has nothing more.
    fn drain(&mut self, board: &mut Board<()>, now: Instant) {
        while !self.report(board, now).granted.is_empty() || self.participant.is_behind() {
            self.finish_runs();
        }
    }
}

proptest! {
    #[test]
    fn each_piece_is_downloaded_once_in_any_order_of_reports(steps in prop::collection::vec((0..3usize, any::<bool>()), 0..60)) {
        let now = Instant::now();
        let mut board = Board::new(7);
        let mut readers = [0, 1, 2].map(Reader::new);
        for (index, finishes) in steps {
            readers[index].report(&mut board, now);
            if finishes {
                readers[index].finish_runs();
            }
        }
        for index in [0, 1, 2, 0, 1] {
            readers[index].finish_runs();
            readers[index].drain(&mut board, now);
        }
        let mut downloaded: Vec<u64> = readers.iter().flat_map(|reader| reader.downloaded.clone()).collect();
        downloaded.sort_unstable();
        prop_assert_eq!(downloaded, (0..PIECES).collect::<Vec<_>>());
        prop_assert!(readers.iter().all(|reader| reader.participant.knows(&(0..PIECES))));
    }
}

#[test]
fn the_runs_and_the_role_of_a_silent_participant_pass_to_another() {
    let start = Instant::now();
    let mut board = Board::new(7);
    let [mut silent, mut other] = [0, 1].map(Reader::new);
    assert!(silent.report(&mut board, start).is_verifier);
    other.drain(&mut board, start);
    assert_eq!(other.downloaded.len() as u64, PIECES - 8);
    let reply = other.report(&mut board, start + PARTICIPANT_TIMEOUT);
    assert_eq!((reply.granted, reply.is_verifier, reply.participants), (vec![0..4, 4..8], true, 1));
}

#[test]
fn an_idle_participant_measures_itself_and_then_takes_over_slow_runs() {
    let start = Instant::now();
    let mut board = Board::new(7);
    let [mut slow, mut idle] = [0, 1].map(Reader::new);
    let only_eight = |report: &mut Report<()>| report.wanted.iter_mut().for_each(|range| range.end = 8);
    let mut granted = Vec::new();
    for second in 0..7 {
        slow.report_with(&mut board, start + Duration::from_secs(second), only_eight);
        granted.push(idle.report_with(&mut board, start + Duration::from_secs(second), only_eight).granted);
        idle.finish_runs();
    }
    assert!(granted[..5].iter().all(Vec::is_empty), "{granted:?}");
    assert_eq!(granted[5..].concat(), [3..4, 0..3, 4..8]);
}

#[test]
fn the_number_of_runs_follows_the_rate_of_all_participants() {
    let start = Instant::now();
    let mut board = Board::new(7);
    let mut readers: Vec<Reader> = (0..8).map(Reader::new).collect();
    let mut runs_after_reports = |readers: &mut [Reader], ms| {
        readers
            .iter_mut()
            .for_each(|reader| drop(reader.report(&mut board, start + Duration::from_millis(ms))));
        readers.iter().map(|reader| reader.runs.len()).sum::<usize>()
    };
    assert_eq!(runs_after_reports(&mut readers, 0), 3, "the window of one node, and a trial");
    assert_eq!(runs_after_reports(&mut readers, 500), 3);
    assert_eq!(runs_after_reports(&mut readers, 1000), 4);
    readers[0].finish_runs();
    assert_eq!(runs_after_reports(&mut readers, 1100), 8);
}

#[test]
fn a_new_board_learns_the_values_before_it_grants_runs() {
    let now = Instant::now();
    let mut reader = Reader::new(0);
    let mut board = Board::new(7);
    reader.report(&mut board, now);
    reader.finish_runs();
    reader.report(&mut board, now);
    let mut board = Board::new(9);
    assert!(reader.report(&mut board, now).granted.is_empty());
    reader.report(&mut board, now);
    assert_eq!(Reader::new(1).report(&mut board, now).granted, [16..20, 20..24]);
}

#[test]
fn damage_ends_the_download_of_all_and_leaves_no_values() {
    let now = Instant::now();
    let mut board = Board::new(7);
    let [mut first, mut second] = [0, 1].map(Reader::new);
    second.report(&mut board, now);
    first.drain(&mut board, now);
    let damaged = Some(End::Damaged(Failure::other("damaged")));
    first.report_with(&mut board, now, |report| report.end.clone_from(&damaged));
    second.finish_runs();
    assert_eq!(second.report(&mut board, now).end, damaged);
    let reply = Reader::new(1).report(&mut board, now);
    assert_eq!((reply.end, reply.granted), (None, vec![0..4, 4..8]));
}

#[test]
fn lost_pieces_are_downloaded_again_by_one_participant() {
    let start = Instant::now();
    let mut board = Board::new(7);
    let [mut dead, mut first, mut second] = [0, 1, 2].map(Reader::new);
    dead.drain(&mut board, start);
    let wanted = PieceRanges::from_iter(std::iter::once(0..PIECES));
    let mut have = PieceSet::full(PIECES);
    have.remove(5);
    let granted = |board: &mut _, reader: &mut Reader, seconds| {
        let now = start + Duration::from_secs(seconds);
        let lost = reader.participant.lost(now, &wanted, (&have, 0), Source::Missing);
        let reply = reader.report_with(board, now, |report| report.lost = lost);
        reader.finish_runs();
        reply.granted.into_iter().flatten().collect::<Vec<_>>()
    };
    for seconds in [0, 0] {
        assert!(granted(&mut board, &mut first, seconds).is_empty());
        assert!(granted(&mut board, &mut second, seconds).is_empty());
    }
    assert_eq!(granted(&mut board, &mut first, 1), [5]);
    assert!(first.report(&mut board, start + Duration::from_secs(1)).granted.is_empty());
    assert!(granted(&mut board, &mut second, 2).is_empty());
    assert_eq!(granted(&mut board, &mut first, 2), [5], "its own store has dropped the piece");
}

#[test]
fn a_claim_holds_while_it_is_renewed_and_makes_progress() {
    let start = Instant::now();
    let mut claims = Claims::<u8>::default();
    let mut turn = |second, ticket, read_bytes| {
        let claim =
            Claim { ticket, keys: vec![[1; 32]], read_bytes, is_delayed: false, ignores_mappings: false };
        claims.claim(start + Duration::from_secs(second), node(ticket as u8), &claim).remove(0)
    };
    for second in 0..35 {
        assert_eq!(turn(second, 1, second.min(20)), Turn::Granted);
        assert!(matches!(turn(second, 2, 0), Turn::Held { ticket: 1, .. }), "{second}");
    }
    assert_eq!(turn(35, 2, 0), Turn::Granted, "the first claim has stalled");
    assert_eq!(turn(38, 3, 0), Turn::Granted, "the second claim is silent");
    let now = start + Duration::from_secs(38);
    claims.release(now, 1, vec![([1; 32], Some(9))]);
    let claim =
        Claim { ticket: 4, keys: vec![[1; 32]], read_bytes: 0, is_delayed: false, ignores_mappings: false };
    assert_eq!(claims.claim(now, node(4), &claim), [Turn::Mapped(9)]);
    assert_eq!(claims.claim(now, node(4), &Claim { ignores_mappings: true, ..claim }), [Turn::Granted]);
}

#[test]
fn subscribers_get_values_from_segments_and_missed_ones_from_the_board() {
    let now = Instant::now();
    let mut board = Board::new(7);
    let mut readers: Vec<Reader> = (0..20).map(Reader::new).collect();
    for reader in &mut readers {
        board.subscribe(node(reader.number));
        reader.report(&mut board, now);
    }
    let [first, reached, missed, ..] = &mut readers[..] else { unreachable!() };
    first.finish_runs();
    first.report(&mut board, now);
    reached.report(&mut board, now);
    assert!(!reached.participant.knows(&(0..8)), "the board has sent the values itself");

    let (segment, receivers) = board.take_segment().unwrap();
    assert_eq!(receivers.len(), 20);
    // A repeated segment changes nothing.
    for _ in 0..2 {
        reached.participant.add_segment(segment.clone());
        let reply = reached.participant.next_relayed().unwrap();
        reached.participant.handle_reply(&reply);
    }
    assert!(reached.participant.knows(&(0..8)));

    board.settle(&segment);
    assert!(reached.report(&mut board, now).notes.is_empty());
    missed.report(&mut board, now);
    assert!(missed.participant.knows(&(0..8)));
}

#[test]
fn a_participant_with_long_round_trips_gives_up_on_its_peers_gradually() {
    let start = Instant::now();
    let all: PieceRanges = std::iter::once(0..PIECES).collect();
    let mut participant = Participant::default();
    participant.publish(Note::Values(all.iter().cloned().collect(), ()));
    (0..50).for_each(|_| participant.record_round_trip(Duration::from_millis(250)));
    let counts = [0, 9, 11, 15, 30].map(|second| {
        let now = start + Duration::from_secs(second);
        participant.lost(now, &all, (&PieceSet::default(), 0), Source::Found).into_iter().flatten().count()
    });
    assert_eq!(counts, [0, 0, 1, 4, PIECES as usize]);
}

#[test]
fn a_participant_that_is_short_of_processors_stays_with_slow_peers() {
    let tries_server = |is_short| {
        let start = Instant::now();
        let all: PieceRanges = std::iter::once(0..1000).collect();
        let mut participant = Participant::default();
        participant.publish(Note::Values(all.iter().cloned().collect(), ()));
        participant.set_short_of_processors(is_short);
        let mut have = PieceSet::new(1000);
        (0..100).any(|second| {
            have.insert(second);
            let now = start + Duration::from_secs(second);
            !participant.lost(now, &all, (&have, second + 1), Source::Found).is_empty()
        })
    };
    assert_eq!([false, true].map(tries_server), [true, false]);
}
