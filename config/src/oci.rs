//! The section `[oci]`: the mirror for container registries.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::value;

/// The mirror for container registries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Oci {
    /// Address of the endpoint, if enabled.
    #[serde(with = "value::optional")]
    pub listen: Option<SocketAddr>,
    /// The registries that the endpoint serves: `[http://][*.]HOST[:PORT]`.
    pub registries: Vec<String>,
    /// Time for which the digest of a tag is cached.
    pub revalidate_s: u32,
}

impl Default for Oci {
    fn default() -> Self {
        let registries = [
            "docker.io",
            "ghcr.io",
            "quay.io",
            "registry.k8s.io",
            "gcr.io",
            "nvcr.io",
            "mcr.microsoft.com",
            "public.ecr.aws",
        ];
        Self { listen: None, registries: registries.map(str::to_owned).into(), revalidate_s: 0 }
    }
}

impl Oci {
    /// Splits an entry of `registries` into its scheme and its host pattern. Returns `None` if it is invalid.
    pub fn parse_entry(entry: &str) -> Option<(&str, &str)> {
        let (scheme, pattern) = entry.split_once("://").unwrap_or(("https", entry));
        let host = pattern.strip_prefix("*.").unwrap_or(pattern);
        let is_host = host.starts_with(|c| c != '.')
            && host.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || ".-_:[]".contains(c));
        (is_host && matches!(scheme, "http" | "https")).then_some((scheme, pattern))
    }

    /// Returns the scheme of a registry, if it is listed.
    pub fn scheme(&self, registry: &str) -> Option<&str> {
        let matches = |pattern: &str| {
            pattern.strip_prefix('*').map_or(pattern == registry, |suffix| registry.ends_with(suffix))
        };
        let mut entries = self.registries.iter().filter_map(|entry| Self::parse_entry(entry));
        entries.find(|(_, pattern)| matches(pattern)).map(|(scheme, _)| scheme)
    }
}
