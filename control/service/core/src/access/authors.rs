//! The callers that have made the versions of names.
//!
//! The record of a name has no field for them, and its format is fixed. The node that served a change keeps its author,
//! and copies it to the voters. Both happen after the response, so a change takes no longer. The audit log is the
//! complete record.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use velo_object::NodeId;
use velo_peers::access::{AccessRequest, AccessResponse, Author, MAX_AUTHORS};
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::refs::{RefName, Value, is_internal};
use velo_runtime::{boxed, now_ms};

use crate::cluster::Cluster;
use crate::names::Names;
use crate::peers::{CALL_TIMEOUT, PeerError};
use crate::velod::{Velod, VelodError};

/// The table of the metadata database: a name with its authors, by name.
const TABLE: &str = "authors";
/// The pause after a write, in which further authors collect for the next one.
const WRITE_PAUSE: Duration = Duration::from_millis(100);
/// The time for which the authors of an unknown name stay. Its uploads may not be published yet.
const ORPHAN_LIFETIME_MS: u64 = 30 * 24 * 3600 * 1000;

/// The author of a version that publishes uploads. It stands for their callers.
const PUBLICATION: &str = "S3 uploads";

#[derive(Default)]
struct State {
    /// The oldest is first.
    authors: HashMap<RefName, Vec<Author>>,
    unsaved: BTreeSet<RefName>,
    unsent: Vec<(RefName, Author)>,
}

/// The authors that this node knows.
pub struct Authors {
    cluster: Arc<Cluster>,
    velod: Velod,
    names: Arc<Names>,
    state: Mutex<State>,
    changed: Notify,
}

/// Returns the authors of each version. `versions` are ordered from the newest.
fn attribute(versions: &[Value], authors: &BTreeSet<Author>) -> BTreeMap<u64, Vec<String>> {
    let mut attributed = BTreeMap::new();
    for value in versions {
        let of_version = || authors.iter().filter(|author| author.version == value.version);
        // The numbers begin again after the cluster has forgotten a removed name, so the time must match too.
        let mut who = BTreeSet::from_iter(
            of_version()
                .filter(|author| !author.is_upload && author.at_ms == value.written_ms)
                .map(|a| a.who.clone()),
        );
        let is_publication = who.remove(PUBLICATION);
        let uploaders = |version: u64| {
            let of_version = authors.iter().filter(|author| author.is_upload && author.version == version);
            Some(BTreeSet::from_iter(of_version.map(|author| format!("{} by S3", author.who))))
                .filter(|who| !who.is_empty())
        };
        if who.is_empty() {
            // An upload that ends during a publication is recorded for that one, but is a part of the next.
            let earlier = || {
                is_publication
                    .then(|| uploaders(value.version - 1).unwrap_or([PUBLICATION.to_owned()].into()))
            };
            who = uploaders(value.version).or_else(earlier).unwrap_or_default();
        }
        attributed.extend((!who.is_empty()).then(|| (value.version, Vec::from_iter(who))));
    }
    attributed
}

impl Authors {
    pub(super) async fn open(cluster: Arc<Cluster>, names: Arc<Names>) -> Result<Self, VelodError> {
        let velod = cluster.peers().velod;
        let stored = velod.metadata_scan(TABLE).await?;
        let authors = stored.iter().filter_map(|(_, bytes)| postcard::from_bytes(bytes).ok()).collect();
        let state = Mutex::new(State { authors, ..State::default() });
        Ok(Self { cluster, velod, names, state, changed: Notify::new() })
    }

    /// Records the author of a version.
    pub fn record(&self, name: &RefName, value: &Value, who: String) {
        self.add(name, Author { at_ms: value.written_ms, version: value.version, is_upload: false, who });
    }

    /// Records that a version publishes uploads.
    pub fn record_publication(&self, name: &RefName, value: &Value) {
        self.record(name, value, PUBLICATION.to_owned());
    }

    /// Returns whether this node knows that recent versions of a name publish uploads.
    pub fn has_uploads(&self, name: &RefName) -> bool {
        self.local(name).iter().any(|author| author.is_upload || author.who == PUBLICATION)
    }

    /// Records a caller that has changed objects by S3. Returns the version that will publish them, if this is the caller's
    /// first change for it.
    pub fn record_upload(&self, name: &RefName, who: String) -> Option<u64> {
        let version = self.names.refs().get(name).map_or(0, |state| state.current.value().version) + 1;
        self.add(name, Author { at_ms: now_ms(), version, is_upload: true, who }).then_some(version)
    }

