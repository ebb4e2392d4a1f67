//! Tracks the ref transactions of one repository from their start until they are in the log.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use velo_core::access::Charge;
use velo_git::{Oid, RepositoryName};
use velo_object::BlobId;
use velo_order::Order as _;
use velo_runtime::now_ms;

use super::error::RepositoryError;

/// Time after which a process in another PID namespace is assumed dead.
const UNKNOWN_PROCESS_TIMEOUT: Duration = Duration::from_mins(10);

/// Time for the hook's final report to arrive.
const REPORT_GRACE: Duration = Duration::from_secs(3);

pub(super) type IntentKey = [u8; 16];

/// A ref transaction that has started.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Intent {
    pub(super) written_ms: u64,
    /// Id and start time of the process that runs it.
    pub(super) process: Option<(u32, u64)>,
    /// Ref name, old value and new value.
    pub(super) changes: Vec<(String, Option<Oid>, Option<Oid>)>,
    /// Monotonic creation time. A step of the wall clock must not make a running transaction look abandoned.
    #[serde(skip, default = "Instant::now")]
    pub(super) created: Instant,
    /// The last time at which its hook was known to wait.
    #[serde(skip)]
    pub(super) renewed: Option<Instant>,
    #[serde(skip)]
    pub(super) committed: bool,
    /// Whether it may be logged before Git applies it.
    #[serde(skip)]
    pub(super) logged: bool,
    /// The quota of its objects, until their pack is pinned.
    #[serde(skip)]
    pub(super) _charge: Option<Arc<Charge>>,
    /// Whether this process runs it instead of a hook.
    #[serde(skip)]
    pub(super) is_in_process: bool,
}

impl Intent {
    pub(super) fn new(process: Option<(u32, u64)>, changes: Vec<(String, Option<Oid>, Option<Oid>)>) -> Self {
        Self {
            written_ms: now_ms(),
            process,
            changes,
            created: Instant::now(),
            renewed: None,
            _charge: None,
            committed: false,
            logged: false,
            is_in_process: false,
        }
    }

    pub(super) fn age(&self) -> Duration {
        self.created.elapsed()
    }

    /// Returns whether the process of the transaction is gone.
    pub(super) fn is_dead(&self) -> bool {
        match self.process {
            Some((process, start)) => self.age() > REPORT_GRACE && start_time(process) != Some(start),
            None => self.renewed.unwrap_or(self.created).elapsed() > UNKNOWN_PROCESS_TIMEOUT,
        }
    }
}

/// The transactions of one repository that have started and are not yet reconciled with the log.
#[derive(Debug, Default)]
pub(super) struct Intents {
    pub(super) active: BTreeMap<IntentKey, Intent>,
    /// Deadline until which new transactions are refused, because of a handover.
    pub(super) closed_until: Option<Instant>,
    /// Whether they are refused because of a purge.
    pub(super) is_purging: bool,
    /// Forwarded pushes for which Git holds ref locks, with their deadlines and refs.
    pub(super) forwarded: HashMap<IntentKey, (Instant, Vec<String>)>,
    /// The refs that such a lock has kept from getting their values in the log.
    pub(super) deferred: BTreeSet<String>,
    /// Number of consecutive failures to install the hooks.
    pub(super) hook_failures: u32,
}

impl Intents {
    /// Returns the committed transactions and their refs. A transaction is omitted if one of its refs also
    /// belongs to an uncommitted transaction that is logged ahead.
    pub(super) fn committed(&self) -> Vec<(IntentKey, Vec<String>)> {
        let logged_ahead = self.active.values().filter(|intent| intent.logged && !intent.committed);
        let logged_ahead: HashSet<&String> =
            logged_ahead.flat_map(|intent| &intent.changes).map(|(name, ..)| name).collect();
        let committed = self.active.iter().filter(|(_, intent)| intent.committed);
        let committed = committed
            .filter(|(_, intent)| !intent.changes.iter().any(|(name, ..)| logged_ahead.contains(name)));
        committed
            .map(|(key, intent)| (*key, intent.changes.iter().map(|(name, ..)| name.clone()).collect()))
            .collect()
    }

    /// Returns whether new transactions are refused.
    pub(super) fn is_closed(&self) -> bool {
        self.is_purging || self.closed_until.is_some_and(|until| Instant::now() < until)
    }

    /// Returns the refs that forwarded pushes have locked.
    pub(super) fn forwarded_refs(&self) -> BTreeSet<String> {
        let running = self.forwarded.values().filter(|(until, _)| Instant::now() < *until);
        running.flat_map(|(_, names)| names.iter().cloned()).collect()
    }

