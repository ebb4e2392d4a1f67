//! Resolves a URL to one file or to the files of a directory, each with its version.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use reqwest::header::HeaderMap;
use velo_api::{PathFilter, SkippedFile, SnapshotFile, SnapshotView};
use velo_object::tree::check_path;
use velo_origin_client::{
    ListedFile, Location, Logins, Metering, Object, ObjectStores, Pages, ProbeResult, Remote, RemoteError,
    SharedDirectory, SharedListing, Validator, redact_url, split_bucket, url_of_version, with_retries,
};
use velo_peers::payloads::{SourceFile, Version};

use super::{url_secrets, version};
use crate::hub::{HubClient, HubFile, Repo, ResolvedPath, Upstream, View, relative_path};

/// Maximum number of selected files in one import.
const MAX_FILES: usize = 2_000_000;
/// Time after a write for which a prefix counts as changing. It also covers the error of the clock.
const ACTIVE_TIME: std::time::Duration = std::time::Duration::from_mins(15);
/// Maximum number of listings of a prefix that changes between its pages.
const MAX_LISTINGS: usize = 8;

/// A URL to import, with its credentials and filter.
#[derive(Debug, Clone)]
pub struct Source {
    /// `s3://BUCKET/KEY`, `gs://BUCKET/KEY`, `az://CONTAINER/KEY`, `http(s)://…`, `file:///PATH`,
    /// `hf://ORG/MODEL[@REVISION][/PATH]`.
    pub url: String,
    /// The hub behind `hf://`.
    pub hub: Upstream,
    /// The files of a directory to read.
    pub filter: PathFilter,
}

/// The file or directory that a URL refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Listing {
    /// A single file.
    File(SourceFile),
    /// The content of a small file whose server reports no version or no size.
    Content(Bytes),
    Directory(Directory),
}

/// The listing of an external directory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Directory {
    /// The files with their relative paths, in no particular order.
    pub(crate) files: Vec<(String, SourceFile)>,
    /// Entries that cannot be imported.
    pub(crate) skipped_files: Vec<SkippedFile>,
}

fn source_file(url: String, validator: &Validator, ranges: bool) -> SourceFile {
    SourceFile {
        url,
        version: version::from_validator(validator),
        size_bytes: validator.size_bytes,
        ranges,
        part: None,
    }
}

fn no_match(url: &str) -> RemoteError {
    RemoteError::Url(format!("no file of {} matches the path and the patterns", redact_url(url)))
}

/// Lists and opens external files on web servers, in buckets, in shared folders and on the hub.
pub struct Sources {
    pub stores: ObjectStores,
    pub(crate) logins: Logins,
    metering: Metering,
    hub_client: Arc<HubClient>,
}

impl Sources {
    pub(super) fn new(stores: ObjectStores, metering: Metering, hub_client: Arc<HubClient>) -> Arc<Self> {
        Arc::new(Self { stores, logins: Logins::default(), metering, hub_client })
    }

    /// Lists the current files of a URL. For a hub repository, also returns its commit and ETags.
    pub(crate) async fn list(&self, source: &Source) -> Result<(Listing, Option<SnapshotView>), RemoteError> {
        let url = source.url.as_str();
        let mut snapshot = None;
        let listing = match url.split_once("://") {
            Some(("s3" | "gs" | "az", _)) => self.list_bucket(source).await?,
            Some(("file", _)) => self.list_shared(source).await?,
            Some(("hf", rest)) => {
                let (listing, hub_snapshot) =
                    self.list_repository(&source.hub, url, rest, &source.filter).await?;
                snapshot = Some(hub_snapshot);
                listing
            }
            Some(("http" | "https", _)) => self.probe(url, source.hub.token.clone()).await?,
            _ => {
                let reason = "expected s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX, https://HOST/PATH, file:///PATH, oci://REGISTRY/REPOSITORY or hf://ORG/MODEL[@REVISION]";
                let reason = velo_origin_client::respell(url)
                    .map_or(reason.to_owned(), |url| format!("write `{url}`"));
                return Err(RemoteError::Url(format!("`{url}` is not a usable URL: {reason}")));
            }
        };
        match &listing {
            Listing::Directory(entries) if entries.files.is_empty() => {
                Err(match entries.skipped_files.first() {
                    Some(first) => {
                        RemoteError::Failed { url: first.name.clone(), reason: first.reason.clone() }
                    }
                    None => RemoteError::NotFound(url.to_owned()),
                })
            }
            _ => Ok((listing, snapshot)),
        }
    }

