//! Resolves branches and tags to commits, and finds out whether a repository is gated.

use velo_api::HubKind;
use velo_origin_client::RemoteError;
use velo_runtime::boxed;

use super::access::{Item, Right, key};
use super::{
    HubClient, HubError, Repo, ResolvedPath, Revision, RevisionPath, Upstream, View, cache_key, is_commit,
    selects_fields,
};
use crate::access::timed_record;

/// Maximum size of a small repository's description, which lists every file.
const MAX_SMALL_BYTES: usize = 256 << 10;

/// The query for a description without the names of files. The hub refuses fields that a kind lacks.
fn brief_query(repo: &Repo) -> &'static str {
    match repo.kind {
        HubKind::Models | HubKind::Datasets => "expand=gated&expand=private",
        HubKind::Spaces => "expand=private",
        _ => "",
    }
}

/// Returns the record name of a description. Partial descriptions get separate names, so that they do not
/// replace the complete one.
fn revision_record_name(revision: &str, query: &str) -> String {
    match selects_fields(query) {
        true => format!("revision {revision}?{query}"),
        false => format!("revision {revision}"),
    }
}

/// Whether a stored description may replace a rate-limited response. A branch may have moved, and the caller
/// may have lost its access to a private commit.
fn is_public_commit(hub: &Upstream, revision: &str, description: &Revision) -> bool {
    is_commit(revision) && description.private.map_or(hub.token.is_none(), |private| !private)
}

impl HubClient {
    /// The description of a branch, tag or commit. The query selects its fields.
    #[boxed]
    pub async fn revision(
        &self,
        hub: &Upstream,
        repo: &Repo,
        revision: &str,
        query: &str,
    ) -> Result<Revision, HubError> {
        let name = cache_key(hub, repo, &format!("{revision}?{query}"));
        if let Some(description) = self.descriptions.get(name, self.revalidate_after) {
            return Ok(description);
        }
        let request = Box::pin(self.fetch_revision(hub, repo, revision, query));
        let stored = Box::pin(self.stored_revision(hub, repo, revision, query));
        let description = self
            .request_or_stored(
                (hub, repo),
                |description| is_public_commit(hub, revision, description),
                request,
                stored,
            )
            .await?;
        self.descriptions.insert(name, description.clone());
        Ok(description)
    }

    /// A description at a cost that does not depend on the number of files.
    async fn brief_revision(
        &self,
        hub: &Upstream,
        repo: &Repo,
        revision: &str,
    ) -> Result<Revision, HubError> {
        let request = Box::pin(async {
            if !self.is_large(hub, repo) {
                // Offline clients will need the complete description.
                if let Some(description) = hub.revision_within(repo, revision, "", MAX_SMALL_BYTES).await? {
                    self.store_revision(hub, repo, revision, "", &description).await;
                    return Ok(description);
                }
                self.set_large(hub, repo);
            }
            self.fetch_revision(hub, repo, revision, brief_query(repo)).await
        });
        let stored = Box::pin(self.stored_revision(hub, repo, revision, brief_query(repo)));
        self.request_or_stored(
            (hub, repo),
            |description| is_public_commit(hub, revision, description),
            request,
            stored,
        )
        .await
    }

    async fn fetch_revision(
        &self,
        hub: &Upstream,
        repo: &Repo,
        revision: &str,
        query: &str,
    ) -> Result<Revision, HubError> {
        let description = hub.revision(repo, revision, query).await?;
        self.store_revision(hub, repo, revision, query, &description).await;
        Ok(description)
    }

    async fn store_revision(
        &self,
        hub: &Upstream,
        repo: &Repo,
        revision: &str,
        query: &str,
        description: &Revision,
    ) {
        let records = &self.records;
        let commit = description.commit.as_str();
        records.put(key(hub, repo, &revision_record_name(commit, query)), description.json.to_vec()).await;
        if revision != commit {
            records
                .put(
                    key(hub, repo, &format!("commit {revision}")),
                    timed_record(velo_runtime::now_ms(), commit),
                )
                .await;
            // A lookup falls back to this record, so an old one must not stay.
            records
                .put(key(hub, repo, &revision_record_name(revision, query)), description.json.to_vec())
                .await;
            self.commits.insert(cache_key(hub, repo, revision), commit.to_owned());
        }
        if description.private == Some(true) && hub.token.is_some() {
            records.revoke(&hub.anonymous(), repo, false).await;
        }
        records.grant(View { hub, repo, commit }, Item::Commit, ()).await;
        if let Some(gated) = description.gated {
            records.set_right(hub, repo, Right::Reads, !gated).await;
        }
        if description.gated.is_some() || query.is_empty() {
            self.open_commits
                .insert(View { hub, repo, commit }.cache_key(""), description.gated == Some(false));
        }
    }

