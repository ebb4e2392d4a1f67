//! The last listing of each URL in a bucket, which stands in while the bucket is down.
//!
//! A bucket judges the credentials of nodes, and any of those may read for a caller. So one refusal of all nodes ends the
//! listings of the whole bucket. The caller's own right on the URL is checked before, as always.

use std::sync::Arc;

use velo_api::{PathFilter, SkippedFile};
use velo_origin_client::{RemoteError, split_bucket};
use velo_peers::payloads::{SourceFile, Version};

use super::list::{Directory, Listing, Source};
use crate::access::{Grant, LISTING_PREFIX, Permit, REVOCATION_PREFIX, RecordStore};

/// Maximum number of files in a stored listing.
const MAX_FILES: usize = 100_000;

/// A listing without its repeated URL. `Nothing` hides the earlier ones.
#[derive(serde::Serialize, serde::Deserialize)]
enum Stored {
    Nothing,
    File(SourceFile),
    Directory(Vec<(String, Version, Option<u64>)>, Vec<SkippedFile>),
}

pub(super) struct LastListings(pub(super) Arc<RecordStore>);

fn without_slash(url: &str) -> &str {
    url.strip_suffix('/').unwrap_or(url)
}

impl LastListings {
    fn permit(&self, url: &str, filter: &PathFilter) -> Permit {
        let bucket = split_bucket(url).map(|(bucket, _)| bucket);
        Permit {
            grant: self.0.mirror_key(LISTING_PREFIX, &(without_slash(url), filter)),
            revocation: self.0.mirror_key(REVOCATION_PREFIX, &("bucket", bucket)),
        }
    }

    /// Records the response to a listing that began at `time_ms`.
    pub(super) async fn record(
        &self,
        source: &Source,
        time_ms: u64,
        response: Result<&Listing, &RemoteError>,
    ) {
        let permit = self.permit(&source.url, &source.filter);
        let stored = match response {
            Ok(Listing::File(file)) => Stored::File(file.clone()),
            Ok(Listing::Directory(Directory { files, skipped_files }))
                if files.len() + skipped_files.len() <= MAX_FILES =>
            {
                let files =
                    files.iter().map(|(path, file)| (path.clone(), file.version.clone(), file.size_bytes));
                Stored::Directory(files.collect(), skipped_files.clone())
            }
            Err(RemoteError::Denied { .. }) => return self.0.set_revoked(permit.revocation, time_ms).await,
            Err(error) if error.is_transient() || super::is_node_specific(error.failure_code()) => return,
            Ok(_) | Err(_) => Stored::Nothing,
        };
        self.0.set_response(permit, time_ms, stored).await;
    }

    /// Returns the newest listing of a source, or the same files from that of a prefix around it.
    pub(super) async fn find(&self, source: &Source) -> Option<Grant<Listing>> {
        let url = without_slash(&source.url);
        let everything = PathFilter::default();
        let prefixes = url.match_indices('/').skip(2).map(|(end, _)| &url[..end]);
        let own = (!source.filter.is_empty()).then_some((url, &source.filter));
        let mut lookups = Vec::new();
        for (listed, filter) in prefixes.chain([url]).map(|listed| (listed, &everything)).chain(own) {
            lookups.push(async move {
                Some((listed, self.0.newest_grant::<Stored>(self.permit(listed, filter)).await?))
            });
        }
        let found = futures_util::future::join_all(lookups).await;
        let (listed, Grant { time_ms, response }) =
            found.into_iter().flatten().max_by_key(|(_, grant)| grant.time_ms)?;
        Some(Grant { time_ms, response: select(listed, response, source)? })
    }
}

/// Returns the part of the listing of the URL `listed` that a source selects.
fn select(listed: &str, stored: Stored, source: &Source) -> Option<Listing> {
    let (entries, mut skipped_files) = match stored {
        Stored::File(file) if listed == source.url => return Some(Listing::File(file)),
        Stored::File(_) | Stored::Nothing => return None,
        Stored::Directory(entries, skipped_files) => (entries, skipped_files),
    };
    let folder = format!("{}/", without_slash(&source.url));
    let selected = |url: &str| {
        url.strip_prefix(&folder)
            .filter(|path| source.filter.selects(path.as_bytes(), false))
            .map(str::to_owned)
    };
    let mut files = Vec::new();
    for (path, version, size_bytes) in entries {
        let file = SourceFile {
            url: format!("{listed}/{path}"),
            ranges: matches!(version, Version::Tag(_)),
            version,
            size_bytes,
            part: None,
        };
        if file.url == source.url {
            return Some(Listing::File(file));
        }
        files.extend(selected(&file.url).map(|path| (path, file)));
    }
    skipped_files.retain(|skipped| selected(&skipped.name).is_some());
    (!files.is_empty()).then_some(Listing::Directory(Directory { files, skipped_files }))
}
