//! The state of one queue pair. It has no access to the device.
//!
//! Each message travels in a datagram with three little-endian `u32` before it: the number and the initial sequence
//! number of the receiving pair, and the position of the message on that pair.

use std::collections::VecDeque;

use velo_fabric::rdma::limits::MESSAGE_BYTES;
use velo_fabric::rdma::table::{ReceiveRequest, WorkCompletion, WorkRequest};

const HEADER_BYTES: usize = 12;
pub const DATAGRAM_BYTES: usize = HEADER_BYTES + MESSAGE_BYTES;
/// Maximum distance of a message from the next one to be delivered. Later ones are dropped, so the path stalls.
const MAX_EARLY_MESSAGES: usize = 4_096;

/// The number and the random initial sequence number of a pair. A restarted node reuses only the first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PairId {
    pub number: u32,
    pub sequence: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Datagram {
    pub to: PairId,
    position: u32,
    len: usize,
    bytes: [u8; MESSAGE_BYTES],
}

impl Datagram {
    /// Returns `None` if the message is too long.
    fn new(to: PairId, position: u32, message: &[u8]) -> Option<Self> {
        let mut bytes = [0; MESSAGE_BYTES];
        bytes.get_mut(..message.len())?.copy_from_slice(message);
        Some(Self { to, position, len: message.len(), bytes })
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (header, message) = bytes.split_at_checked(HEADER_BYTES)?;
        let [number, sequence, position] =
            std::array::from_fn(|index| u32::from_le_bytes(header.as_chunks().0[index]));
        Self::new(PairId { number, sequence }, position, message)
    }

    /// Returns the length.
    pub fn encode(&self, to: &mut [u8; DATAGRAM_BYTES]) -> usize {
        let header = [self.to.number, self.to.sequence, self.position].map(u32::to_le_bytes);
        to[..HEADER_BYTES].copy_from_slice(header.as_flattened());
        to[HEADER_BYTES..].copy_from_slice(&self.bytes);
        HEADER_BYTES + self.len
    }

