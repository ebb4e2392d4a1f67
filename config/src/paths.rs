//! Paths within a node's data directory.

use std::path::{Path, PathBuf};

/// The layout of a data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Paths {
    data_dir: PathBuf,
}

macro_rules! files {
    ($($(#[$doc:meta])* $name:ident = $path:literal;)*) => {
        impl Paths {
            $($(#[$doc])* pub fn $name(&self) -> PathBuf { self.data_dir.join($path) })*
        }
    };
}

impl Paths {
    /// The layout under `data_dir`.
    pub fn new(data_dir: PathBuf) -> Self {
        Self { data_dir }
    }

    /// The data directory itself.
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Reads [`Paths::join_addresses`]. Skips lines that are not addresses.
    pub fn read_join_addresses(&self) -> Vec<crate::HostPort> {
        let text = std::fs::read_to_string(self.join_addresses()).unwrap_or_default();
        crate::text::trim(&text).lines().filter_map(|line| line.trim().parse().ok()).collect()
    }
}

files! {
    /// The format version; see [`Paths::check_format`].
    format = "format";
    /// The node's key and certificates (0700).
    identity_dir = "identity";
    /// The node's ed25519 key, PKCS#8 PEM (0600).
    node_key = "identity/node.key";
    /// The node's certificate, PEM.
    node_certificate = "identity/node.crt";
    /// The certificate of the cluster's authority, PEM.
    ca_certificate = "identity/ca.crt";
    /// The addresses that were given to `--join`, one per line, newest first.
    join_addresses = "identity/join-addresses";
    /// The signed list of revoked certificates.
    revoked = "identity/revoked";
    /// The certificate authority, on nodes that hold it (0700).
    authority_dir = "authority";
    /// The authority's key (0600).
    authority_key = "authority/ca.key";
    /// The authority's certificate.
    authority_certificate = "authority/ca.crt";
    /// Issued join tokens.
    authority_tokens = "authority/tokens.json";
    /// The L1 store.
    store_dir = "store";
    /// Cached responses of the Hugging Face hub, for offline use.
    hub_dir = "hub";
    /// Git repositories: replicas, and links to those of which this node is the primary.
    repositories_dir = "repositories";
    /// URLs and credentials of the forges that mirrors follow (0700).
    forges_dir = "forges";
    /// An empty file that exists while a leaving node must pass each write on.
    leaving_marker = "leaving";
    /// The audit log (0750).
    audit_dir = "audit";
    /// The files that remote clients are uploading (0700).
    incoming_dir = "incoming";
    /// Runtime files of the daemons.
    run_dir = "run";
    /// The HTTP API as a Unix socket (0660).
    api_socket = "run/api.sock";
    /// velod's local socket (0660).
    socket = "run/velod.sock";
    /// `{pid, node, listen:[addr]}`, written when velod is ready.
    velod_ready = "run/velod.json";
    /// `{pid, http, gossip}`, written when velo-control is ready.
    control_ready = "run/control.json";
    /// The reason why the hand-over at the last stop has failed, for `velo down`.
    failed_handover = "run/failed-handover";
    /// The bearer token of the HTTP interface (0640).
    http_token = "run/token";
}
