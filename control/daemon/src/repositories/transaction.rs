//! Handles the ref transactions that the hooks report, before and after Git applies them.
//!
//! An intent is stored before Git changes a ref. If it cannot be stored, Git aborts the transaction.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use velo_git::{Applied, Oid, Refs, RepositoryName, Wanted, check_ref_name};
use velo_object::BlobId;

use super::{Hosted, Repositories, RepositoryError, blocking};
use crate::{lock, now_ms};
use velo_api::ChangePhase;

/// Metadata table: repository name and transaction key → [`Intent`].
const INTENTS: &str = "repository-changes";
/// Maximum number of refs in a stored intent. A larger transaction is not completed after a crash; the next
/// full scan logs its outcome.
const MAX_REMEMBERED: usize = 20_000;
/// Time after which a process that is invisible from here counts as dead.
const UNSEEN: Duration = Duration::from_secs(600);
/// Time for the hook's final report to arrive.
const SETTLE: Duration = Duration::from_secs(3);

/// A ref transaction as the hook reports it.
#[derive(Debug)]
pub(crate) struct Transaction {
    pub(crate) phase: ChangePhase,
    /// Process id of Git.
    pub(crate) process: u32,
    /// Lines of `OLD NEW REF`.
    pub(crate) changes: String,
}

pub(super) type Key = [u8; 16];

/// A ref transaction that has started.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Intent {
    written_ms: u64,
    /// Id and start time of the process that runs it.
    process: Option<(u32, u64)>,
    /// Ref name, old value and new value.
    changes: Vec<(String, Option<Oid>, Option<Oid>)>,
    /// Monotonic creation time. A step of the wall clock must not make a running transaction look abandoned.
    #[serde(skip, default = "Instant::now")]
    seen: Instant,
    #[serde(skip)]
    committed: bool,
    /// Whether it may be logged before Git applies it.
    #[serde(skip)]
    logged: bool,
}

/// The transactions of one repository that have started and are not yet reconciled with the log.
#[derive(Debug, Default)]
pub(super) struct Intents {
    begun: BTreeMap<Key, Intent>,
    /// Deadline until which new transactions are refused, because of a handover.
    pub(super) closed: Option<Instant>,
    /// Forwarded pushes for which Git holds ref locks, with their deadlines.
    pub(super) held: HashMap<Key, Instant>,
    /// Number of consecutive failures to install the hooks.
    pub(super) hook_failures: u32,
}

impl Intents {
    /// Returns the committed transactions and their refs. Omits those that share a ref with a transaction
    /// that is logged ahead but not yet committed.
    pub(super) fn committed(&self) -> Vec<(Key, Vec<String>)> {
        let ahead = self.begun.values().filter(|intent| intent.logged && !intent.committed);
        let ahead: HashSet<&String> =
            ahead.flat_map(|intent| &intent.changes).map(|(name, ..)| name).collect();
        let done = self.begun.iter().filter(|(_, intent)| intent.committed);
        let done = done.filter(|(_, intent)| !intent.changes.iter().any(|(name, ..)| ahead.contains(name)));
        done.map(|(key, intent)| (*key, intent.changes.iter().map(|(name, ..)| name.clone()).collect()))
            .collect()
    }

    /// Returns whether new transactions are refused.
    pub(super) fn is_closed(&self) -> bool {
        self.closed.is_some_and(|until| Instant::now() < until)
    }

    /// Returns whether a forwarded push holds ref locks.
    pub(super) fn is_held(&self) -> bool {
        self.held.values().any(|until| Instant::now() < *until)
    }

    /// Returns the refs that Git is about to change.
    pub(super) fn pending(&self) -> BTreeSet<String> {
        let begun = self.begun.values().filter(|intent| !intent.committed);
        begun.flat_map(|intent| intent.changes.iter().map(|(name, ..)| name.clone())).collect()
    }

    /// Registers a transaction that this process runs itself, and may log ahead.
    pub(super) fn begin_own(&mut self, id: BlobId, changes: Vec<(String, Option<Oid>, Option<Oid>)>) -> Key {
        let (key, own) = (key_of(id), std::process::id());
        let process = began(own).map(|began| (own, began));
        let intent = Intent { logged: true, ..Intent::new(process, changes) };
        self.begun.insert(key, intent);
        key
    }

    /// Marks a transaction as ended, so that its refs are compared with the log. Returns whether it was
    /// known.
    pub(super) fn settle(&mut self, key: &Key) -> bool {
        let intent = self.begun.get_mut(key);
        intent.map(|intent| intent.committed = true).is_some()
    }

    /// Returns whether the process of a pending transaction has died.
    pub(super) fn is_abandoned(&self) -> bool {
        self.begun.values().any(|intent| !intent.committed && intent.is_dead())
    }

    /// Returns whether a transaction is pending.
    pub(super) fn is_busy(&self) -> bool {
        self.begun.values().any(|intent| !intent.committed)
    }
}

