//! Tests the limits, fairness and wake-ups of the data sources.

use std::fs::File;
use std::io::Write as _;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::*;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// A blob of 100 bytes in a file, its outboard in memory.
struct TestContent {
    file: Arc<File>,
    sent: AtomicU64,
}

impl TestContent {
    fn new() -> Arc<Self> {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&[7; 100]).unwrap();
        Arc::new(Self { file: Arc::new(file), sent: AtomicU64::new(0) })
    }
}

impl Serve for TestContent {
    fn serve(
        &self,
        _: NodeId,
        _: &BlobId,
        read_kind: ReadKind,
        range: Range<u64>,
    ) -> Result<Served, Refusal> {
        let content = match read_kind {
            ReadKind::Blob | ReadKind::Compressed | ReadKind::CodedFast | ReadKind::CodedDense => {
                ServedContent::File { file: self.file.clone(), offset_bytes: range.start }
            }
            ReadKind::Outboard => ServedContent::Bytes(vec![8; 100].into()),
        };
        Ok(Served { content, len: (range.end - range.start) as u32, lease: Box::new(()) })
    }

    fn sent(&self, _: NodeId, bytes: u64) {
        self.sent.fetch_add(bytes, Ordering::Relaxed);
    }
}

fn request(read: u32, read_kind: ReadKind, len: u32) -> LoadRequest {
    let id = RequestId { path: 1, slot: 0, read };
    let peer = NodeId::from_bytes([0; 32]);
    let blob = BlobId::of(b"");
    LoadRequest { id, peer, blob, read_kind, offset_bytes: 0, len }
}

/// The number of a read, with the first byte and the length of its data.
type Summary = (u32, Result<(u8, u32), Refusal>);

/// Waits for `count` responses, and sorts them by read number.
fn responses(data_source: &mut dyn DataSource, count: usize) -> Vec<Summary> {
    let mut responses = Vec::new();
    let end = Instant::now() + Duration::from_secs(20);
    let mut finished = Vec::new();
    while responses.len() < count && Instant::now() < end {
        data_source.poll(&mut |response| {
            let result = response.result.map(|loaded| (loaded.bytes.as_ref()[0], loaded.len));
            responses.push((response.id.read, result));
            finished.push(response.id);
        });
        finished.drain(..).for_each(|id| data_source.release(id));
    }
    responses.sort_by_key(|response| response.0);
    responses
}

#[test]
fn the_inline_source_serves_memory_and_refuses_files() {
    let content = TestContent::new();
    let mut inline = InlineSource::new(content.clone());
    inline.request(request(1, ReadKind::Outboard, 60)).unwrap();
    inline.request(request(2, ReadKind::Blob, 60)).unwrap();
    inline.request(request(3, ReadKind::Outboard, 101)).unwrap();
    inline.request(request(4, ReadKind::Outboard, 60)).unwrap();
    inline.release(RequestId { path: 1, slot: 0, read: 4 });
    let expected = [(1, Ok((8, 60))), (2, Err(Refusal::Refused)), (3, Err(Refusal::Refused))];
    assert_eq!(responses(&mut inline, 3), expected);
    inline.sent(NodeId::from_bytes([0; 32]), 5);
    assert_eq!(content.sent.load(Ordering::Relaxed), 5);
}

#[test]
fn excess_requests_are_returned() {
    let pool = Pool::new(1 << 20).unwrap();
    let only_buffer = pool.take();
    for mut data_source in [
        Box::new(InlineSource::new(TestContent::new())) as Box<dyn DataSource>,
        // The only buffer of the pool is in use.
        Box::new(ThreadedSource::new(TestContent::new(), pool.clone(), 1).unwrap()),
    ] {
        for read in 0..MAX_QUEUED_REQUESTS as u32 {
            data_source.request(request(read, ReadKind::Outboard, 1)).unwrap();
        }
        assert_eq!(
            data_source.request(request(77, ReadKind::Outboard, 1)),
            Err(request(77, ReadKind::Outboard, 1))
        );
    }
    drop(only_buffer);
}

#[test]
fn threads_serve_more_requests_than_they_have_buffers() {
    let pool = Pool::new(2 << 20).unwrap();
    let mut threads = ThreadedSource::new(TestContent::new(), pool.clone(), 3).unwrap();
    for read in 0..200 {
        let read_kind = if read % 2 == 0 { ReadKind::Blob } else { ReadKind::Outboard };
        threads.request(request(read, read_kind, 10)).unwrap();
    }
    // Past the end of the file.
    threads.request(request(200, ReadKind::Blob, 101)).unwrap();
    let responses = responses(&mut threads, 201);
    assert_eq!(responses.len(), 201);
    for (read, result) in &responses[..200] {
        assert_eq!(*result, Ok((7 + (read % 2) as u8, 10)));
    }
    assert_eq!(responses[200], (200, Err(Refusal::NotHere)));
    drop(threads);
    assert_eq!(pool.counters().in_use, 0);
}

