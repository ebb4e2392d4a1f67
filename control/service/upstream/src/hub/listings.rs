//! Listings of commits.
//!
//! A repository that fits on one page is listed once, and later requests are answered from that listing.
//! Requests about a larger one go to the hub page by page. So do those of a caller who has not passed a gate:
//! its listing has masked digests, and is never kept.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use velo_origin_client::RemoteError;
use velo_runtime::boxed;

use super::access::{Item, key};
use super::{HubClient, HubError, HubFile, HubTree, PERMISSION_TTL, Page, View, form_encoded};

/// Entries on one page of the hub.
pub const PAGE_ENTRIES: usize = 1000;
/// Longest wait for a listing that the client did not request.
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// The entries that a client requests.
#[derive(Debug, Clone, Copy)]
pub enum Selection<'a> {
    /// The content of a folder. The query is the client's, and may have a cursor.
    Folder {
        /// The folder to list.
        path: &'a str,
        /// Whether subfolders are included.
        recursive: bool,
        /// The query of the request.
        query: &'a str,
    },
    /// The entries with these paths.
    Paths(&'a [String]),
}

/// A request for one page.
#[derive(Debug, Clone, Copy)]
pub struct ListRequest<'a> {
    /// The entries to list.
    pub selection: Selection<'a>,
    /// Whether entries name their last commit, which only the hub knows.
    pub expand: bool,
}

impl ListRequest<'_> {
    /// The position in a listing, after its first page.
    fn cursor(&self) -> Option<&str> {
        let Selection::Folder { query, .. } = self.selection else { return None };
        query.split('&').find_map(|pair| pair.strip_prefix("cursor="))
    }

    /// A folder that contains all selected entries.
    fn folder(&self) -> &str {
        if let Selection::Folder { path, .. } = self.selection { path } else { "" }
    }

    /// All selected entries on one page. None for a missing folder.
    fn select(&self, tree: &HubTree) -> Option<Page> {
        let entries = match self.selection {
            Selection::Folder { path, recursive, .. } => {
                tree.has_folder(path).then(|| tree.entries(path, recursive))?
            }
            Selection::Paths(paths) => {
                paths.iter().filter_map(|path| tree.entry(path.trim_matches('/'))).cloned().collect()
            }
        };
        Some(Page { entries, next: None })
    }
}

fn tree_record_name(commit: &str, folder: &str) -> String {
    if folder.is_empty() { format!("tree {commit}") } else { format!("tree {commit}/{folder}") }
}

impl HubClient {
    /// One page of a listing. None for a missing folder.
    #[boxed]
    pub async fn page(&self, view: View<'_>, list: ListRequest<'_>) -> Result<Option<Page>, HubError> {
        let View { hub, repo, commit } = view;
        let expand = list.expand;
        let open = self.is_open(view).await?;
        let is_first = list.cursor().is_none();
        let tree = if is_first { self.small_tree(view).await } else { None };
        if let Some(tree) = tree.as_ref().filter(|_| !expand) {
            return Ok(list.select(tree));
        }
        let (url, form, name) = match list.selection {
            Selection::Folder { path, recursive, query } => {
                let name = format!("{recursive} {expand} {} {path}", list.cursor().unwrap_or_default());
                (hub.tree_url(repo, commit, path, query)?, None, name)
            }
            Selection::Paths(paths) => {
                let field = |path: &String| format!("paths={}&", form_encoded(path));
                let form = format!("{}expand={expand}", paths.iter().map(field).collect::<String>());
                (hub.api_url(repo, &format!("paths-info/{commit}")), Some(form.clone()), form)
            }
        };
        let request = Box::pin(async {
            let page = match (hub.page(&url, form).await, &tree) {
                (Ok(page), _) => Some(page),
                // A mirror may lack `expand`.
                (Err(error), Some(tree)) if !error.is_denial() => return Ok(list.select(tree)),
                (Err(error), _) if error.is_missing_entry() => None,
                (Err(error), _) => return Err(error),
            };
            if !page.as_ref().is_some_and(|page| page.entries.iter().any(HubFile::is_masked)) {
                self.records.grant(view, Item::Page(&name), &page).await;
            }
            Ok(page)
        });
        let stored = Box::pin(async {
            if is_first && let Some(tree) = self.stored_tree(view, open, list.folder()).await {
                return Some(list.select(&tree));
            }
            self.records.granted_response(view, Item::Page(&name)).await
        });
        let page = self.request_or_stored((hub, repo), |_| true, request, stored).await?;
        for entry in page.iter().flat_map(|page| &page.entries) {
            if let Ok(Some(file)) = HubFile::parse(entry) {
                self.cache_file(view, file);
            }
        }
        Ok(page)
    }

