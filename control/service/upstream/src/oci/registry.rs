//! Reads one repository of a registry on behalf of one caller.

use std::sync::Arc;

use velo_peers::oci::{DOCKER_HUB, Reference, Repository, Resource, parse_digest};
use velo_runtime::boxed;

use super::manifest::MEDIA_TYPES;
use crate::mirror::{Checksum, Document, DocumentMethod, DocumentRequest, Mirror, MirrorError, MirroredFile};

/// Minimum time for which a caller's access to a digest counts as current. A pull on many nodes then costs
/// the registry one request for each layer.
const MIN_ACCESS_AGE_S: u32 = 10;

/// The mirror, and the settings for registries.
#[derive(Clone)]
pub struct Registries {
    /// The cache of documents and files.
    pub mirror: Arc<Mirror>,
    /// The section `[oci]`.
    pub config: Arc<velo_config::Oci>,
}

/// A repository and a caller.
pub struct Session<'a> {
    registries: &'a Registries,
    /// The URL of the registry.
    server: String,
    name: &'a str,
    pub(super) authorization: Option<String>,
}

impl Registries {
    /// Returns one caller's access to a repository.
    pub fn session<'a>(&'a self, repository: &'a Repository, authorization: Option<String>) -> Session<'a> {
        let Repository { registry, name } = repository;
        let host = if registry == DOCKER_HUB { "registry-1.docker.io" } else { registry };
        let server = format!("{}://{host}", self.config.scheme(registry).unwrap_or("https"));
        Session { registries: self, server, name, authorization }
    }
}

impl Session<'_> {
    fn request(&self, resource: &Resource) -> DocumentRequest {
        let scope = format!("{}/v2/{}", self.server, self.name);
        let is_immutable = matches!(resource, Resource::Blob(_) | Resource::Manifest(Reference::Digest(_)));
        DocumentRequest {
            url: format!("{scope}/{resource}"),
            // One value for all clients, so that they share responses.
            accept: if matches!(resource, Resource::Manifest(_)) {
                MEDIA_TYPES.join(", ")
            } else {
                String::new()
            },
            authorization: self.authorization.clone(),
            scope,
            max_age_s: self.registries.config.revalidate_s.max(if is_immutable {
                MIN_ACCESS_AGE_S
            } else {
                0
            }),
            ..DocumentRequest::default()
        }
    }

    /// Returns a verified manifest or index, and its digest. If a tag has moved and the registry cannot supply its
    /// new manifest, the result is the previous one.
    #[boxed]
    pub async fn manifest(&self, reference: &Reference) -> Result<(Checksum, Document), MirrorError> {
        match self.newest_manifest(reference).await {
            Err(error) if error.is_outage() && !matches!(reference, Reference::Digest(_)) => {
                let request = self.request(&Resource::Manifest(reference.clone()));
                let document = self.registries.mirror.last_known(&request).await.ok_or(error)?;
                Ok((Checksum::of(&document.body), document))
            }
            result => result,
        }
    }

    /// Like [`Self::manifest`], without the previous one.
    #[boxed]
    pub async fn newest_manifest(&self, reference: &Reference) -> Result<(Checksum, Document), MirrorError> {
        if let Reference::Digest(digest) = reference {
            return self.manifest_by_digest(digest.clone()).await;
        }
        let mirror = &self.registries.mirror;
        let request = self.request(&Resource::Manifest(reference.clone()));
        let head = mirror.head(&request, DocumentMethod::Get).await?;
        if let Some(digest) = head.header("docker-content-digest").and_then(parse_digest) {
            let manifest = self.manifest_by_digest(digest.clone()).await?;
            mirror.copy_grant(&self.request_by_digest(digest), &request).await;
            return Ok(manifest);
        }
        let document = mirror.document(&request).await?;
        let digest = Checksum::of(&document.body);
        // This prepares pulls by digest during an outage. It may fail, because a registry that names no digest
        // need not know it: ollama's serves manifests only by tag.
        if !document.is_stale {
            let _ = self.manifest_by_digest(digest.clone()).await;
        }
        Ok((digest, document))
    }

    fn request_by_digest(&self, digest: Checksum) -> DocumentRequest {
        let request = self.request(&Resource::Manifest(Reference::Digest(digest.clone())));
        DocumentRequest { checksum: Some(digest), ..request }
    }

    async fn manifest_by_digest(&self, digest: Checksum) -> Result<(Checksum, Document), MirrorError> {
        Ok((digest.clone(), self.registries.mirror.document(&self.request_by_digest(digest)).await?))
    }

    /// Checks the caller's access to a blob. The repositories of a registry share equal blobs.
    #[boxed]
    pub async fn blob(&self, digest: &Checksum) -> Result<MirroredFile, MirrorError> {
        let request = self.request(&Resource::Blob(digest.clone()));
        let head = self.registries.mirror.head(&request, DocumentMethod::FirstByte).await?;
        Ok(MirroredFile {
            url: request.url,
            checksum: digest.clone(),
            size_bytes: head.file_bytes(),
            authorization: request.authorization,
            scope: self.server.clone(),
        })
    }

    /// Returns a page of tags or referrers. `query` is already percent-encoded.
    #[boxed]
    pub async fn list(&self, resource: &Resource, query: &str) -> Result<Document, MirrorError> {
        let mut request = self.request(resource);
        if !query.is_empty() {
            request.url = format!("{}?{query}", request.url);
        }
        // Listing can be a separate permission, whose refusal says nothing about pulls.
        request.scope += "/lists";
        self.registries.mirror.document(&request).await
    }
}