    /// Returns a reader for an external file.
    pub(super) fn open_remote(
        &self,
        file: &SourceFile,
        token: Option<String>,
    ) -> Result<Remote, RemoteError> {
        let (url, token) = url_secrets::restore_secrets(&file.url, token);
        let location = match self.stores.locate(&url, token.clone())? {
            Location::Http(_) if file.version.is_mirrored() => Location::Http(self.logins.file(&url, token)),
            // Other files with digests belong to the hub, and requests for them count against its rate limit.
            Location::Http(location) if file.version.is_digest() => {
                Location::Http(location.metered(&self.metering))
            }
            location => location,
        };
        Ok(Remote { location, limit: Arc::clone(&self.stores.limit) })
    }

    /// Finds the current version of one file that is not on the hub.
    pub(super) async fn probe(&self, url: &str, token: Option<String>) -> Result<Listing, RemoteError> {
        let remote =
            Remote { location: self.stores.locate(url, token)?, limit: Arc::clone(&self.stores.limit) };
        Ok(match with_retries(|| remote.probe()).await? {
            ProbeResult::Content(content) => Listing::Content(content),
            ProbeResult::File { validator, ranges } => {
                Listing::File(source_file(url.to_owned(), &validator, ranges))
            }
        })
    }

    async fn list_shared(&self, Source { url, hub, filter }: &Source) -> Result<Listing, RemoteError> {
        let source = |ListedFile { url, validator }| source_file(url, &validator, true);
        let shared = self.stores.shared_path(url, hub.token.as_deref())?;
        let SharedDirectory { files, skipped_files, omits_files } =
            match shared.list(filter, MAX_FILES).await? {
                SharedListing::File(file) => return Ok(Listing::File(source(file))),
                SharedListing::Directory(directory) => directory,
                SharedListing::TooLarge => return Err(too_many_files(url)),
            };
        if files.is_empty() && skipped_files.is_empty() && omits_files {
            return Err(no_match(url));
        }
        let mut listing = Directory { files: Vec::new(), skipped_files };
        for (path, file) in files {
            match invalid_path_reason(&path) {
                None => listing.files.push((path, source(file))),
                Some(reason) => listing.skipped_files.push(SkippedFile {
                    name: redact_url(&file.url),
                    reason,
                    code: None,
                }),
            }
        }
        Ok(Listing::Directory(listing))
    }

    /// Fills a selection. Pages are read at different times, so a prefix with recent writes is listed until no selected
    /// object has been replaced or deleted.
    async fn select<'a>(&self, source: &Source, empty: Selection<'a>) -> Result<Selection<'a>, RemoteError> {
        let url = &source.url;
        let mut earlier: Option<Selection<'a>> = None;
        for _ in 0..MAX_LISTINGS {
            let mut pages = Pages::new(
                self.stores.bucket_with(url, source.hub.token.as_deref())?.0,
                empty.prefix.to_owned(),
            );
            let mut selection = empty.clone();
            let mut page_count = 0;
            let mut is_active = false;
            while let Some(objects) = pages.next_page().await? {
                page_count += 1;
                is_active = is_active || objects.iter().any(|object| object.is_younger_than(ACTIVE_TIME));
                objects.into_iter().for_each(|object| selection.add(object));
                if selection.len() > MAX_FILES {
                    return Err(too_many_files(url));
                }
            }
            let is_unchanged = |(path, object): (&String, &Object)| selection.files.get(path) == Some(object);
            if page_count <= 1
                || !is_active
                || earlier.is_some_and(|earlier| earlier.files.iter().all(is_unchanged))
            {
                return Ok(selection);
            }
            earlier = Some(selection);
        }
        Err(RemoteError::Changed(url.to_owned()))
    }

    async fn list_bucket(&self, source: &Source) -> Result<Listing, RemoteError> {
        let Source { url, hub: Upstream { token, .. }, filter } = source;
        // A key can contain `?versionId=` too.
        if let Some(version) = url_of_version(url)
            && !url.ends_with('/')
        {
            return match self.probe(url, token.clone()).await {
                Err(RemoteError::NotFound(_) | RemoteError::Denied { .. }) => {
                    self.probe(&version, token.clone()).await
                }
                probed => probed,
            };
        }
        let (bucket, key) = split_bucket(url).unwrap_or((url, ""));
        let folder = if key.is_empty() || key.ends_with('/') { key.to_owned() } else { format!("{key}/") };
        let list = || async {
            let selection = self.select(source, Selection::new(bucket, &folder, filter)).await?;
            if selection.files.is_empty() && selection.omits_files {
                return Err(no_match(url));
            }
            Ok(selection.into_directory())
        };
        if folder == key {
            return list().await.map(Listing::Directory);
        }
        let probed = match self.probe(url, token.clone()).await {
            Err(RemoteError::NotFound(_)) => return list().await.map(Listing::Directory),
            // Some programs mark a folder by an empty object with its name.
            Ok(Listing::File(file)) if file.size_bytes == Some(0) => Ok(Listing::File(file)),
            // S3 denies a missing key to those who may not list it, even if they may list the folder.
            denied @ Err(RemoteError::Denied { .. }) => denied,
            probed => return probed,
        };
        match list().await {
            Ok(entries) if !entries.files.is_empty() => Ok(Listing::Directory(entries)),
            // Reading one object needs no right to list.
            Ok(_) | Err(RemoteError::Denied { .. }) => probed,
            Err(error) => Err(error),
        }
    }
}