    fn cached_tree(&self, view: View<'_>, folder: &str) -> Option<Arc<HubTree>> {
        self.trees.get(view.cache_key(folder), self.time_since_denial(view))
    }

    /// The listing of the whole commit, if it is in memory or costs only one page.
    pub(super) async fn small_tree(&self, view: View<'_>) -> Option<Arc<HubTree>> {
        let View { hub, repo, commit } = view;
        let name = view.cache_key("");
        let _guard = self.requests.lock(&format!("small tree {name}")).await;
        if let Some(tree) = self.cached_tree(view, "") {
            return Some(tree);
        }
        if hub.health().is_down()
            || self.is_large(hub, repo)
            || self.unlisted.get(name, PERMISSION_TTL).is_some()
        {
            return None;
        }
        match tokio::time::timeout(PREFETCH_TIMEOUT, hub.tree(repo, commit, "", PAGE_ENTRIES)).await {
            Ok(Ok(Page { next: Some(_), .. })) => self.set_large(hub, repo),
            Ok(Ok(page)) => {
                if let Ok(tree) = self.store_tree(view, "", page.entries).await {
                    return Some(tree);
                }
            }
            // The client's own request follows, and reports the error if it has one too.
            Ok(Err(_)) | Err(_) => {}
        }
        self.unlisted.insert(name, ());
        None
    }

    /// A listing with all files below a folder, however many pages that takes. It may have other files too.
    #[boxed]
    pub async fn tree(&self, view: View<'_>, folder: &str) -> Result<Arc<HubTree>, HubError> {
        let View { hub, repo, commit } = view;
        let open = self.is_open(view).await?;
        let _guard = self.requests.lock(&format!("tree {}", view.cache_key(folder))).await;
        if let Some(tree) = self.cached_tree(view, "").or_else(|| self.cached_tree(view, folder)) {
            return Ok(tree);
        }
        // A listing can take minutes, so a slow response does not count as an outage here.
        if hub.health().is_down()
            && let Some(tree) = self.stored_tree(view, open, folder).await
        {
            return Ok(tree);
        }
        match hub.tree(repo, commit, folder, usize::MAX).await {
            Ok(listing) => self.store_tree(view, folder, listing.entries).await,
            Err(error) if error.is_unavailable() => self.stored_tree(view, open, folder).await.ok_or(error),
            Err(error) => {
                self.revoke_if_denied(hub, repo, &error).await;
                Err(error)
            }
        }
    }

    async fn store_tree(
        &self,
        view: View<'_>,
        folder: &str,
        entries: Vec<Value>,
    ) -> Result<Arc<HubTree>, HubError> {
        let View { hub, repo, commit } = view;
        if entries.iter().any(HubFile::is_masked) {
            let reason = "the repository is gated: accept its terms on the hub, then run `hf auth login` or set HF_TOKEN";
            let url = format!("{}/{}", hub.endpoint, repo.url_prefix());
            return Err(RemoteError::Denied { url, reason: reason.to_owned() }.into());
        }
        let text = serde_json::to_vec(&entries).unwrap_or_default();
        let tree = Arc::new(HubTree::parse(entries).map_err(|reason| hub.invalid_listing(repo, reason))?);
        self.records.put(key(hub, repo, &tree_record_name(commit, folder)), text).await;
        self.records.grant(view, Item::Tree(folder), ()).await;
        self.trees.insert(view.cache_key(folder), Arc::clone(&tree));
        Ok(tree)
    }

    /// A stored listing that covers a path and that the caller may see.
    pub(super) async fn stored_tree(&self, view: View<'_>, open: bool, path: &str) -> Option<Arc<HubTree>> {
        let mut folders = vec![""];
        folders.extend(path.match_indices('/').map(|(end, _)| &path[..end]));
        folders.extend((!path.is_empty()).then_some(path));
        for folder in folders {
            if !open && self.records.granted_response::<()>(view, Item::Tree(folder)).await.is_none() {
                continue;
            }
            if let Some(tree) = self.cached_tree(view, folder) {
                return Some(tree);
            }
            let text =
                self.records.get(&key(view.hub, view.repo, &tree_record_name(view.commit, folder))).await;
            // Releases up to 0.14 also store masked listings. They fail to parse.
            if let Some(tree) = text.and_then(|text| HubTree::parse(serde_json::from_slice(&text).ok()?).ok())
            {
                let tree = Arc::new(tree);
                self.trees.insert(view.cache_key(folder), Arc::clone(&tree));
                return Some(tree);
            }
        }
        None
    }
}
