//! The mapping of OpenID Connect tokens to an access token.

use std::fmt;
use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

const MAX_CERTIFICATE_BYTES: usize = 6000;

/// A requirement for the claims of a job's token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Condition {
    /// The claim `sub`.
    Subject(String),
    /// The repository of GitHub, or the project of GitLab.
    Repository(String),
    /// The namespace of Kubernetes, or the group of GitLab.
    Namespace(String),
    /// Any other claim.
    Claim {
        /// Its name.
        name: String,
        /// Its value. A final `*` stands for any rest.
        value: String,
    },
}

impl Condition {
    /// Returns whether claims meet the condition. `claim` returns the value at a path.
    pub fn is_met(&self, claim: impl Fn(&[&str]) -> Option<String>) -> bool {
        let (expected, actual) = match self {
            Self::Subject(subject) => (subject, claim(&["sub"])),
            Self::Repository(path) => (path, claim(&["repository"]).or_else(|| claim(&["project_path"]))),
            Self::Namespace(name) => {
                (name, claim(&["kubernetes.io", "namespace"]).or_else(|| claim(&["namespace_path"])))
            }
            Self::Claim { name, value } => match value.strip_suffix('*') {
                Some(start) => return claim(&[name]).is_some_and(|actual| actual.starts_with(start)),
                None => (value, claim(&[name])),
            },
        };
        actual.as_ref() == Some(expected)
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Subject(subject) => write!(f, "subject {subject}"),
            Self::Repository(path) => write!(f, "repository {path}"),
            Self::Namespace(name) => write!(f, "namespace {name}"),
            Self::Claim { name, value } => write!(f, "{name}={value}"),
        }
    }
}

/// The jobs whose OpenID Connect tokens count as an access token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Trust {
    /// The URL in the claim `iss`.
    pub issuer: String,
    /// A value of the claim `aud`.
    pub audience: String,
    /// The other requirements. One of them names a subject, a repository or a namespace.
    pub conditions: Vec<Condition>,
    /// The URL of the issuer's keys, if its discovery document cannot be used.
    #[serde(default)]
    pub keys_url: Option<String>,
    /// The certificates in PEM format that are trusted for the issuer, instead of the system's.
    #[serde(default)]
    pub certificates: Option<String>,
}

impl Trust {
    /// The keys of the Kubernetes cluster in which a node runs. The node reads them as its service account.
    pub const IN_CLUSTER_KEYS: &str = "https://kubernetes.default.svc/openid/v1/jwks";

    /// Returns whether keys from a URL cannot be replaced on their way.
    pub fn is_secure(url: &str) -> bool {
        let authority = url
            .strip_prefix("http://")
            .and_then(|rest| rest.split('/').next())
            .filter(|text| !text.contains('@'));
        let host = authority.and_then(|authority| authority.split(':').next()?.parse::<IpAddr>().ok());
        url.starts_with("https://") || host.is_some_and(|ip| ip.is_loopback())
    }

    /// Explains why the mapping is invalid.
    pub(super) fn fault(&self) -> Option<&'static str> {
        let identities = Vec::from_iter(self.conditions.iter().filter_map(|condition| match condition {
            Condition::Subject(text) | Condition::Repository(text) | Condition::Namespace(text) => Some(text),
            Condition::Claim { .. } => None,
        }));
        if !Self::is_secure(self.keys_url.as_ref().unwrap_or(&self.issuer)) {
            Some("the URLs of an issuer and of its keys begin with https://")
        } else if self.audience.trim().is_empty() {
            Some("an audience is required, so that tokens for other services do not work here")
        } else if identities.is_empty() || identities.iter().any(|text| text.is_empty() || text.contains('*'))
        {
            Some(
                "name a subject, a repository or a namespace, without `*`: an issuer also signs the tokens of strangers",
            )
        } else if self
            .certificates
            .as_ref()
            .is_some_and(|pem| pem.len() > MAX_CERTIFICATE_BYTES || pem.contains("PRIVATE KEY"))
        {
            Some("give only the certificate of the issuer's CA, with at most 6000 bytes and without a key")
        } else {
            None
        }
    }
}
