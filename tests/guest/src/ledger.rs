//! The ledger of acknowledged operations. The host builds it from the guest's [`Event`]s, and the guest
//! checks its nodes against it after the next boot.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// One line of the guest's output. A `Try…` event precedes a command, and its counterpart follows on success.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// The nodes are being started.
    Starting,
    /// The nodes have passed the check against the ledger.
    Checked {
        /// Number of checked roots.
        roots: usize,
        /// Of these, trees written out and compared with their source.
        read_back: usize,
    },
    /// Puts, pulls, refs and removals begin.
    Working,
    /// The first node starts to put content.
    TryPut {
        /// Seed of the content.
        key: u64,
    },
    /// The put has succeeded.
    Put {
        /// Seed of the content.
        key: u64,
        /// Id of the content.
        id: String,
    },
    /// The second node starts to get content.
    TryPull {
        /// Seed of the content.
        key: u64,
    },
    /// The get has succeeded.
    Pulled {
        /// Seed of the content.
        key: u64,
    },
    /// The second node has pinned content.
    Pinned {
        /// Seed of the content.
        key: u64,
    },
    /// Both nodes start to remove content.
    TryRemove {
        /// Seed of the content.
        key: u64,
    },
    /// The removal has succeeded.
    Removed {
        /// Seed of the content.
        key: u64,
    },
    /// A name is being set.
    TryRef {
        /// The name.
        name: String,
        /// Its new target.
        id: String,
    },
    /// A name was set, or was found with this target after a boot.
    Ref {
        /// The name.
        name: String,
        /// Its target.
        id: String,
    },
}

/// State of content that was put.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// Its id.
    pub id: String,
    /// Whether the second node has acknowledged its get.
    pub pulled: bool,
    /// Whether the second node has acknowledged its pin.
    pub pinned: bool,
    /// Whether anything was acknowledged since the last check.
    pub fresh: bool,
}

/// The possible targets of a name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Name {
    /// The last acknowledged target.
    pub acknowledged: Option<String>,
    /// Targets of later, unacknowledged updates.
    pub tried: Vec<String>,
}

impl Name {
    /// Whether the name may have this id now (or none).
    pub fn may_be(&self, id: Option<&str>) -> bool {
        self.acknowledged.as_deref() == id || id.is_some_and(|id| self.tried.iter().any(|tried| tried == id))
    }
}

/// The acknowledged and pending operations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    /// Content that must exist, by key.
    pub contents: BTreeMap<u64, Content>,
    /// Key of an unacknowledged put.
    pub pending_put: Option<u64>,
    /// Content with an unacknowledged removal, which may or may not exist.
    pub pending_removals: BTreeMap<u64, String>,
    /// Removed: must not be pinned.
    pub removed: BTreeMap<u64, String>,
    /// The names.
    pub names: BTreeMap<String, Name>,
    /// The next unused key.
    pub next_key: u64,
}

impl Ledger {
    /// Applies an event.
    pub fn record(&mut self, event: &Event) {
        match event {
            Event::Starting | Event::Working | Event::TryPull { .. } => {}
            Event::Checked { .. } => self.contents.values_mut().for_each(|content| content.fresh = false),
            Event::TryPut { key } => {
                self.pending_put = Some(*key);
                self.next_key = self.next_key.max(key + 1);
            }
            Event::Put { key, id } => {
                self.pending_put = None;
                let content = Content { id: id.clone(), pulled: false, pinned: false, fresh: true };
                self.contents.insert(*key, content);
            }
            Event::Pulled { key } => self.update(*key, |content| content.pulled = true),
            Event::Pinned { key } => self.update(*key, |content| content.pinned = true),
            Event::TryRemove { key } => {
                if let Some(content) = self.contents.remove(key) {
                    self.pending_removals.insert(*key, content.id);
                }
            }
            Event::Removed { key } => {
                if let Some(id) = self.pending_removals.remove(key) {
                    self.removed.insert(*key, id);
                }
            }
            Event::TryRef { name, id } => self.names.entry(name.clone()).or_default().tried.push(id.clone()),
            Event::Ref { name, id } => {
                self.names.insert(name.clone(), Name { acknowledged: Some(id.clone()), tried: Vec::new() });
            }
        }
    }

    fn update(&mut self, key: u64, change: impl FnOnce(&mut Content)) {
        if let Some(content) = self.contents.get_mut(&key) {
            content.fresh = true;
            change(content);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledged_state_is_required_and_attempted_state_is_allowed() {
        let mut ledger = Ledger::default();
        let text = |id: &str| id.to_owned();
        for event in [
            Event::TryPut { key: 0 },
            Event::Put { key: 0, id: text("x") },
            Event::TryPut { key: 1 },
            Event::TryRef { name: text("n"), id: text("x") },
            Event::Pulled { key: 0 },
        ] {
            ledger.record(&event);
        }
        assert!(ledger.contents[&0].pulled && !ledger.contents[&0].pinned);
        assert_eq!((ledger.pending_put, ledger.next_key), (Some(1), 2));
        assert!(ledger.names["n"].may_be(None) && ledger.names["n"].may_be(Some("x")));
        ledger.record(&Event::Ref { name: text("n"), id: text("x") });
        ledger.record(&Event::TryRef { name: text("n"), id: text("y") });
        assert!(!ledger.names["n"].may_be(None) && !ledger.names["n"].may_be(Some("z")));
        assert!(ledger.names["n"].may_be(Some("x")) && ledger.names["n"].may_be(Some("y")));
        ledger.record(&Event::TryRemove { key: 0 });
        assert!(ledger.contents.is_empty() && ledger.removed.is_empty());
        ledger.record(&Event::Removed { key: 0 });
        assert_eq!(ledger.removed[&0], "x");
    }
}
