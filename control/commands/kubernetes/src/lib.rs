//! The agents that run beside a node in the pods of the Helm chart.
//!
//! | module | purpose |
//! |---|---|
//! | `api` | blocking calls and watches, with kube-rs |
//! | `authority` | creates the cluster, rotates the join token, and revokes replaced identities |
//! | `host` | joins, and reports the host's identity and content as labels |
//! | `content` | keeps one declared name or URL on the host |
//! | `labels`, `events` | report to Kubernetes |
//! | `teams`, `rights`, `certificate` | make pods clients, with the rights of their service accounts |
//! | `resource`, `controller` | give each `Content` a name, a policy and a status |
//! | `leaving` | makes the node leave while its host is about to go away |
//! | `guards`, `hold` | keep a pod on each host whose eviction lasts until the node has left |
//! | `volumes` | mounts the volumes of the CSI driver |
//!
//! **Invariant:** a member starts and runs while the API server is down.
#![forbid(unsafe_code)]

pub mod api;
pub mod authority;
mod certificate;
mod content;
mod controller;
mod events;
mod guards;
pub mod hold;
pub mod host;
pub mod labels;
mod leaving;
mod resource;
mod rights;
mod teams;
pub mod volumes;

use velo_authority::identity::Identity;
use velo_context::node::Node;

/// The label of a host that names its current node.
const IDENTITY_LABEL: &str = "identity.velo/node";

/// Shortens a node id, because a label has at most 63 characters.
fn identity_label(node: &str) -> &str {
    node.get(..32).unwrap_or(node)
}

/// Returns the identity of the node, if it belongs to a cluster.
fn identity(node: &Node) -> anyhow::Result<Option<Identity>> {
    Ok(node.paths().node_certificate().try_exists()?.then(|| Identity::load(node.data_dir())).transpose()?)
}

/// Logs the failures of a repeated step, each once.
#[derive(Default)]
struct FailureLog(Option<String>);

impl FailureLog {
    fn check<T>(&mut self, step: &str, result: anyhow::Result<T>) -> Option<T> {
        let error = result.as_ref().err().map(|error| format!("{error:#}"));
        if error.is_some() && error != self.0 {
            tracing::warn!(error, "cannot {step}; retrying");
        }
        self.0 = error;
        result.ok()
    }
}