/// The objects under a prefix that a filter selects. The others take no memory. Keys that are not valid file paths
/// are reported and skipped, so that they do not fail the import.
#[derive(Clone)]
struct Selection<'a> {
    bucket: &'a str,
    prefix: &'a str,
    filter: &'a PathFilter,
    /// The objects by their relative paths.
    files: BTreeMap<String, Object>,
    skipped_files: Vec<SkippedFile>,
    /// Whether the filter has rejected a file.
    omits_files: bool,
}

impl<'a> Selection<'a> {
    fn new(bucket: &'a str, prefix: &'a str, filter: &'a PathFilter) -> Self {
        Self { bucket, prefix, filter, files: BTreeMap::new(), skipped_files: Vec::new(), omits_files: false }
    }

    fn len(&self) -> usize {
        self.files.len().max(self.skipped_files.len())
    }

    fn add(&mut self, object: Object) {
        let Some(path) = object.key.strip_prefix(self.prefix) else { return };
        // Consoles mark folders by empty objects.
        if path.is_empty() || (path.ends_with('/') && object.size_bytes == 0) {
            return;
        }
        let is_selected = self.filter.selects(path.as_bytes(), false);
        if let Some(reason) = invalid_path_reason(path) {
            if is_selected {
                self.skip(&object, reason);
            }
            return;
        }
        // A file makes its ancestors directories, even if the filter rejects it.
        for (end, _) in path.match_indices('/') {
            if let Some(ancestor) = self.files.remove(&path[..end]) {
                self.skip_directory(&ancestor);
            }
        }
        if !is_selected {
            self.omits_files = true;
        } else if self.has_files_below(path) {
            // S3 Express does not sort its keys.
            self.skip_directory(&object);
        } else {
            self.files.insert(path.to_owned(), object);
        }
    }

    fn has_files_below(&self, path: &str) -> bool {
        let folder = format!("{path}/");
        self.files.range(folder.clone()..).next().is_some_and(|(next, _)| next.starts_with(&folder))
    }

    /// Leaves out an object with the name of a directory. An empty one is a marker, and is not reported.
    fn skip_directory(&mut self, object: &Object) {
        if object.size_bytes > 0 {
            let reason = "other objects have this name as their prefix: a directory cannot be a file, too";
            self.skip(object, reason.to_owned());
        }
    }

    fn skip(&mut self, object: &Object, reason: String) {
        let name = redact_url(&format!("{}/{}", self.bucket, object.key));
        self.skipped_files.push(SkippedFile { name, reason, code: None });
    }

    fn into_directory(self) -> Directory {
        let source = |Object { key, size_bytes, etag, modified }| SourceFile {
            url: format!("{}/{key}", self.bucket),
            // Without an ETag, ranges could mix versions.
            ranges: etag.is_some(),
            version: etag.map_or(Version::Weak(modified), Version::Tag),
            size_bytes: Some(size_bytes),
            part: None,
        };
        let files = self.files.into_iter().map(|(path, object)| (path, source(object))).collect();
        Directory { files, skipped_files: self.skipped_files }
    }
}

fn too_many_files(url: &str) -> RemoteError {
    RemoteError::Url(format!(
        "{url} has more than {MAX_FILES} files: use a more specific path, or select fewer with --include"
    ))
}

/// Returns the reason why a path is not allowed in a tree, if any.
fn invalid_path_reason(path: &str) -> Option<String> {
    check_path(path.as_bytes()).err().map(|reason| format!("the file name is not valid: {reason}"))
}

