//! Manifests and indexes: the choice of a platform, and the meaning of each layer.
//!
//! Source: OCI Image Format Specification 1.1, and the annotations of ORAS and CNCF ModelPack.

use std::collections::HashMap;

use serde::{Deserialize, Deserializer};
use velo_peers::oci::parse_digest;

use crate::mirror::Checksum;

/// The supported types of manifests and indexes.
pub(super) const MEDIA_TYPES: [&str; 4] = [
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
];
/// The types of configuration that distinguish an image from an artifact.
const IMAGE_CONFIGS: [&str; 2] =
    ["application/vnd.oci.image.config.v1+json", "application/vnd.docker.container.image.v1+json"];

/// A manifest, or an index if it has `manifests`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Manifest {
    pub(super) media_type: Option<String>,
    artifact_type: Option<String>,
    pub(super) manifests: Option<Vec<Descriptor>>,
    pub(super) config: Option<Descriptor>,
    pub(super) layers: Option<Vec<Descriptor>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Descriptor {
    #[serde(default)]
    media_type: String,
    #[serde(deserialize_with = "digest")]
    pub(super) digest: Checksum,
    platform: Option<Platform>,
    annotations: Option<HashMap<String, String>>,
}

#[derive(Debug, Deserialize)]
struct Platform {
    os: String,
    architecture: String,
    variant: Option<String>,
}

fn digest<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Checksum, D::Error> {
    parse_digest(&String::deserialize(deserializer)?)
        .ok_or_else(|| serde::de::Error::custom("unsupported digest"))
}

/// Returns the platform of this machine.
pub(super) fn native_platform() -> String {
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" => "ppc64le",
        other => other,
    };
    format!("linux/{architecture}")
}

/// Removes the variant that an architecture has by default.
fn normalize(platform: &str) -> &str {
    let has_default = ["/amd64/v1", "/arm64/v8", "/arm/v7", "/"].iter().any(|end| platform.ends_with(end));
    platform.rsplit_once('/').filter(|_| has_default).map_or(platform, |(start, _)| start)
}

/// Chooses the entry of an index for a platform, or else one without a platform.
pub(super) fn select<'a>(entries: &'a [Descriptor], wanted: &str) -> Result<&'a Descriptor, String> {
    let name = |entry: &Descriptor| {
        let Platform { os, architecture, variant } = entry.platform.as_ref()?;
        Some(normalize(&format!("{os}/{architecture}/{}", variant.as_deref().unwrap_or_default())).to_owned())
    };
    let find = |platform| entries.iter().find(|entry| name(entry).as_deref() == platform);
    find(Some(normalize(wanted))).or_else(|| find(None)).ok_or_else(|| {
        let available: Vec<_> =
            entries.iter().filter_map(name).filter(|name| name != "unknown/unknown").collect();
        format!("it has no image for {wanted}: add `?platform=` with one of {available:?}")
    })
}

impl Manifest {
    /// Returns the path of a layer that is a single file, or `None` for an archive to unpack.
    pub(super) fn file_path(&self, layer: &Descriptor) -> Option<String> {
        let annotation = |name: &str| layer.annotations.as_ref()?.get(name).cloned();
        let is_image = self.artifact_type.is_none()
            && self.config.as_ref().is_some_and(|config| IMAGE_CONFIGS.contains(&&*config.media_type));
        let is_tar = layer.media_type.split(['.', '+']).any(|word| word == "tar");
        let model_path = annotation("org.cncf.model.filepath");
        let title = annotation("org.opencontainers.image.title");
        // ORAS gives plain files the type of a tar layer, so a title takes precedence over the type.
        if is_tar && (is_image || model_path.is_some() || title.is_none())
            || annotation("io.deis.oras.content.unpack").is_some_and(|value| value == "true")
        {
            return None;
        }
        let kind = layer.media_type.rsplit(['.', '/']).next().unwrap_or_default();
        model_path.or(title).or_else(|| Some(format!("{kind}-{}", hex::encode(&layer.digest.parts().2[..6]))))
    }
}