    fn add(&self, name: &RefName, author: Author) -> bool {
        let is_new = !is_internal(name.as_str()) && self.insert(name.clone(), author.clone());
        if is_new {
            self.state.lock().unsent.push((name.clone(), author));
            self.changed.notify_one();
        }
        is_new
    }

    /// Returns whether the author was new.
    pub(super) fn insert(&self, name: RefName, author: Author) -> bool {
        let mut state = self.state.lock();
        let known = state.authors.entry(name.clone()).or_default();
        let is_same = |other: &Author| {
            (other.version, other.is_upload, &other.who) == (author.version, author.is_upload, &author.who)
                && (author.is_upload || other.at_ms == author.at_ms)
        };
        if known.iter().any(is_same) {
            return false;
        }
        known.push(author);
        known.drain(..known.len().saturating_sub(MAX_AUTHORS));
        state.unsaved.insert(name);
        self.changed.notify_one();
        true
    }

    pub(super) fn local(&self, name: &RefName) -> Vec<Author> {
        self.state.lock().authors.get(name).cloned().unwrap_or_default()
    }

    /// Returns the reachable members that know authors: the voters, and the others.
    fn members(&self) -> [Vec<NodeId>; 2] {
        let voters = self.names.voters();
        let members = self.cluster.downloading_members();
        <(Vec<_>, Vec<_>)>::into(
            members.into_iter().map(|(node, _)| node).partition(|node| voters.contains(node)),
        )
    }

    /// Returns the known authors by version. Other members are asked only while some are missing.
    #[boxed]
    pub async fn of(&self, name: &RefName, versions: &[Value]) -> BTreeMap<u64, Vec<String>> {
        let mut authors = BTreeSet::from_iter(self.local(name));
        let request = PeerRequest::Access(AccessRequest::Authors(name.clone()));
        let mut attributed = BTreeMap::new();
        for members in self.members() {
            for (_, reply) in self.cluster.request_each(members, &request).await {
                if let Ok(PeerResponse::Access(AccessResponse::Authors(others))) = reply {
                    authors.extend(others);
                }
            }
            attributed = attribute(versions, &authors);
            if attributed.len() >= versions.len().min(MAX_AUTHORS) {
                break;
            }
        }
        attributed
    }

    /// Forgets the authors of names that no longer have a record.
    pub fn expire(&self) {
        let is_old = |authors: &[Author]| {
            authors.iter().all(|a| a.at_ms.saturating_add(ORPHAN_LIFETIME_MS) < now_ms())
        };
        let mut orphans = Vec::from_iter(
            self.state
                .lock()
                .authors
                .iter()
                .filter(|(_, authors)| is_old(authors))
                .map(|(name, _)| name.clone()),
        );
        orphans.retain(|name| self.names.refs().get(name).is_none());
        let mut state = self.state.lock();
        orphans.iter().for_each(|name| _ = state.authors.remove(name));
        state.unsaved.extend(orphans);
        self.changed.notify_one();
    }

    /// Stores the new authors, and sends them to the voters. A failure loses one of their copies.
    #[boxed]
    pub async fn flush(&self) {
        let (changes, unsent) = {
            let state = &mut *self.state.lock();
            let change = |name: RefName| {
                let value =
                    state.authors.get(&name).and_then(|authors| postcard::to_vec(&(&name, authors)).ok());
                (String::from(name).into_bytes(), value)
            };
            let changes = std::mem::take(&mut state.unsaved).into_iter().map(change).collect();
            (changes, std::mem::take(&mut state.unsent))
        };
        self.velod.metadata_put_all(TABLE, changes).await;
        for authors in unsent.chunks(MAX_AUTHORS) {
            let [voters, _] = self.members();
            let request = AccessRequest::PushAuthors(authors.to_vec());
            self.cluster.request_each(voters, &PeerRequest::Access(request)).await;
        }
    }

    /// Sends all authors to a member, before this node leaves.
    #[boxed]
    pub async fn copy_to(&self, node: NodeId) -> Result<(), PeerError> {
        let mut all = Vec::new();
        for (name, authors) in &self.state.lock().authors {
            all.extend(authors.iter().map(|author| (name.clone(), author.clone())));
        }
        for batch in all.chunks(MAX_AUTHORS) {
            let request = PeerRequest::Access(AccessRequest::PushAuthors(batch.to_vec()));
            self.cluster.peers().request(node, &request, CALL_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Calls [`Self::flush`] after each change. Never returns.
    pub(crate) async fn flush_loop(&self) {
        loop {
            self.changed.notified().await;
            self.flush().await;
            tokio::time::sleep(WRITE_PAUSE).await;
        }
    }
}
