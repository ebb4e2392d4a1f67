//! Looks up files and checks that the caller may read them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use velo_origin_client::{RemoteError, redact_urls_in, with_retries};
use velo_runtime::boxed;

use super::access::Item;
use super::head::{Head, head};
use super::repo::has_dot_part;
use super::{HubClient, HubError, HubFile, View};

/// Access checks that an import runs at once.
const PARALLEL_CHECKS: usize = 8;
/// Refusals after which an import fails instead of leaving out single files.
const MAX_REFUSALS: usize = 32;

impl HubClient {
    /// The file at a path. None if it is missing.
    ///
    /// # Errors
    /// The caller may not read it, or that cannot be checked.
    #[boxed]
    pub async fn file(&self, view: View<'_>, path: &str) -> Result<Option<HubFile>, HubError> {
        let open = self.is_open(view).await?;
        if has_dot_part(path) {
            return Ok(None);
        }
        let tree = self.small_tree(view).await;
        let listed = tree.as_ref().map(|tree| tree.file(path).cloned());
        if tree.is_some_and(|tree| tree.has_folder(path)) {
            return Ok(None);
        }
        if open && let Some(file) = listed {
            return Ok(file);
        }
        let name = view.cache_key(&format!("path {path}"));
        if let Some(file) =
            self.access_checks.get(name, if open { Duration::MAX } else { self.max_permission_age(view) })
        {
            return Ok(file);
        }
        let request = Box::pin(async {
            let file = match (head(view, path).await?, listed) {
                (Head::Missing, _) => None,
                (_, Some(listed)) => listed,
                (Head::Described(file), None) => Some(file),
                (Head::Readable, None) => self.tree(view, "").await?.file(path).cloned(),
            };
            self.records.grant(view, Item::File(path), &file).await;
            Ok(file)
        });
        let file = match self.files.get(name, Duration::MAX).filter(|_| open) {
            Some(file) => {
                let approved_ms = self.open_commits.inserted_ms(view.cache_key(""));
                self.records.grant_at(approved_ms, view, Item::File(path), &*file).await;
                Some(HubFile::clone(&file))
            }
            None => {
                let stored = Box::pin(self.stored_file(view, open, path));
                self.request_or_stored((view.hub, view.repo), |_| true, request, stored).await?
            }
        };
        if let Some(file) = &file {
            self.cache_file(view, file.clone());
        }
        self.access_checks.insert(name, file.clone());
        Ok(file)
    }

    /// The stored result of [`Self::file`].
    async fn stored_file(&self, view: View<'_>, open: bool, path: &str) -> Option<Option<HubFile>> {
        if let Some(tree) = self.stored_tree(view, open, path).await {
            let file = tree.file(path).cloned();
            if open
                || file.is_none()
                || self.records.granted_response::<()>(view, Item::AllFiles).await.is_some()
            {
                return Some(file);
            }
        }
        self.records.granted_response(view, Item::File(path)).await
    }

    pub(super) fn cache_file(&self, view: View<'_>, file: HubFile) {
        let file = Arc::new(file);
        if let Some(hash) = file.xet_hash() {
            self.files.insert(view.cache_key(&format!("xet {hash}")), Arc::clone(&file));
        }
        self.files.insert(view.cache_key(&format!("path {}", file.path)), file);
    }

    /// Like [`Self::file`], for a Xet hash.
    #[boxed]
    pub async fn xet_file(&self, view: View<'_>, hash: &str) -> Result<Option<HubFile>, HubError> {
        let path = match self.files.get(view.cache_key(&format!("xet {hash}")), Duration::MAX) {
            Some(file) => Some(file.path.clone()),
            None => self.tree(view, "").await?.xet_file(hash).map(|file| file.path.clone()),
        };
        let Some(path) = path else { return Ok(None) };
        self.file(view, &path).await
    }

    /// Checks the files of an import, and returns those that cannot be read, with the reasons. `is_whole`
    /// says that these are all files of the commit.
    pub(crate) async fn check_all(
        &self,
        view: View<'_>,
        paths: Vec<String>,
        is_whole: bool,
    ) -> Result<HashMap<String, String>, RemoteError> {
        let mut unreadable = HashMap::new();
        let mut refusals_left = paths.len().min(MAX_REFUSALS);
        if self.is_open(view).await? {
            return Ok(unreadable);
        }
        let checks = stream::iter(paths).map(|path: String| async move {
            let file = with_retries(|| async { Ok(self.file(view, &path).await?) }).await;
            (path, file)
        });
        let mut checks = checks.buffer_unordered(PARALLEL_CHECKS);
        let mut approved_ms = velo_runtime::now_ms();
        while let Some((path, file)) = checks.next().await {
            approved_ms =
                approved_ms.min(self.access_checks.inserted_ms(view.cache_key(&format!("path {path}"))));
            let reason = match file {
                Ok(Some(_)) => continue,
                Ok(None) => "the hub lists it, but it does not exist".to_owned(),
                Err(
                    RemoteError::Denied { reason: message, .. } | RemoteError::Failed { reason: message, .. },
                ) if refusals_left > 1 => {
                    refusals_left -= 1;
                    redact_urls_in(&message)
                }
                Err(error) => return Err(error),
            };
            unreadable.insert(path, reason);
        }
        if is_whole && unreadable.is_empty() {
            self.records.grant_at(approved_ms, view, Item::AllFiles, ()).await;
        }
        Ok(unreadable)
    }
}