fn key_of(id: BlobId) -> Key {
    id.as_bytes()[..16].try_into().expect("16 of 32 bytes")
}

/// Returns the start time of a process in clock ticks, or `None` if it is gone or invisible.
fn began(process: u32) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // The program name in parentheses may contain any character.
    stat.rsplit_once(") ")?.1.split(' ').nth(19)?.parse().ok()
}

/// Like [`began`], but only for Git. A process id from another container may belong to a different program
/// here.
fn git_began(process: u32) -> Option<u64> {
    let name = std::fs::read_to_string(format!("/proc/{process}/comm")).ok()?;
    name.starts_with("git").then(|| began(process)).flatten()
}

fn parse(lines: &str) -> Vec<(String, Option<Oid>, Option<Oid>)> {
    let of_line = |line: &str| {
        let mut words = line.splitn(3, ' ');
        let (old, new, name) = (words.next()?, words.next()?, words.next()?);
        // Symbolic values do not parse and are skipped. Every update checks those refs.
        Some((name.to_owned(), Oid::optional(old).ok()?, Oid::optional(new).ok()?))
    };
    lines.lines().filter_map(of_line).filter(|(name, ..)| name.starts_with("refs/")).collect()
}

fn book_key(name: &RepositoryName, key: &Key) -> Vec<u8> {
    [name.as_str().as_bytes(), &[0], key].concat()
}

impl Repositories {
    /// Handles one phase of a ref transaction.
    ///
    /// # Errors
    /// [`RepositoryError`] if Git must abort.
    pub(crate) async fn note_transaction(
        self: &Arc<Self>,
        name: &RepositoryName,
        transaction: Transaction,
    ) -> Result<(), RepositoryError> {
        let head = self.repository_head(name)?;
        let hosted = self.hosted(name);
        let Transaction { phase, process, changes } = transaction;
        let hash = BlobId::of(format!("{process}\n{changes}").as_bytes());
        let key = key_of(hash);
        let changes = parse(&changes);
        match phase {
            ChangePhase::Prepared => {
                if head.writer != self.node && self.settings.forward_pushes && hosted.git.dir().is_dir() {
                    return self.forward_push(&hosted, head, key, &changes).await;
                }
                if head.writer != self.node {
                    let primary = self.node_called(&head.writer);
                    return Err(RepositoryError::Elsewhere { name: name.clone(), primary });
                }
                if let Some((name, reason)) = changes.iter().find_map(|(name, _, new)| {
                    Some((name, check_ref_name(name).err().filter(|_| new.is_some())?))
                }) {
                    return Err(RepositoryError::Refused(format!("`{name}` cannot be replicated: {reason}")));
                }
                let process = git_began(process).map(|began| (process, began));
                let ahead = self.logs_ahead(&hosted).await?;
                let mut intent = Intent { logged: ahead, ..Intent::new(process, changes.clone()) };
                {
                    let mut intents = lock(&hosted.intents);
                    if intents.is_closed() {
                        return Err(RepositoryError::Moving(name.clone()));
                    }
                    intents.begun.insert(key, intent.clone());
                }
                // The primary may have changed during the wait for the log. From here on, a handover waits
                // for this transaction.
                if let Err(elsewhere) = self.own_head(name) {
                    lock(&hosted.intents).begun.remove(&key);
                    return Err(elsewhere);
                }
                if intent.changes.len() > MAX_REMEMBERED {
                    intent.changes.clear();
                }
                let value = postcard::to_stdvec(&intent).expect("plain data");
                let kept = self.velod.metadata_put(INTENTS, &book_key(name, &key), Some(value)).await;
                if kept.is_err() {
                    lock(&hosted.intents).begun.remove(&key);
                }
                kept?;
                if ahead { self.log_ahead(&hosted, &changes, None).await } else { Ok(()) }
            }
            ChangePhase::Committed => {
                lock(&hosted.intents).held.remove(&key);
                // An unknown transaction started while the control service was down.
                let intent = Intent { committed: true, ..Intent::new(None, changes) };
                lock(&hosted.intents).begun.entry(key).or_insert(intent).committed = true;
                self.news.notify_one();
                Ok(())
            }
            ChangePhase::Aborted => {
                let logged = {
                    let mut intents = lock(&hosted.intents);
                    intents.held.remove(&key);
                    // If it was logged ahead, the next update reverts it.
                    intents.begun.get(&key).is_some_and(|intent| intent.logged) && intents.settle(&key)
                };
                self.news.notify_one();
                if logged { Ok(()) } else { self.forget_intents(&hosted, vec![key]).await }
            }
        }
    }

    /// Removes intents that are logged or were aborted.
    pub(super) async fn forget_intents(
        &self,
        hosted: &Hosted,
        keys: Vec<Key>,
    ) -> Result<(), RepositoryError> {
        for key in keys {
            self.velod.metadata_put(INTENTS, &book_key(&hosted.name, &key), None).await?;
            lock(&hosted.intents).begun.remove(&key);
        }
        Ok(())
    }