    async fn stored_revision(
        &self,
        hub: &Upstream,
        repo: &Repo,
        revision: &str,
        query: &str,
    ) -> Option<Revision> {
        let records = &self.records;
        if !records.has_right(hub, repo, Right::Sees).await {
            return None;
        }
        let commit = match is_commit(revision) {
            true => Some(revision.into()),
            false => {
                let stored = records.get_newest(&key(hub, repo, &format!("commit {revision}"))).await;
                stored.and_then(|stored| Some(serde_json::from_slice::<(u64, String)>(&stored).ok()?.1))
            }
        };
        // Releases up to 0.14 store a description only under the requested name, which is usually `main`.
        let names = match &commit {
            Some(commit) => vec![commit.as_str(), "main"],
            None => vec![revision],
        };
        for name in names {
            for query in [query, ""] {
                let text = records.get(&key(hub, repo, &revision_record_name(name, query))).await;
                let Some(description) = text.and_then(|text| Revision::parse(text.into())) else { continue };
                if commit.is_none() {
                    records
                        .put(
                            key(hub, repo, &revision_record_name(&description.commit, query)),
                            description.json.to_vec(),
                        )
                        .await;
                }
                if commit.as_ref().is_none_or(|commit| *commit == description.commit)
                    && self.may_see(hub, repo, &description, query).await
                {
                    return Some(description);
                }
            }
        }
        None
    }

    /// Whether a caller with access to the repository may see a stored description. The description was
    /// requested with `query`, possibly by another caller.
    async fn may_see(&self, hub: &Upstream, repo: &Repo, description: &Revision, query: &str) -> bool {
        let is_public = match description.private {
            Some(private) => !private,
            // A mirror may omit the field even from a complete description.
            None => {
                !selects_fields(query) && self.records.has_right(&hub.anonymous(), repo, Right::Sees).await
            }
        };
        let view = View { hub, repo, commit: &description.commit };
        is_public || self.records.granted_response::<()>(view, Item::Commit).await.is_some()
    }

    /// Resolves the first split of a revision and path whose revision exists.
    #[boxed]
    pub async fn resolve_path(
        &self,
        hub: &Upstream,
        repo: &Repo,
        revision_path: &RevisionPath,
    ) -> Result<ResolvedPath, HubError> {
        let mut missing = None;
        for (revision, path) in &revision_path.0 {
            let resolved =
                |commit: String| ResolvedPath { revision: revision.clone(), commit, path: path.clone() };
            if is_commit(revision) {
                return Ok(resolved(revision.clone()));
            }
            if let Some(commit) = self.commits.get(cache_key(hub, repo, revision), self.revalidate_after) {
                return Ok(resolved(commit));
            }
            match self.brief_revision(hub, repo, revision).await {
                Ok(description) => return Ok(resolved(description.commit)),
                Err(error) if error.is_missing_revision() => _ = missing.get_or_insert(error),
                Err(error) if error.is_unavailable() && !error.is_rate_limit() => {
                    return self.resolve_stored_path(hub, repo, revision_path).await.ok_or(error);
                }
                Err(error) => return Err(error),
            }
        }
        Err(missing.unwrap_or_else(|| RemoteError::NotFound(hub.endpoint.clone()).into()))
    }

    /// The last known commit of a revision, if the caller may see it.
    pub(super) async fn stored_commit(&self, hub: &Upstream, repo: &Repo, revision: &str) -> Option<String> {
        Some(self.stored_revision(hub, repo, revision, brief_query(repo)).await?.commit)
    }

    /// Resolves the first split whose revision has a stored description.
    async fn resolve_stored_path(
        &self,
        hub: &Upstream,
        repo: &Repo,
        splits: &RevisionPath,
    ) -> Option<ResolvedPath> {
        for (revision, path) in &splits.0 {
            if let Some(commit) = self.stored_commit(hub, repo, revision).await {
                return Some(ResolvedPath { revision: revision.clone(), commit, path: path.clone() });
            }
        }
        None
    }

    /// Whether the caller may read every file, because it sees the repository and there is no gate.
    ///
    /// # Errors
    /// The hub hides the repository from the caller.
    #[boxed]
    pub async fn is_open(&self, view: View<'_>) -> Result<bool, HubError> {
        let View { hub, repo, commit } = view;
        let name = view.cache_key("");
        let _guard = self.requests.lock(&format!("open {name}")).await;
        if let Some(open) = self.open_commits.get(name, self.max_permission_age(view)) {
            return Ok(open);
        }
        let open = match self.brief_revision(hub, repo, commit).await {
            Ok(description) => {
                description.gated == Some(false) && self.records.has_right(hub, repo, Right::Reads).await
            }
            Err(error) if error.is_denial() && !error.is_gate() => return Err(error),
            // The hub decides for each file.
            Err(_) => false,
        };
        self.open_commits.insert(name, open);
        Ok(open)
    }

    /// Stores the records that offline clients need besides the files of an import. A failure only limits
    /// offline use.
    pub(crate) async fn prepare_offline(&self, view: View<'_>, is_whole: bool) {
        let View { hub, repo, commit } = view;
        if hub.health().is_down() {
            return;
        }
        if is_whole && self.is_large(hub, repo) {
            let _ = self.revision(hub, repo, commit, "").await;
        }
        // Record anonymous access too, so that every caller can read a public repository offline.
        if hub.token.is_some() {
            let _ = self.is_open(View { hub: &hub.anonymous(), ..view }).await;
        }
    }
}
