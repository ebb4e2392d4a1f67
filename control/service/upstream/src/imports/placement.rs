//! Lets the caller of an import decide where its large files go, after the listing and before the downloads.

use std::collections::{HashMap, HashSet};

use velo_api::{FilePlacement, PlannedFile};
use velo_object::{BlobId, ObjectId, PACKED_FILE_BYTES};
use velo_peers::payloads::{SourceFile, Version};

use super::download::{Access, Lane};
use super::downloads::Downloads;

/// The decisions of a caller, by the paths of the files.
#[derive(Debug, Clone, Default)]
pub struct Placement {
    /// Whether the caller fetches the large files that the cluster has, so that they need not reach the store.
    pub(super) is_direct: bool,
    /// The files for which the caller has offered a sink.
    pub(super) sinks: HashSet<String>,
    /// The files that the caller has already. No mapping is signed for them, because the node has not checked them.
    pub(super) present: HashMap<String, BlobId>,
}

impl TryFrom<FilePlacement> for Placement {
    type Error = String;

    fn try_from(placement: FilePlacement) -> Result<Self, String> {
        let parse = |(path, id): (String, String)| {
            Ok((path, id.parse::<ObjectId>().map_err(|_| format!("`{id}` is not the id of a blob"))?.blob))
        };
        let present = placement.present.into_iter().map(parse).collect::<Result<_, String>>()?;
        Ok(Self { is_direct: placement.direct, sinks: placement.sinks.into_iter().collect(), present })
    }
}

/// Describes the files that do not go into packs, and chooses their lanes.
pub(super) async fn plan(
    downloads: &Downloads,
    files: &[(String, SourceFile)],
    token: Option<&str>,
) -> Vec<(PlannedFile, Lane)> {
    let context = &downloads.context;
    let large = files.iter().filter(|(_, file)| file.size_bytes > Some(PACKED_FILE_BYTES));
    let large: Vec<(&String, Access)> = large.map(|(path, file)| (path, Access::new(file, token))).collect();
    let stored =
        context.mappings.get_unverified(large.iter().map(|(_, access)| access.file.key()).collect()).await;
    let describe = |((path, access), signed): ((&String, Access), Option<_>)| {
        let lane = downloads.choose_lane(&access);
        let planned = PlannedFile {
            path: path.clone(),
            size_bytes: access.file.size_bytes.unwrap_or(0),
            draft: access.draft_key(&context.mappings, lane).to_string(),
            id: signed
                .and_then(|signed| context.mappings.open(signed, &access.file.key()))
                .map(|(mapping, _)| mapping.blob.to_string()),
            digest: digest(&access.file),
        };
        (planned, lane)
    };
    large.into_iter().zip(stored).map(describe).collect()
}

fn digest(file: &SourceFile) -> Option<String> {
    match &file.version {
        Version::Sha256(digest) => Some(format!("sha256:{}", hex::encode(digest))),
        Version::Git(digest) => Some(format!("git:{}", hex::encode(digest))),
        // The ETag of an object of one part is its MD5, unless it is encrypted. It then matches no file.
        Version::Tag(tag) if ["s3://", "gs://"].iter().any(|scheme| file.url.starts_with(scheme)) => {
            hex::decode(tag.trim_matches('"'))
                .ok()
                .filter(|md5| md5.len() == 16)
                .map(|md5| format!("md5:{}", hex::encode(md5)))
        }
        Version::Tag(_) | Version::Weak(_) | Version::Mirrored { .. } => None,
    }
}