#[test]
fn a_stalled_reader_does_not_starve_other_paths() {
    let mut threads = ThreadedSource::new(TestContent::new(), Pool::new(8 << 20).unwrap(), 1).unwrap();
    let request =
        |path, slot| LoadRequest { id: RequestId { path, slot, read: 1 }, ..request(1, ReadKind::Blob, 10) };
    let mut kept = Vec::new();
    let mut collect = |threads: &mut ThreadedSource, count: usize| {
        let end = Instant::now() + Duration::from_secs(20);
        let before = kept.len();
        while kept.len() < before + count && Instant::now() < end {
            // The reader keeps its buffers.
            threads.poll(&mut |response| kept.push((response.id, response.result.unwrap())));
        }
        thread::sleep(Duration::from_millis(5));
        threads.poll(&mut |response| kept.push((response.id, response.result.unwrap())));
        kept[before..].iter().map(|(id, _)| (id.path, id.slot)).collect::<Vec<_>>()
    };
    // Each path leaves one share for the next.
    (0..20).for_each(|slot| threads.request(request(1, slot)).unwrap());
    assert_eq!(collect(&mut threads, 4), [(1, 0), (1, 1), (1, 2), (1, 3)]);
    (0..20).for_each(|slot| threads.request(request(2, slot)).unwrap());
    assert_eq!(collect(&mut threads, 2), [(2, 0), (2, 1)]);
    threads.request(request(3, 5)).unwrap();
    assert_eq!(collect(&mut threads, 1), [(3, 5)]);
    threads.release(RequestId { path: 2, slot: 0, read: 1 });
    assert_eq!(collect(&mut threads, 1), [(2, 2)]);
}

/// Blocks all requests until it is opened.
#[derive(Default)]
struct Gate {
    open: Mutex<bool>,
    opened: Condvar,
}

impl Serve for Gate {
    fn serve(&self, _: NodeId, _: &BlobId, _: ReadKind, _: Range<u64>) -> Result<Served, Refusal> {
        self.opened.wait_while(&mut self.open.lock(), |open| !*open);
        Ok(Served { content: ServedContent::Bytes(vec![8; 100].into()), len: 10, lease: Box::new(()) })
    }

    fn sent(&self, _: NodeId, _: u64) {}
}

#[test]
fn a_cancelled_request_counts_until_its_thread_has_finished() {
    let gate = Arc::new(Gate::default());
    let pool = Pool::new(8 << 20).unwrap();
    let mut threads = ThreadedSource::new(gate.clone(), pool.clone(), 2).unwrap();
    // The peer repeatedly requests and cancels in the same slot.
    for read in 0..100 {
        threads.request(request(read, ReadKind::Outboard, 10)).unwrap();
        threads.release(RequestId { path: 1, slot: 0, read });
    }
    let in_use_one_path = pool.counters().in_use;
    let other = RequestId { path: 2, slot: 0, read: 1 };
    threads.request(LoadRequest { id: other, ..request(1, ReadKind::Outboard, 10) }).unwrap();
    let in_use_two_paths = pool.counters().in_use;

    // Open the gate before asserting. Otherwise a failure would hang while joining the threads.
    *gate.open.lock() = true;
    gate.opened.notify_all();
    assert_eq!(
        (in_use_one_path, in_use_two_paths),
        (4, 5),
        "a path exceeded its share or starved the other path"
    );
    assert_eq!(responses(&mut threads, 5).len(), 5);
    assert!(threads.usage.is_empty(), "all buffers are released");
    assert_eq!(pool.counters().in_use, 0);
}

#[test]
fn a_response_wakes_an_armed_worker() {
    let mut threads = ThreadedSource::new(TestContent::new(), Pool::new(1 << 20).unwrap(), 1).unwrap();
    for read in 0..100 {
        assert_eq!(responses(&mut threads, 0), []);
        threads.request(request(read, ReadKind::Blob, 10)).unwrap();
        if threads.arm() {
            let descriptor = threads.descriptor().unwrap();
            let mut fds = [PollFd::from_borrowed_fd(descriptor, PollFlags::IN)];
            let timeout = Timespec { tv_sec: 20, tv_nsec: 0 };
            assert_eq!(poll(&mut fds, Some(&timeout)), Ok(1), "the worker was not woken");
        }
        let mut count = 0;
        threads.poll(&mut |_| count += 1);
        assert_eq!(count, 1);
        threads.release(RequestId { path: 1, slot: 0, read });
    }
}

#[test]
fn a_path_borrows_from_the_reserve_but_does_not_depend_on_it() {
    let reserve = Pool::new(3 << 20).unwrap();
    let [mut first, mut second] = [(); 2].map(|()| {
        let source = ThreadedSource::new(TestContent::new(), Pool::new(4 << 20).unwrap(), 1).unwrap();
        source.with_reserve(Some(reserve.clone()))
    });
    for source in [&mut first, &mut second] {
        for slot in 500..510 {
            let id = RequestId { path: 1, slot, read: 1 };
            source.request(LoadRequest { id, ..request(1, ReadKind::Blob, 10) }).unwrap();
        }
    }
    assert_eq!((first.waiting.len(), second.waiting.len()), (5, 8));
    assert_eq!(responses(&mut second, 10).len(), 10);
    assert_eq!(responses(&mut first, 10).len(), 10);
    assert_eq!(reserve.counters().in_use, 0);
}
