//! If etcd is configured, it records the primary and the newest update of each repository.
//! Each update replaces the previous one in a transaction before it is published, which fences a primary that
//! was replaced while it was disconnected.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use velo_core::etcd::EtcdClient;
use velo_git::RepositoryName;
use velo_object::{BlobId, NodeId};

/// Lifetime of the lease that marks a node as alive.
const LEASE_S: u64 = 15;

/// A failed request to etcd.
#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "etcd (`repositories.etcd`) does not answer: {0}; pushes fail until it does, because it decides which node is the primary"
)]
pub struct EtcdError(String);

/// The value that etcd stores for a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) primary: NodeId,
    /// The newest update.
    pub(super) head: BlobId,
}

impl Entry {
    fn encode(&self) -> String {
        STANDARD.encode(format!("{} {}", self.primary.to_hex(), self.head.to_hex()))
    }

    fn decode(value: &Value) -> Option<Self> {
        let text = String::from_utf8(STANDARD.decode(value.as_str()?).ok()?).ok()?;
        let (primary, head) = text.split_once(' ')?;
        Some(Self { primary: NodeId::from_hex(primary).ok()?, head: BlobId::from_hex(head).ok()? })
    }
}

/// The entries of repositories in etcd.
pub(crate) struct Etcd {
    client: EtcdClient,
}

impl Etcd {
    pub(super) fn new(config: &velo_config::Repositories, cluster: &[u8; 32]) -> Option<Self> {
        EtcdClient::new(config, cluster).map(|client| Self { client })
    }

    async fn call(&self, path: &str, body: &Value) -> Result<Value, EtcdError> {
        self.client.call(path, body).await.map_err(EtcdError)
    }

    fn key(&self, name: &RepositoryName) -> String {
        self.client.key(&format!("repositories/{name}"))
    }

    fn node_key(&self, node: &NodeId) -> String {
        self.client.key(&format!("nodes/{}", node.to_hex()))
    }

    /// Returns the entry of a repository.
    pub(super) async fn read(&self, name: &RepositoryName) -> Result<Option<Entry>, EtcdError> {
        let response = self.call("kv/range", &json!({ "key": self.key(name) })).await?;
        Ok(Entry::decode(&response["kvs"][0]["value"]))
    }

    /// Atomically replaces `from` by `to`, provided that the node `absent` is not alive. The inner error is
    /// the entry that was found instead.
    pub(super) async fn compare_and_swap(
        &self,
        name: &RepositoryName,
        from: Option<Entry>,
        to: Entry,
        absent: Option<&NodeId>,
    ) -> Result<Result<(), Option<Entry>>, EtcdError> {
        let key = self.key(name);
        let precondition = match from {
            Some(from) => json!({ "key": key, "target": "VALUE", "value": from.encode() }),
            None => json!({ "key": key, "target": "VERSION", "version": "0" }),
        };
        let absent =
            absent.map(|node| json!({ "key": self.node_key(node), "target": "VERSION", "version": "0" }));
        let body = json!({
            "compare": std::iter::once(precondition).chain(absent).collect::<Vec<_>>(),
            "success": [{ "requestPut": { "key": key, "value": to.encode() } }],
            "failure": [{ "requestRange": { "key": key } }],
        });
        let response = self.call("kv/txn", &body).await?;
        if response["succeeded"] == true {
            return Ok(Ok(()));
        }
        let current = Entry::decode(&response["responses"][0]["response_range"]["kvs"][0]["value"]);
        // An earlier attempt may have succeeded although its response was lost.
        Ok(if current == Some(to) { Ok(()) } else { Err(current) })
    }

    /// Deletes the entry of a repository.
    pub(super) async fn delete(&self, name: &RepositoryName) -> Result<(), EtcdError> {
        self.call("kv/deleterange", &json!({ "key": self.key(name) })).await.map(drop)
    }

    /// Keeps the lease of a node alive. Never returns.
    pub(super) async fn keep_alive(&self, node: NodeId) {
        let mut lease: Option<String> = None;
        loop {
            if let Some(id) = &lease {
                let response = self.call("lease/keepalive", &json!({ "ID": id })).await;
                // An expired lease has no TTL.
                if response.is_ok_and(|response| response["result"]["TTL"].is_null()) {
                    lease = None;
                }
            }
            if lease.is_none() {
                match self.grant_lease(&node).await {
                    Ok(id) => lease = Some(id),
                    Err(error) => {
                        tracing::warn!(%error, "cannot get the etcd lease that marks this node as alive")
                    }
                }
            }
            tokio::time::sleep(Duration::from_secs(LEASE_S) / 4).await;
        }
    }

    async fn grant_lease(&self, node: &NodeId) -> Result<String, EtcdError> {
        let granted = self.call("lease/grant", &json!({ "TTL": LEASE_S.to_string() })).await?;
        let id =
            granted["ID"].as_str().ok_or_else(|| EtcdError("the response has no lease ID".to_owned()))?;
        let put = json!({ "key": self.node_key(node), "value": "", "lease": id });
        self.call("kv/put", &put).await?;
        Ok(id.to_owned())
    }
}

#[cfg(test)]
pub(super) mod tests;