    /// Fails during a handover, or if this process is about to change one of the refs. It holds no lock while it waits
    /// for acknowledgements, so the log could get a second change of the same old value.
    pub(super) fn check_open(
        &self,
        repository: &RepositoryName,
        changes: &[(String, Option<Oid>, Option<Oid>)],
    ) -> Result<(), RepositoryError> {
        if self.is_closed() {
            return Err(RepositoryError::HandoverInProgress(repository.clone()));
        }
        let own = self.active.values().filter(|intent| intent.is_in_process && !intent.committed);
        let names: HashSet<&String> = own.flat_map(|intent| &intent.changes).map(|(name, ..)| name).collect();
        match changes.iter().find(|(name, ..)| names.contains(name)) {
            Some((name, ..)) => Err(RepositoryError::Refused(format!(
                "another push is changing {name}: fetch, and push again"
            ))),
            None => Ok(()),
        }
    }

    /// Returns the refs whose values in the log may be ahead of those in Git.
    pub(super) fn logged_ahead(&self) -> BTreeSet<String> {
        let changes = self.active.values().filter(|intent| intent.logged).flat_map(|intent| &intent.changes);
        changes.map(|(name, ..)| name).chain(&self.deferred).cloned().collect()
    }

    /// Returns the values that transactions give each ref, oldest first.
    pub(super) fn new_values(&self) -> HashMap<String, Vec<Option<Oid>>> {
        let mut intents = Vec::from_iter(self.active.values());
        intents.order_by_key(|intent| intent.created);
        let mut values = HashMap::<_, Vec<_>>::new();
        for (name, _, new) in intents.into_iter().flat_map(|intent| &intent.changes) {
            values.entry(name.clone()).or_default().push(*new);
        }
        values
    }

    /// Returns the refs that Git is about to change.
    pub(super) fn pending(&self) -> BTreeSet<String> {
        let pending = self.active.values().filter(|intent| !intent.committed);
        pending.flat_map(|intent| intent.changes.iter().map(|(name, ..)| name.clone())).collect()
    }

    /// Registers a transaction that this process runs itself, and may log ahead.
    pub(super) fn begin_in_process(
        &mut self,
        id: BlobId,
        changes: Vec<(String, Option<Oid>, Option<Oid>)>,
    ) -> IntentKey {
        let key = key_of(id);
        let pid = std::process::id();
        let process = start_time(pid).map(|started_at| (pid, started_at));
        let intent = Intent { logged: true, is_in_process: true, ..Intent::new(process, changes) };
        self.active.insert(key, intent);
        key
    }

    /// Records that the process of a transaction still runs.
    pub(super) fn renew(&mut self, key: &IntentKey) {
        self.active.entry(*key).and_modify(|intent| intent.renewed = Some(Instant::now()));
    }

    /// Marks a transaction as ended, so that its refs are compared with the log. Returns whether it was
    /// known.
    pub(super) fn mark_ended(&mut self, key: &IntentKey) -> bool {
        let intent = self.active.get_mut(key);
        intent.map(|intent| intent.committed = true).is_some()
    }

    /// Returns whether the process of a pending transaction has died.
    pub(super) fn has_abandoned(&self) -> bool {
        self.active.values().any(|intent| !intent.committed && intent.is_dead())
    }

    /// Returns whether a transaction is pending.
    pub(super) fn has_pending(&self) -> bool {
        self.active.values().any(|intent| !intent.committed)
    }
}

pub(super) fn key_of(id: BlobId) -> IntentKey {
    id.as_bytes()[..16].try_into().expect("16 of 32 bytes")
}

/// Returns the start time of a process in clock ticks, or `None` if `/proc` does not list it.
fn start_time(process: u32) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // The program name in parentheses may contain any character.
    stat.rsplit_once(") ")?.1.split(' ').nth(19)?.parse().ok()
}

/// Like [`start_time`], but only for Git. A process id from another container may belong to a different
/// program here.
pub(super) fn git_start_time(process: u32) -> Option<u64> {
    let name = std::fs::read_to_string(format!("/proc/{process}/comm")).ok()?;
    name.starts_with("git").then(|| start_time(process)).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_identified_by_its_start_time() {
        let pid = std::process::id();
        let intent = |process| Intent {
            created: Instant::now() - 2 * REPORT_GRACE,
            ..Intent::new(process, Vec::new())
        };
        let start = start_time(pid).expect("this process");
        assert!(!intent(Some((pid, start))).is_dead());
        assert!(intent(Some((pid, start + 1))).is_dead(), "PID was reused");
        assert!(!Intent { written_ms: 0, ..intent(None) }.is_dead(), "a wall clock step is ignored");
        assert_eq!(git_start_time(pid), None, "a process other than Git is ignored");
    }
}
