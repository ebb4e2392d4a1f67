//! Network links.

use std::collections::VecDeque;

use velo_swarm::{Sending, Sends, Tag};

use super::scenario::Scenario;

/// Unit index that denotes the outboard.
pub(super) const OUTBOARD: u32 = u32::MAX;

/// A read in flight.
#[derive(Debug, Clone, Copy)]
pub(super) struct Read {
    pub(super) tag: Tag,
    pub(super) index: u32,
    pub(super) bytes: u32,
    pub(super) reader: u32,
    pub(super) server: u32,
    /// Epochs of the reader and the server at the time of the request.
    pub(super) epochs: [u16; 2],
}

/// A read that its server has admitted.
#[derive(Debug)]
pub(super) struct Response {
    pub(super) read: Read,
    pub(super) sending: Option<Sending>,
    /// Its duration on an otherwise idle uplink.
    pub(super) duration_ns: u64,
}

/// Responses that are sent in order.
#[derive(Debug)]
struct Flow {
    key: u32,
    responses: VecDeque<Response>,
    /// The value of [`Uplink::share_ns`] at which the first is complete.
    ends_at: u64,
}

/// A link that its flows share equally.
#[derive(Debug, Default)]
pub(super) struct Uplink {
    flows: Vec<Flow>,
    /// The time of the link that a flow would have had if it had always existed.
    share_ns: u64,
    updated_ns: u64,
}

impl Uplink {
    fn advance(&mut self, now: u64) {
        match self.flows.len() as u64 {
            0 => self.updated_ns = now,
            count => {
                let share_ns = (now - self.updated_ns) / count;
                self.share_ns += share_ns;
                self.updated_ns += share_ns * count;
            }
        }
    }

    pub(super) fn push(&mut self, now: u64, key: u32, response: Response) {
        self.advance(now);
        let ends_at = self.share_ns + response.duration_ns;
        match self.flows.iter_mut().find(|flow| flow.key == key) {
            Some(flow) => flow.responses.push_back(response),
            None => self.flows.push(Flow { key, responses: [response].into(), ends_at }),
        }
    }

    /// Removes a response unless it has begun.
    pub(super) fn cancel(&mut self, reader: u32, tag: Tag) -> Option<Response> {
        let is_cancelled = |response: &Response| (response.read.reader, response.read.tag) == (reader, tag);
        self.flows
            .iter_mut()
            .find_map(|flow| flow.responses.remove(flow.responses.iter().skip(1).position(is_cancelled)? + 1))
    }

    /// Returns the time at which the next response is complete, unless the number of flows changes.
    pub(super) fn next_end_ns(&self) -> Option<u64> {
        let ends_at = self.flows.iter().map(|flow| flow.ends_at).min()?;
        Some(self.updated_ns + ends_at.saturating_sub(self.share_ns) * self.flows.len() as u64)
    }

    /// Removes a response that is complete.
    pub(super) fn pop(&mut self, now: u64) -> Option<Response> {
        self.advance(now);
        let position = self.flows.iter().position(|flow| flow.ends_at <= self.share_ns)?;
        let flow = &mut self.flows[position];
        let response = flow.responses.pop_front();
        match flow.responses.front() {
            Some(next) => flow.ends_at += next.duration_ns,
            None => _ = self.flows.swap_remove(position),
        }
        response
    }

    pub(super) fn into_reads(self) -> impl Iterator<Item = Read> {
        self.flows.into_iter().flat_map(|flow| flow.responses).map(|response| response.read)
    }
}

/// A node's uplink and downlink.
#[derive(Debug, Default)]
pub(super) struct Links {
    pub(super) uplink: Uplink,
    /// The time of the next event for the uplink.
    pub(super) sent_at_ns: Option<u64>,
    pub(super) sends: Sends,
    pub(super) down_free_ns: u64,
    /// The time at which the engine has handled all pieces so far.
    pub(super) engine_free_ns: u64,
    pub(super) sent_bytes: u64,
}

impl Links {
    /// Ends a response that was sent or cancelled.
    pub(super) fn end(&mut self, now: u64, response: &Response) {
        if let Some(sending) = response.sending {
            self.sends.end(now / 1000, sending);
        }
    }
}

/// The links between zones.
#[derive(Debug)]
pub(super) struct WanLinks {
    zones: usize,
    free_ns: Vec<u64>,
    pub(super) bytes: Vec<u64>,
}

impl WanLinks {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let zones = scenario.nodes.iter().map(|node| usize::from(node.zone) + 1).max().unwrap_or(1);
        Self { zones, free_ns: vec![0; zones * zones], bytes: vec![0; zones * zones] }
    }

    /// Queues a transmission between two zones, and returns its completion time without the latency.
    pub(super) fn cross(&mut self, now: u64, from: u8, to: u8, bytes: u64, takes_ns: u64) -> u64 {
        let at = usize::from(from) * self.zones + usize::from(to);
        self.bytes[at] += bytes;
        self.free_ns[at] = self.free_ns[at].max(now) + takes_ns;
        self.free_ns[at]
    }
}
