//! The client for the Hugging Face hub. `http/hub/` answers requests like the hub.

mod access;
mod endpoint;
mod known;
mod refusal;
mod repo;
#[cfg(test)]
mod tests;
mod tree;
mod turns;
mod upstream;

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

pub(crate) use endpoint::leads_to;
pub(crate) use known::Known;
pub(crate) use refusal::{HubError, NO_REVISION, SAID};
pub(crate) use repo::{Repo, RevisionPath, decoded, is_revision, kind, within};
pub(crate) use tree::HubTree;
pub(crate) use turns::HubTurns;
pub(crate) use upstream::{Found, HUB, HubFile, Revision, Upstream};

use self::known::{Right, key};
use self::repo::is_commit;
use crate::bounded::Bounded;
use crate::lock;
use crate::one_by_one::OneByOne;
use crate::remote::RemoteError;

/// Listings that are kept in memory: those of a commit never change.
const MOST_TREES: usize = 64;
/// How the names of listings begin.
const TREE: &str = "tree ";
/// A hub that did not answer is not asked again for so long, where something is known.
const DOWN: Duration = Duration::from_secs(15);

/// What the hub has said: what revisions are, the files of repositories at commits, and who may read them. Where the hub does not answer, what it has
/// said before counts, for those whom it has let see it.
pub(crate) struct Trees {
    files: Mutex<Bounded<String, Arc<HubTree>, MOST_TREES>>,
    access: access::Access,
    pub(crate) known: Arc<Known>,
    /// Hubs that did not answer, and when.
    down: Mutex<HashMap<String, Instant>>,
    /// What revisions were lately, by caller. For so long that is not asked again.
    revisions: Mutex<HashMap<String, (Instant, Revision)>>,
    revalidate: Duration,
    /// Listings that are being read. Whoever wants the same one waits.
    listing: OneByOne,
}

impl Trees {
    pub(crate) fn new(known: Known, revalidate: Duration) -> Self {
        Self {
            files: Mutex::default(),
            access: Default::default(),
            known: Arc::new(known),
            down: Mutex::default(),
            revisions: Mutex::default(),
            revalidate,
            listing: OneByOne::default(),
        }
    }

    fn is_down(&self, hub: &Upstream) -> bool {
        lock(&self.down).get(&hub.endpoint).is_some_and(|since| since.elapsed() < DOWN)
    }

    /// Asks the hub, or takes what it has said before. Where the hub only puts requests off, that counts for what never changes.
    async fn ask<T>(
        &self,
        hub: &Upstream,
        repo: &Repo,
        what: &str,
        asked: impl Future<Output = Result<(T, Vec<u8>), HubError>>,
        read: impl Fn(Vec<u8>) -> Option<T>,
    ) -> Result<T, HubError> {
        let key = key(hub, repo, what);
        let before = async || match self.known.may(hub, repo, Right::Sees).await {
            true => self.known.get(&key).await.and_then(&read),
            false => None,
        };
        if self.is_down(hub)
            && let Some(said) = before().await
        {
            return Ok(said);
        }
        match asked.await {
            Ok((said, text)) => {
                lock(&self.down).remove(&hub.endpoint);
                self.known.put(key, text).await;
                self.known.note(hub, repo, Right::Sees, true).await;
                Ok(said)
            }
            Err(error) if error.is_put_off() && !what.starts_with(TREE) => Err(error),
            Err(error) if error.is_silence() => {
                let said = before().await;
                if !error.is_put_off() {
                    lock(&self.down).insert(hub.endpoint.clone(), Instant::now());
                }
                said.ok_or(error)
            }
            Err(error) => {
                if error.is_denial() {
                    self.known.note(hub, repo, Right::Sees, false).await;
                    self.known.note(hub, repo, Right::Reads, false).await;
                }
                Err(error)
            }
        }
    }

    /// What a branch, a tag or a commit is now. The query says what the caller wants to know about it.
    pub(crate) async fn revision(
        &self,
        hub: &Upstream,
        repo: &Repo,
        revision: &str,
        query: &str,
    ) -> Result<Revision, HubError> {
        let name = format!("{}/{}@{revision}?{query} {}", repo.kind, repo.name, hub.caller());
        if let Some((_, said)) =
            lock(&self.revisions).get(&name).filter(|(since, _)| since.elapsed() < self.revalidate)
        {
            return Ok(said.clone());
        }
        let asked = async {
            let said = hub.revision(repo, revision, query).await?;
            let text = said.about.to_vec();
            Ok((said, text))
        };
        let read = |text: Vec<u8>| Revision::read(text.into());
        // An answer with chosen fields lacks what others want to know later.
        let what = match query.contains("expand") {
            true => format!("revision {revision}?{query}"),
            false => format!("revision {revision}"),
        };
        let said = self.ask(hub, repo, &what, asked, read).await?;
        let mut revisions = lock(&self.revisions);
        revisions.retain(|_, (since, _)| since.elapsed() < self.revalidate);
        revisions.insert(name, (Instant::now(), said.clone()));
        Ok(said)
    }

    /// The commit and the path that a place is: of the ways to read it, the first whose revision exists.
    pub(crate) async fn find(
        &self,
        hub: &Upstream,
        repo: &Repo,
        place: &RevisionPath,
    ) -> Result<Found, HubError> {
        let mut missing = None;
        for (revision, path) in &place.0 {
            let found = |commit: String| Found { revision: revision.clone(), commit, path: path.clone() };
            if is_commit(revision) {
                return Ok(found(revision.clone()));
            }
            match self.revision(hub, repo, revision, "").await {
                Ok(now) => return Ok(found(now.commit)),
                Err(error) if error.is_of_revision() => _ = missing.get_or_insert(error),
                Err(error) => return Err(error),
            }
        }
        Err(missing.unwrap_or_else(|| RemoteError::Absent(hub.endpoint.clone()).into()))
    }

    /// The files of a repository at a commit. Each caller asks for himself: the repository may be private.
    pub(crate) async fn get(
        &self,
        hub: &Upstream,
        repo: &Repo,
        commit: &str,
    ) -> Result<Arc<HubTree>, HubError> {
        let name = format!("{}/{}@{commit} {}", repo.kind, repo.name, hub.caller());
        let listed = || lock(&self.files).get(&name).map(Arc::clone);
        if let Some(files) = listed() {
            return Ok(files);
        }
        let _turn = self.listing.turn(&name).await;
        if let Some(files) = listed() {
            return Ok(files);
        }
        let asked = async {
            let entries = hub.tree(repo, commit).await?;
            let text = serde_json::to_vec(&entries).unwrap_or_default();
            Ok((HubTree::read(entries).map_err(|why| hub.strange(repo, why))?, text))
        };
        let read = |text: Vec<u8>| HubTree::read(serde_json::from_slice(&text).ok()?).ok();
        let files = Arc::new(self.ask(hub, repo, &format!("{TREE}{commit}"), asked, read).await?);
        lock(&self.files).insert(name, Arc::clone(&files));
        Ok(files)
    }

    /// Refuses a caller whom the hub does not let read this file.
    pub(crate) async fn check_access(
        &self,
        hub: &Upstream,
        repo: &Repo,
        commit: &str,
        file: &HubFile,
    ) -> Result<(), HubError> {
        self.access.check(&self.known, hub, repo, commit, file, self.is_down(hub)).await
    }
}
