//! The log of a board with many participants travels in segments through a tree of relays.
//!
//! Every node needs the value of every piece. If each fetched them with its reports, one host would send the whole log to
//! all. Replies then carry only what the tree has failed to deliver, and what preceded the participant.

use std::collections::BTreeMap;
use std::ops::Range;

use velo_object::NodeId;

use super::MAX_NOTES;

/// Up to this number of participants, replies carry the whole log.
const MAX_DIRECT: usize = 8;

/// The positions in the log of one board.
#[derive(Debug, Default)]
pub(super) struct Segments {
    /// The participants that accept segments, each with the start of its first.
    subscribers: BTreeMap<NodeId, usize>,
    /// The end of the notes that were given to the tree, and of those whose delivery has ended.
    sent: usize,
    settled: usize,
    is_active: bool,
    has_sent_mapping: bool,
}

impl Segments {
    pub(super) fn subscribe(&mut self, node: NodeId, log_len: usize) {
        if !self.is_active {
            self.sent = log_len;
            self.settled = log_len;
        }
        self.subscribers.entry(node).or_insert(self.sent);
        self.is_active |= self.subscribers.len() > MAX_DIRECT;
    }

    pub(super) fn unsubscribe(&mut self, node: &NodeId) {
        self.subscribers.remove(node);
    }

    pub(super) fn subscribers(&self) -> Vec<NodeId> {
        self.subscribers.keys().copied().collect()
    }

    /// Returns the end of the notes that a reply to this node may carry, if segments bring it the rest.
    pub(super) fn reply_limit(&self, node: &NodeId) -> Option<usize> {
        self.subscribers.get(node).filter(|_| self.is_active).map(|first| self.settled.max(*first))
    }

    pub(super) fn is_due(&self, log_len: usize, has_mapping: bool) -> bool {
        self.is_active && (self.sent < log_len || has_mapping && !self.has_sent_mapping)
    }

    /// Returns the notes of the next segment.
    pub(super) fn take(&mut self, log_len: usize, has_mapping: bool) -> Range<usize> {
        let notes = self.sent..log_len.min(self.sent + MAX_NOTES);
        self.sent = notes.end;
        self.has_sent_mapping = has_mapping && notes.end == log_len;
        notes
    }

    pub(super) fn settle(&mut self, end: usize) {
        self.settled = self.settled.max(end.min(self.sent));
    }
}
