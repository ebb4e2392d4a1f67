//! The warnings that velod's status lists. Each is also logged once.

use parking_lot::Mutex;
use velo_config::Fabric;
use velo_object::NodeId;
use velo_swarm::DeviceId;

const MAX_NOTES: usize = 64;

/// Something whose latest note replaces the earlier ones, and ends when it works again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subject {
    /// The port of this worker.
    Port(usize),
    /// A fabric to a peer.
    Peer(NodeId, Fabric),
    /// The RDMA port with this index to a peer.
    Rail(NodeId, usize),
    /// A disk or a caller's volume.
    Device(DeviceId),
}

/// The latest notes, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Notes(Mutex<Vec<(Option<Subject>, String)>>);

impl Notes {
    /// Adds a note that stays.
    pub(crate) fn add(&self, text: String) {
        self.insert(None, text);
    }

    /// Replaces the note about a subject.
    pub(crate) fn set(&self, subject: Subject, text: String) {
        self.insert(Some(subject), text);
    }

    pub(crate) fn clear(&self, subject: Subject) {
        self.0.lock().retain(|(other, _)| *other != Some(subject));
    }

    pub(crate) fn all(&self) -> Vec<String> {
        self.0.lock().iter().map(|(_, text)| text.clone()).collect()
    }

    fn insert(&self, subject: Option<Subject>, text: String) {
        let mut notes = self.0.lock();
        if notes.iter().any(|(_, other)| *other == text) {
            return;
        }
        tracing::warn!("{text}");
        notes.retain(|(other, _)| subject.is_none() || *other != subject);
        if notes.len() == MAX_NOTES {
            notes.remove(0);
        }
        notes.push((subject, text));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_has_one_note_until_it_works_again() {
        let notes = Notes::default();
        ["a", "b", "a"].into_iter().for_each(|text| notes.add(text.to_owned()));
        for (port, text) in [(0, "down"), (1, "other"), (0, "up")] {
            notes.set(Subject::Port(port), text.to_owned());
        }
        notes.clear(Subject::Port(1));
        assert_eq!(notes.all(), ["a", "b", "up"]);
    }
}