    /// Loads the stored intents.
    pub(super) async fn recall_intents(&self) -> Result<(), RepositoryError> {
        for (key, value) in self.velod.metadata_scan(INTENTS).await? {
            let intent: Option<Intent> = postcard::from_bytes(&value).ok();
            let at = key.iter().position(|byte| *byte == 0).unwrap_or(0);
            let name = String::from_utf8_lossy(&key[..at]).parse::<RepositoryName>();
            let hash = key.get(at + 1..).and_then(|hash| Key::try_from(hash).ok());
            let (Some(mut intent), Ok(name), Some(hash)) = (intent, name, hash) else { continue };
            let age = Duration::from_millis(now_ms().saturating_sub(intent.written_ms));
            intent.seen = intent.seen.checked_sub(age).unwrap_or(intent.seen);
            lock(&self.hosted(&name).intents).begun.entry(hash).or_insert(intent);
        }
        Ok(())
    }

    /// Completes transactions whose process was killed. If one ref has its new value, the others get theirs
    /// too. Otherwise the transaction may have been refused, and is dropped. Returns whether there were any.
    pub(super) async fn finish_intents(&self, hosted: &Arc<Hosted>) -> Result<bool, RepositoryError> {
        let dead: Vec<(Key, Intent)> = {
            let intents = lock(&hosted.intents);
            let left = intents.begun.iter().filter(|(_, intent)| !intent.committed && intent.is_dead());
            left.map(|(key, intent)| (*key, intent.clone())).collect()
        };
        for (key, intent) in &dead {
            let (git, changes) = (hosted.git.clone(), intent.changes.clone());
            let stale = intent.age();
            let finished = blocking(move || {
                let names: Vec<&str> = changes.iter().map(|(name, ..)| name.as_str()).collect();
                git.unlock_after(&names, stale);
                if changes.iter().any(|(_, _, new)| new.is_none()) {
                    git.unlock_packed_after(stale);
                }
                let here = git.refs(Some(&names))?;
                let done = |(name, old, new): &(String, Option<Oid>, Option<Oid>)| {
                    old != new && here.get(name) == new.as_ref()
                };
                if !changes.iter().any(done) {
                    return Ok(Applied::default());
                }
                // Refs that no longer have their old value stay as they are. Deletions are skipped, because
                // no client was told that they succeeded.
                let left =
                    changes.iter().filter(|(name, old, new)| new.is_some() && here.get(name) == old.as_ref());
                let refs = left.map(|(name, _, new)| (name.clone(), *new)).collect();
                let known: Refs = here;
                git.apply(&Wanted { known: &known, refs, head: "", node: "", stale })
            });
            match finished.await {
                Ok(applied) => {
                    tracing::info!(repository = %hosted.name, refs = applied.changed, "finished a change whose process had ended");
                }
                // Its objects may never have arrived.
                Err(error) => {
                    tracing::warn!(repository = %hosted.name, %error, "a change whose process had ended is dropped");
                }
            }
            if let Some(intent) = lock(&hosted.intents).begun.get_mut(key) {
                intent.committed = true;
            }
        }
        Ok(!dead.is_empty())
    }
}

impl Intent {
    fn new(process: Option<(u32, u64)>, changes: Vec<(String, Option<Oid>, Option<Oid>)>) -> Self {
        Self { written_ms: now_ms(), process, changes, seen: Instant::now(), committed: false, logged: false }
    }

    fn age(&self) -> Duration {
        self.seen.elapsed()
    }

    /// Returns whether the process of the transaction is gone.
    fn is_dead(&self) -> bool {
        match self.process {
            Some((process, start)) => self.age() > SETTLE && began(process) != Some(start),
            None => self.age() > UNSEEN,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_as_git_tells_them() {
        let (zero, one) = ("0".repeat(40), "1".repeat(40));
        let lines = format!(
            "{zero} {one} refs/heads/a b\n{one} {zero} refs/tags/x\n{zero} {one} HEAD\nref:refs/heads/a ref:refs/heads/b HEAD\n\n"
        );
        let changes = parse(&lines);
        let oid = Some(Oid::Sha1([0x11; 20]));
        assert_eq!(
            changes,
            [("refs/heads/a b".to_owned(), None, oid), ("refs/tags/x".to_owned(), oid, None)]
        );
    }

    #[test]
    fn a_process_is_known_by_when_it_began() {
        let own = std::process::id();
        let intent =
            |process| Intent { seen: Instant::now() - 2 * SETTLE, ..Intent::new(process, Vec::new()) };
        let start = began(own).expect("this process");
        assert!(!intent(Some((own, start))).is_dead());
        assert!(intent(Some((own, start + 1))).is_dead(), "another one has its number now");
        assert!(!Intent { written_ms: 0, ..intent(None) }.is_dead(), "the clock has only moved");
        assert_eq!(git_began(own), None, "no process of Git, so one of another container has its number");
    }
}
