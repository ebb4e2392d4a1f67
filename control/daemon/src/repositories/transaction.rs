//! Changes of refs that Git reports through the hook `reference-transaction`, before and after it makes them.
//!
//! A change is stored before Git makes it. If it cannot be stored, Git does not make it. If the process is killed halfway, the change is completed
//! from the stored record, and its locks are removed.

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

/// The book's table of changes that have begun: repository and a hash → [`Intent`].
const INTENTS: &str = "repository-changes";
/// Changes of more refs at once are not finished after a crash, so that they need not stand in the book; the next comparison of all refs finds what
/// came of them.
const MAX_REMEMBERED: usize = 20_000;
/// A process that cannot be seen from here is taken for dead after this.
const UNSEEN: Duration = Duration::from_secs(600);
/// A hook that tells of the end may still be on its way.
const SETTLE: Duration = Duration::from_secs(3);

/// What the hook tells.
#[derive(Debug)]
pub(crate) struct Transaction {
    pub(crate) phase: ChangePhase,
    /// The process of git.
    pub(crate) process: u32,
    /// As git has it: `OLD NEW REF` in each line.
    pub(crate) changes: String,
}

pub(super) type Key = [u8; 16];

/// A change that has begun.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Intent {
    written_ms: u64,
    /// The process that makes it, and when it began, as the kernel counts.
    process: Option<(u32, u64)>,
    /// Name, old and new.
    changes: Vec<(String, Option<Oid>, Option<Oid>)>,
    /// When this process learnt of it. A step of the clock must not make a running change look abandoned.
    #[serde(skip, default = "Instant::now")]
    seen: Instant,
    #[serde(skip)]
    committed: bool,
    /// Whether the log may have it before git does.
    #[serde(skip)]
    logged: bool,
}

/// The changes of one repository that have begun and are not in the log.
#[derive(Debug, Default)]
pub(super) struct Intents {
    begun: BTreeMap<Key, Intent>,
    /// Until then no change begins: another node takes over.
    pub(super) closed: Option<Instant>,
    /// Until then git holds refs of this replica, for pushes that go to the primary first.
    pub(super) held: HashMap<Key, Instant>,
    /// How often the hooks of the repository could not be installed, one time after the other.
    pub(super) hook_failures: u32,
}

impl Intents {
    /// Those that are done, and the refs that they changed. They wait where the log has the next value of such a ref already, and git has not.
    pub(super) fn committed(&self) -> Vec<(Key, Vec<String>)> {
        let ahead = self.begun.values().filter(|intent| intent.logged && !intent.committed);
        let ahead: HashSet<&String> =
            ahead.flat_map(|intent| &intent.changes).map(|(name, ..)| name).collect();
        let done = self.begun.iter().filter(|(_, intent)| intent.committed);
        let done = done.filter(|(_, intent)| !intent.changes.iter().any(|(name, ..)| ahead.contains(name)));
        done.map(|(key, intent)| (*key, intent.changes.iter().map(|(name, ..)| name.clone()).collect()))
            .collect()
    }

    /// Whether no change may begin now.
    pub(super) fn is_closed(&self) -> bool {
        self.closed.is_some_and(|until| Instant::now() < until)
    }

    /// Whether the replica's refs are left to git for a moment.
    pub(super) fn is_held(&self) -> bool {
        self.held.values().any(|until| Instant::now() < *until)
    }

    /// The refs that git is about to change.
    pub(super) fn pending(&self) -> BTreeSet<String> {
        let begun = self.begun.values().filter(|intent| !intent.committed);
        begun.flat_map(|intent| intent.changes.iter().map(|(name, ..)| name.clone())).collect()
    }

    /// Notes a change that this process makes itself, and that is in the log before it.
    pub(super) fn begin_own(&mut self, id: BlobId, changes: Vec<(String, Option<Oid>, Option<Oid>)>) -> Key {
        let (key, own) = (key_of(id), std::process::id());
        let process = began(own).map(|began| (own, began));
        let intent = Intent { logged: true, ..Intent::new(process, changes) };
        self.begun.insert(key, intent);
        key
    }

    /// A change is done, or is not going to happen: what the log has of it is to be compared with the refs. Whether it is known.
    pub(super) fn settle(&mut self, key: &Key) -> bool {
        let intent = self.begun.get_mut(key);
        intent.map(|intent| intent.committed = true).is_some()
    }

    /// Whether a process that was about to change something has ended without a word.
    pub(super) fn is_abandoned(&self) -> bool {
        self.begun.values().any(|intent| !intent.committed && intent.is_dead())
    }

    /// Whether git is about to change something.
    pub(super) fn is_busy(&self) -> bool {
        self.begun.values().any(|intent| !intent.committed)
    }
}

fn key_of(id: BlobId) -> Key {
    id.as_bytes()[..16].try_into().expect("16 of 32 bytes")
}

/// When a process began, as the kernel counts; none where it is gone or cannot be seen.
fn began(process: u32) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // The name of the program, in brackets, may have anything in it.
    stat.rsplit_once(") ")?.1.split(' ').nth(19)?.parse().ok()
}

/// The same of a process of Git. The number may come from another container, and mean another program here.
fn git_began(process: u32) -> Option<u64> {
    let name = std::fs::read_to_string(format!("/proc/{process}/comm")).ok()?;
    name.starts_with("git").then(|| began(process)).flatten()
}

fn parse(lines: &str) -> Vec<(String, Option<Oid>, Option<Oid>)> {
    let of_line = |line: &str| {
        let mut words = line.splitn(3, ' ');
        let (old, new, name) = (words.next()?, words.next()?, words.next()?);
        // A symbolic ref has a name for a value; those are looked at with every update.
        Some((name.to_owned(), Oid::optional(old).ok()?, Oid::optional(new).ok()?))
    };
    lines.lines().filter_map(of_line).filter(|(name, ..)| name.starts_with("refs/")).collect()
}

fn book_key(name: &RepositoryName, key: &Key) -> Vec<u8> {
    [name.as_str().as_bytes(), &[0], key].concat()
}

impl Repositories {
    /// Git is about to change refs, has changed them, or will not.
    ///
    /// # Errors
    /// [`RepositoryError`]: git must not go on.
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
                // Waiting for the log may have taken long: another node may be the primary by now. From here on a handover waits for this change.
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
                // One that is not known began while this control plane was down.
                let intent = Intent { committed: true, ..Intent::new(None, changes) };
                lock(&hosted.intents).begun.entry(key).or_insert(intent).committed = true;
                self.news.notify_one();
                Ok(())
            }
            ChangePhase::Aborted => {
                let logged = {
                    let mut intents = lock(&hosted.intents);
                    intents.held.remove(&key);
                    // What the log has already is taken back there.
                    intents.begun.get(&key).is_some_and(|intent| intent.logged) && intents.settle(&key)
                };
                self.news.notify_one();
                if logged { Ok(()) } else { self.forget_intents(&hosted, vec![key]).await }
            }
        }
    }

    /// These changes are in the log, or never happened.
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

    /// What had begun before this control plane did.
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

    /// Finishes changes whose process was killed in the middle: where one of its refs has its new value, the others get theirs, too. Where none has,
    /// nothing had been done, and the change may have been refused: it is dropped. Whether there were any.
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
                // Refs that have moved on since, or that it had changed already, stay as they are. So do those that it was to delete: nobody was told
                // that they are gone.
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
                // Its objects may never have come.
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

    /// Whether nobody goes on with it.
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