    pub fn message(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// A READ, or a message with its datagram.
pub struct Work {
    pub request: WorkRequest,
    pub datagram: Option<Datagram>,
    is_complete: bool,
}

pub struct Pair {
    pub id: PairId,
    /// The other pair and the address of its endpoint, once they are connected.
    pub peer: Option<(PairId, u64)>,
    pub has_failed: bool,
    /// READs whose buffers the provider has.
    pub reads_in_flight: usize,
    /// Unreported work, of which the first `posted` entries went to the provider.
    work: VecDeque<Work>,
    posted: usize,
    /// The serial number of the first entry.
    first_serial: u64,
    next_out: u32,
    pub receives: VecDeque<ReceiveRequest>,
    /// Undelivered messages by their position, from `next_in` on.
    inbox: VecDeque<Option<Datagram>>,
    next_in: u32,
}

impl Pair {
    pub fn new(id: PairId) -> Self {
        Self {
            id,
            peer: None,
            has_failed: false,
            reads_in_flight: 0,
            work: VecDeque::new(),
            posted: 0,
            first_serial: 0,
            next_out: 0,
            receives: VecDeque::new(),
            inbox: VecDeque::new(),
            next_in: 0,
        }
    }

    /// Queues a READ, or a message if there is one. Returns false if the pair cannot take it.
    pub fn push(&mut self, request: WorkRequest, message: Option<&[u8]>) -> bool {
        let Some((to, _)) = self.peer.filter(|_| !self.has_failed) else { return false };
        let datagram = message.and_then(|message| Datagram::new(to, self.next_out, message));
        if datagram.is_some() != message.is_some() {
            return false;
        }
        self.next_out = self.next_out.wrapping_add(message.is_some().into());
        self.work.push_back(Work { request, datagram, is_complete: false });
        true
    }

    /// Returns the next work for the provider, with its serial number.
    pub fn unposted(&self) -> Option<(u64, &Work)> {
        let work = self.work.get(self.posted).filter(|_| !self.has_failed)?;
        Some((self.first_serial + self.posted as u64, work))
    }

    pub fn mark_posted(&mut self) {
        self.reads_in_flight += usize::from(self.work[self.posted].datagram.is_none());
        self.posted += 1;
    }

    /// Records the end of posted work. Successes are reported in order, and the first failure at once.
    pub fn complete(&mut self, serial: u64, status: u32, reports: &mut VecDeque<WorkCompletion>) {
        let work = &mut self.work[(serial - self.first_serial) as usize];
        work.is_complete = true;
        self.reads_in_flight -= usize::from(work.datagram.is_none());
        let report = |id| WorkCompletion { id, number: self.id.number, status, ..WorkCompletion::default() };
        if status != 0 && !std::mem::replace(&mut self.has_failed, true) {
            reports.push_back(report(work.request.id));
        }
        while !self.has_failed
            && self.work.front().is_some_and(|work| work.is_complete)
            && let Some(Work { request, .. }) = self.work.pop_front()
        {
            self.posted -= 1;
            self.first_serial += 1;
            reports.extend((request.signalled != 0).then(|| report(request.id)));
        }
    }

    pub fn handle_datagram(&mut self, datagram: Datagram) {
        let distance = datagram.position.wrapping_sub(self.next_in) as usize;
        if datagram.to == self.id && distance < MAX_EARLY_MESSAGES {
            self.inbox.resize(self.inbox.len().max(distance + 1), None);
            self.inbox[distance] = Some(datagram);
        }
    }

    /// Returns the next message in order with its buffer, if both are there.
    pub fn next_delivery(&mut self) -> Option<(Datagram, ReceiveRequest)> {
        let datagram = (*self.inbox.front()?).filter(|_| !self.has_failed)?;
        let receive = self.receives.pop_front()?;
        self.inbox.pop_front();
        self.next_in = self.next_in.wrapping_add(1);
        Some((datagram, receive))
    }
}

#[cfg(test)]
mod tests {
    use std::ptr::null_mut;

    use super::*;

    const ID: PairId = PairId { number: 1, sequence: 0x0a0b0c };
    const RECEIVE: ReceiveRequest = ReceiveRequest { id: 0, address: null_mut(), len: 0, lkey: 0 };

    fn request(id: u64) -> WorkRequest {
        let address = null_mut();
        let window = null_mut();
        let region = null_mut();
        WorkRequest {
            id,
            kind: 0,
            signalled: 1,
            address,
            lkey: 0,
            remote: 0,
            len: 0,
            rkey: 0,
            window,
            region,
        }
    }

    /// Returns a pair that is connected to itself, with this much posted work. Every third entry is a READ.
    fn pair_with_work(count: u8) -> (Pair, Vec<(u64, Option<Datagram>)>) {
        let mut pair = Pair { peer: Some((ID, 0)), ..Pair::new(ID) };
        let post = |index: u8| {
            assert!(pair.push(request(index.into()), (index % 3 != 2).then_some(&[index][..])));
            let posted = pair.unposted().map(|(serial, work)| (serial, work.datagram)).unwrap();
            pair.mark_posted();
            posted
        };
        let posted = (0..count).map(post).collect();
        (pair, posted)
    }

    #[test]
    fn a_datagram_keeps_its_bytes() {
        let datagram = Datagram::new(ID, 2, b"hi").unwrap();
        let mut bytes = [0; DATAGRAM_BYTES];
        let len = datagram.encode(&mut bytes);
        assert_eq!(bytes[..len], *b"\x01\0\0\0\x0c\x0b\x0a\0\x02\0\0\0hi");
        assert_eq!(Datagram::decode(&bytes[..len]), Some(datagram));
        for len in 0..2 * DATAGRAM_BYTES {
            assert_eq!(
                Datagram::decode(&vec![7; len]).is_some(),
                (HEADER_BYTES..=DATAGRAM_BYTES).contains(&len)
            );
        }
    }

    #[test]
    fn any_order_of_the_provider_gives_the_posted_order() {
        for seed in 1..200u64 {
            let (mut pair, mut posted) = pair_with_work(40);
            posted.sort_by_key(|(serial, _)| {
                (serial + 1).wrapping_mul(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15))
            });
            let mut reports = VecDeque::new();
            let mut delivered = Vec::new();
            for (serial, datagram) in posted {
                pair.complete(serial, 0, &mut reports);
                datagram.into_iter().for_each(|datagram| pair.handle_datagram(datagram));
                pair.receives.push_back(RECEIVE);
                delivered.extend(
                    std::iter::from_fn(|| pair.next_delivery()).map(|(datagram, _)| datagram.message()[0]),
                );
            }
            assert!(reports.iter().map(|report| report.id).eq(0..40), "seed {seed}");
            assert!(delivered.into_iter().eq((0..40).filter(|index| index % 3 != 2)), "seed {seed}");
            assert_eq!(pair.reads_in_flight, 0);
        }
    }

    #[test]
    fn a_failure_is_reported_once_and_reads_stay_counted() {
        let (mut pair, _) = pair_with_work(6);
        let mut reports = VecDeque::new();
        for (serial, status) in [(2, 12), (0, 0), (1, 12)] {
            pair.complete(serial, status, &mut reports);
        }
        assert!(reports.iter().map(|report| (report.id, report.status)).eq([(2, 12)]));
        assert_eq!(pair.reads_in_flight, 1);
    }

    #[test]
    fn datagrams_for_an_earlier_pair_or_far_ahead_are_dropped() {
        let mut pair = Pair::new(ID);
        pair.handle_datagram(Datagram::new(PairId { sequence: 5, ..ID }, 0, b"").unwrap());
        pair.handle_datagram(Datagram::new(ID, MAX_EARLY_MESSAGES as u32, b"").unwrap());
        assert!(pair.inbox.is_empty());
    }
}