impl Sources {
    /// Lists the selected files of a hub repository, and checks the caller's access to them.
    async fn list_repository(
        &self,
        upstream: &Upstream,
        url: &str,
        rest: &str,
        filter: &PathFilter,
    ) -> Result<(Listing, SnapshotView), RemoteError> {
        let invalid_url = || {
            RemoteError::Url(format!(
                "`{url}` is not a repository URL: expected hf://ORG/MODEL[@REVISION][/PATH]"
            ))
        };
        let (repo, location) = Repo::parse(rest).ok_or_else(invalid_url)?;
        let client = &self.hub_client;
        // The real hub may have an unrelated repository with the same id.
        if let Some(name) = client.namespace.name(&repo) {
            let reason = format!(
                "`{url}` is under hub.names_prefix: use the name `{name}` with its tag instead of a URL"
            );
            return Err(RemoteError::Url(reason));
        }
        let resolved =
            with_retries(async || Ok(client.resolve_path(upstream, &repo, &location).await?)).await?;
        let ResolvedPath { revision, commit, path } = resolved;
        let view = View { hub: upstream, repo: &repo, commit: &commit };
        let mut snapshot = SnapshotView {
            kind: repo.kind,
            name: repo.name.clone(),
            revision,
            commit: commit.clone(),
            files: Vec::new(),
        };
        let snapshot_file = |path: &str, file: &HubFile| SnapshotFile {
            path: path.to_owned(),
            repository_path: file.path.clone(),
            tag: file.tag.clone(),
        };
        if !path.is_empty()
            && let Some(file) = with_retries(async || Ok(client.file(view, &path).await?)).await?
        {
            client.prepare_offline(view, false).await;
            snapshot.files.push(snapshot_file("", &file));
            return Ok((Listing::File(upstream.source(&repo, &commit, &file)), snapshot));
        }
        let tree = with_retries(async || Ok(client.tree(view, &path).await?)).await?;
        let mut selected: Vec<_> =
            tree.files.iter().filter_map(|file| Some((relative_path(&path, &file.path)?, file))).collect();
        let listed_count = selected.len();
        selected.retain(|(path, _)| filter.selects(path.as_bytes(), false));
        if selected.is_empty() && listed_count > 0 {
            return Err(no_match(url));
        }
        // Access to a subset of the files does not prove access to the whole repository.
        let is_full_repository = path.is_empty() && selected.len() == listed_count;
        let paths: Vec<String> = selected.iter().map(|(_, file)| file.path.clone()).collect();
        if paths.len() > MAX_FILES {
            return Err(too_many_files(url));
        }
        let mut unreadable = client.check_all(view, paths, is_full_repository).await?;
        client.prepare_offline(view, is_full_repository).await;
        let mut listing = Directory::default();
        for (path, file) in selected {
            let source = upstream.source(&repo, &commit, file);
            match invalid_path_reason(path).or_else(|| unreadable.remove(&file.path)) {
                None => {
                    snapshot.files.push(snapshot_file(path, file));
                    listing.files.push((path.to_owned(), source));
                }
                Some(problem) => listing.skipped_files.push(SkippedFile {
                    name: redact_url(&source.url),
                    reason: problem,
                    code: None,
                }),
            }
        }
        Ok((Listing::Directory(listing), snapshot))
    }
}

/// Describes an S3 object by its response headers. Returns `None` without a strong ETag and a size.
pub fn s3_object(url: String, headers: &HeaderMap) -> Option<SourceFile> {
    let reported = Validator::from_headers(headers);
    let validator = Validator { modified: None, ..reported };
    validator.strong_etag()?;
    let version = version::from_validator(&validator);
    Some(SourceFile { url, version, size_bytes: Some(validator.size_bytes?), ranges: true, part: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_keys_are_skipped_without_failing_the_listing() {
        let object = |(key, size_bytes): (&str, u64)| Object {
            key: key.to_owned(),
            size_bytes,
            etag: Some("\"a\"".to_owned()),
            modified: String::new(),
        };
        let long = format!("m/{}", "x".repeat(300));
        let objects = [
            ("m/", 0),
            ("m/sub/", 0),
            ("m/sub/config.json", 2),
            ("m/hadoop", 0),
            ("m/hadoop/part", 1),
            ("m/both", 5),
            ("m/both/x", 1),
            ("m//twice", 1),
            ("m/../up", 1),
            ("m/full/", 3),
            (&long, 1),
            ("m/\u{1}odd name?", 1),
            ("m/empty", 0),
            ("m/sub", 0),
        ];
        let filter = PathFilter::default();
        let mut selection = Selection::new("s3://b", "m/", &filter);
        objects.into_iter().for_each(|entry| selection.add(object(entry)));
        let listing = selection.into_directory();
        let mut paths: Vec<_> = listing.files.iter().map(|(path, _)| path.as_str()).collect();
        paths.sort_unstable();
        assert_eq!(paths, ["\u{1}odd name?", "both/x", "empty", "hadoop/part", "sub/config.json"]);
        let mut skipped: Vec<_> = listing.skipped_files.iter().map(|file| file.name.as_str()).collect();
        skipped.sort_unstable();
        let long = format!("s3://b/{long}");
        assert_eq!(skipped, ["s3://b/m/../up", "s3://b/m//twice", "s3://b/m/both", "s3://b/m/full/", &long]);
        assert!(
            listing.skipped_files.iter().all(|file| !file.reason.is_empty()),
            "{:?}",
            listing.skipped_files
        );
    }
}
