//! The hub's items and scopes in the record of access ([`crate::access`]).
//!
//! A grant covers one item of one commit, such as a file, and a revocation covers a repository. A *right* also
//! covers a repository, but applies only to public commits: other callers can add commits to the cache after this
//! caller has lost its access. The records of the anonymous caller count for everybody.

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use velo_peers::readers::Key;
use velo_runtime::now_ms;

use super::{Repo, Upstream, View};
use crate::access::{FILE_PREFIX, Permit, REVOCATION_PREFIX, RecordStore};

/// A permission for a repository. The names are part of stored keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Right {
    /// The caller may see the descriptions of public commits.
    Sees,
    /// The caller may read the commits that are described as not gated. The right alone proves nothing:
    /// releases up to 0.14 record it after any file, even the public README of a gated repository.
    Reads,
}

/// The subject of a grant, within one commit.
#[derive(Debug, Clone, Copy)]
pub(super) enum Item<'a> {
    /// The description of the commit.
    Commit,
    File(&'a str),
    /// Every file, after each was checked.
    AllFiles,
    /// The complete listing of a folder, with its digests.
    Tree(&'a str),
    /// The response to one request for a listing.
    Page(&'a str),
    /// The response from a URL that concerns the whole repository. Its commit is empty.
    Catalog(&'a str),
}

/// Returns the key of a record about a repository. It does not include the caller's token.
pub(super) fn key(hub: &Upstream, repo: &Repo, subject: &str) -> Key {
    let text = format!("{}\n{}/{}\n{subject}", hub.endpoint, repo.kind, repo.name);
    *blake3::hash(text.as_bytes()).as_bytes()
}

fn caller_key(hub: &Upstream, repo: &Repo, subject: &str) -> Key {
    key(hub, repo, &format!("{subject}\n{}", hub.caller_id()))
}

fn right_key(hub: &Upstream, repo: &Repo, right: Right) -> Key {
    caller_key(hub, repo, &format!("{right:?}"))
}

fn permit(View { hub, repo, commit }: View<'_>, item: Item<'_>) -> Permit {
    let subject = match item {
        Item::Commit => "commit".to_owned(),
        Item::File(path) => format!("file {path}"),
        Item::AllFiles => "all files".to_owned(),
        Item::Tree(folder) => format!("tree {folder}"),
        Item::Page(request) => format!("page {request}"),
        Item::Catalog(url) => format!("catalog {url}"),
    };
    let mut key = caller_key(hub, repo, &format!("grant {commit} {subject}"));
    if matches!(item, Item::File(_)) {
        key[..FILE_PREFIX.len()].copy_from_slice(&FILE_PREFIX);
    }
    Permit { grant: key, revocation: revocation_key(hub, repo) }
}

fn revocation_key(hub: &Upstream, repo: &Repo) -> Key {
    let mut key = caller_key(hub, repo, "revoked");
    key[..REVOCATION_PREFIX.len()].copy_from_slice(&REVOCATION_PREFIX);
    key
}

/// Returns the callers whose records apply: the caller itself and the anonymous caller.
fn effective_callers(hub: &Upstream) -> Vec<Upstream> {
    std::iter::once(hub.clone()).chain(hub.token.is_some().then(|| hub.anonymous())).collect()
}

impl RecordStore {
    pub(super) async fn set_right(self: &Arc<Self>, hub: &Upstream, repo: &Repo, right: Right, has: bool) {
        let key = right_key(hub, repo, right);
        // Unknown callers must not fill the directory with refusals.
        if has || self.get_local(&key).await.is_some() {
            self.put(key, vec![u8::from(has)]).await;
        }
    }

    pub(super) async fn has_right(&self, hub: &Upstream, repo: &Repo, right: Right) -> bool {
        for caller in effective_callers(hub) {
            if self.get(&right_key(&caller, repo, right)).await == Some(vec![1]) {
                return true;
            }
        }
        false
    }

    /// Revokes all grants of a caller after a refusal. A gated repository stays visible.
    pub(super) async fn revoke(self: &Arc<Self>, hub: &Upstream, repo: &Repo, stays_visible: bool) {
        self.set_revoked(revocation_key(hub, repo), now_ms()).await;
        self.set_right(hub, repo, Right::Reads, false).await;
        if !stays_visible {
            self.set_right(hub, repo, Right::Sees, false).await;
        }
    }

    pub(super) async fn grant(
        self: &Arc<Self>,
        view: View<'_>,
        item: Item<'_>,
        response: impl Serialize + Send,
    ) {
        self.grant_at(now_ms(), view, item, response).await;
    }

    /// Records a grant from a cached permission. It gets the time of the hub's approval, so that a later
    /// refusal on another node still ends it.
    pub(super) async fn grant_at(
        self: &Arc<Self>,
        approved_ms: u64,
        view: View<'_>,
        item: Item<'_>,
        response: impl Serialize + Send,
    ) {
        self.set_right(view.hub, view.repo, Right::Sees, true).await;
        self.set_response(permit(view, item), approved_ms, response).await;
    }

    /// The response in a grant that is newer than the caller's last refusal.
    pub(super) async fn granted_response<T: DeserializeOwned>(
        &self,
        view: View<'_>,
        item: Item<'_>,
    ) -> Option<T> {
        for hub in &effective_callers(view.hub) {
            if let Some(grant) = self.newest_grant(permit(View { hub, ..view }, item)).await {
                return Some(grant.response);
            }
        }
        None
    }
}
