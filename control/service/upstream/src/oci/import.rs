//! Imports an `oci://` URL as a tree: the files of an image or artifact, or its OCI image layout.
//!
//! Both use the documents and files of the endpoint, so an import also prepares later pulls.

use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::{Context as _, anyhow, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use serde_json::json;
use velo_api::PathFilter;
use velo_core::velod::{Hold, Velod, VelodError};
use velo_http_server::ContentReader;
use velo_http_server::content::{as_blob, chunks};
use velo_object::{ObjectId, SizedBlob};
use velo_origin_client::RemoteError;
use velo_peers::oci::{ImageUrl, Reference};
use velo_peers::payloads::SourceFile;
use velo_runtime::spawn_blocking;

use super::filesystem::Kind;
use super::manifest::{MEDIA_TYPES, Manifest, native_platform, select};
use super::registry::{Registries, Session};
use super::unpack::Unpacker;
use crate::imports::{FileFetch, ImageImporter, Import, ImportError, Imports, Source};
use crate::mirror::{Checksum, Document, MirrorError};

/// Maximum number of manifests that one import reads.
const MAX_MANIFESTS: usize = 256;
/// Maximum size of a manifest, as the specification recommends.
const MAX_MANIFEST_BYTES: usize = 4 << 20;
/// Number of blobs that are fetched concurrently.
const MAX_CONCURRENT_BLOBS: usize = 8;

/// The importer of `oci://` URLs.
pub struct Images {
    /// The access to registries.
    pub registries: Registries,
    /// The service for imports.
    pub imports: Arc<Imports>,
    /// The connection to the data plane.
    pub velod: Velod,
    /// The reader for layers.
    pub content: ContentReader,
    pub(crate) temporary_dir: PathBuf,
}

/// The parts of a tree.
#[derive(Default)]
struct Plan {
    /// Files whose content is known.
    documents: BTreeMap<String, Bytes>,
    /// Blobs in the order in which they apply. One without a path is an archive.
    blobs: Vec<(Option<String>, Checksum)>,
}

#[async_trait]
impl ImageImporter for Images {
    async fn import(&self, source: &Source, import: &Import) -> Result<ObjectId, ImportError> {
        let image = ImageUrl::parse(&source.url).ok_or_else(|| {
            let syntax =
                "REGISTRY/REPOSITORY[:TAG][@DIGEST], with the options platform=OS/ARCH and format=layout";
            RemoteError::Url(format!("`{}` is not an image reference: expected {syntax}", source.url))
        })?;
        let session = self.registries.session(&image.repository, source.hub.token.clone());
        let tree = async {
            self.build(&session, plan(&session, &image, import).await?, &source.filter, import).await
        };
        tree.await.map_err(|error| import_error(source.url.clone(), &error))
    }
}

/// Keeps the kind of an error, which decides the exit status of a command.
fn import_error(url: String, error: &anyhow::Error) -> ImportError {
    if let Some(error) = error.downcast_ref::<ImportError>() {
        return error.clone();
    }
    if let Some(error) = error.downcast_ref::<VelodError>() {
        return error.clone().into();
    }
    let reason = format!("{error:#}");
    let Some(error) = error.downcast_ref::<MirrorError>() else {
        return RemoteError::Url(format!("cannot import {url}: {reason}")).into();
    };
    ImportError::Remote(match (error, error.status().as_u16()) {
        (MirrorError::Failed(error), _) if error.code == "mismatch" => RemoteError::Damaged(url),
        (_, 401 | 403) => {
            RemoteError::Denied { url, reason: format!("{reason}; log in with docker or podman") }
        }
        (MirrorError::Upstream(refusal), 404) => RemoteError::NotFound(refusal.url.clone()),
        _ => RemoteError::Failed { url, reason },
    })
}

async fn read_manifest(
    session: &Session<'_>,
    reference: &Reference,
) -> anyhow::Result<(Checksum, Document, Manifest)> {
    let (digest, document) = session.manifest(reference).await?;
    ensure!(document.body.len() <= MAX_MANIFEST_BYTES, "the manifest {digest} is too large");
    let manifest: Manifest =
        serde_json::from_slice(&document.body).with_context(|| format!("invalid manifest {digest}"))?;
    ensure!(manifest.config.is_some() || manifest.manifests.is_some(), "{digest} has an unsupported type");
    Ok((digest, document, manifest))
}

async fn plan(session: &Session<'_>, image: &ImageUrl, import: &Import) -> anyhow::Result<Plan> {
    let platform = image.platform.clone().unwrap_or_else(native_platform);
    let is_layout = image.is_layout == Some(true);
    let mut reference = image.reference.clone();
    ensure!(is_layout || platform != "all", "platform=all needs format=layout");
    for _ in 0..MAX_MANIFESTS {
        let (digest, document, manifest) = read_manifest(session, &reference).await?;
        if let Some(entries) = manifest.manifests.as_ref().filter(|_| platform != "all") {
            reference = Reference::Digest(
                select(entries, &platform).map_err(|reason| anyhow!(reason))?.digest.clone(),
            );
            continue;
        }
        if document.is_stale {
            import.note("its registry is down, so this is the last known version");
        }
        if is_layout {
            return plan_layout(session, digest, document, manifest).await;
        }
        let blobs =
            manifest.layers.iter().flatten().map(|layer| (manifest.file_path(layer), layer.digest.clone()));
        return Ok(Plan { blobs: blobs.collect(), ..Plan::default() });
    }
    Err(anyhow!("it has more than {MAX_MANIFESTS} manifests"))
}

/// Lists everything that a manifest or index refers to.
async fn plan_layout(
    session: &Session<'_>,
    root: Checksum,
    document: Document,
    manifest: Manifest,
) -> anyhow::Result<Plan> {
    let path = |digest: &Checksum| format!("blobs/{}", digest.to_string().replace(':', "/"));
    // ollama's registry sends manifests as `text/plain`.
    let sent_type = document.header("content-type").and_then(|text| text.split(';').next());
    let mut types = sent_type.into_iter().chain(manifest.media_type.as_deref());
    let media_type = types.find(|name| MEDIA_TYPES.contains(name)).unwrap_or(MEDIA_TYPES[0]);
    let entry = json!({ "digest": root.to_string(), "mediaType": media_type, "size": document.body.len() });
    let mut plan = Plan::default();
    let mut pending = Vec::new();
    let mut seen = HashSet::new();
    let mut next = Some((root, document, manifest));
    while let Some((digest, document, manifest)) = next.take() {
        ensure!(plan.documents.len() < MAX_MANIFESTS, "it has more than {MAX_MANIFESTS} manifests");
        plan.documents.insert(path(&digest), document.body);
        let children = manifest.manifests.into_iter().flatten().map(|child| child.digest);
        pending.extend(children.filter(|digest| seen.insert(digest.clone())));
        let blobs = manifest.layers.into_iter().flatten().chain(manifest.config).map(|blob| blob.digest);
        plan.blobs.extend(
            blobs.filter(|digest| seen.insert(digest.clone())).map(|digest| (Some(path(&digest)), digest)),
        );
        if let Some(digest) = pending.pop() {
            next = Some(read_manifest(session, &Reference::Digest(digest)).await?);
        }
    }
    plan.documents.insert(
        "index.json".to_owned(),
        json!({ "manifests": [entry], "schemaVersion": 2 }).to_string().into(),
    );
    plan.documents.insert("oci-layout".to_owned(), r#"{"imageLayoutVersion":"1.0.0"}"#.into());
    Ok(plan)
}

impl Images {
    async fn build(
        &self,
        session: &Session<'_>,
        plan: Plan,
        filter: &PathFilter,
        import: &Import,
    ) -> anyhow::Result<ObjectId> {
        let Plan { documents, mut blobs } = plan;
        blobs.retain(|(path, _)| {
            path.as_ref().is_none_or(|path| filter.selects(path.trim_start_matches("./").as_bytes(), false))
        });
        let checks = futures_util::stream::iter(blobs.clone()).map(|(_, digest)| async move {
            anyhow::Ok(self.registries.mirror.source(&session.blob(&digest).await?).await)
        });
        let sources: Vec<SourceFile> = checks.buffered(MAX_CONCURRENT_BLOBS).try_collect().await?;
        import.file_counts[0].store(sources.len() as u64, Ordering::Relaxed);
        let total_bytes = sources.iter().filter_map(|file| file.size_bytes).fold(0, u64::saturating_add);
        import.total_bytes.store(total_bytes, Ordering::Relaxed);
        let file_keys: Vec<_> = sources.iter().map(SourceFile::key).collect();
        let recipe = serde_json::to_vec(&(documents.keys().collect::<Vec<_>>(), &blobs, file_keys, filter))?;
        let key = self.imports.mappings.recipe_key(&recipe);
        if let Some(tree) = self.imports.files.complete_tree(&key).await {
            return Ok(tree);
        }

        let _working_set = Hold::working_set(&self.velod).await;
        let fetches = futures_util::stream::iter(sources).map(|file| async move {
            let fetched = FileFetch::new(&self.imports.files, session.authorization.as_deref(), import)
                .file("", &file, None)
                .await;
            fetched.map(|fetched| fetched.content)
        });
        let contents: Vec<SizedBlob> = fetches.buffered(MAX_CONCURRENT_BLOBS).try_collect().await?;
        let mut unpacker = Unpacker::new(self.velod.clone(), tempfile::tempfile_in(&self.temporary_dir)?);
        let add_file = |unpacker: &mut Unpacker, path: String, content| {
            unpacker
                .files
                .add(path.as_bytes(), Kind::File(content, None), 0o644)
                .map_err(|reason| anyhow!("{path:?}: {reason}"))
        };
        for (path, bytes) in documents {
            add_file(&mut unpacker, path, self.imports.files.store_bytes(bytes).await?)?;
        }
        for ((path, digest), content) in blobs.into_iter().zip(contents) {
            match path {
                Some(path) => add_file(&mut unpacker, path, content)?,
                None => {
                    unpacker =
                        self.unpack(unpacker, content).await.with_context(|| format!("layer {digest}"))?
                }
            }
        }
        let filter = filter.clone();
        let tree = spawn_blocking(move || unpacker.finish(&filter)).await??;
        self.imports.mappings.store_tree(&key, tree.blob).await?;
        Ok(tree)
    }

    /// Applies a layer on a blocking thread, which runs out of input if the import is cancelled.
    async fn unpack(&self, mut unpacker: Unpacker, layer: SizedBlob) -> anyhow::Result<Unpacker> {
        let blob = self
            .content
            .open(as_blob(layer.blob), Some(layer.size_bytes))
            .await
            .map_err(MirrorError::from)?;
        let (sender, receiver) = tokio::sync::mpsc::channel(1);
        let applied = spawn_blocking(move || unpacker.apply(receiver).map(|()| unpacker));
        let mut chunks = chunks(blob, 0..layer.size_bytes, None).boxed();
        while let Some(chunk) = chunks.try_next().await?
            && sender.send(chunk).await.is_ok()
        {}
        drop(sender);
        applied.await?
    }
}
