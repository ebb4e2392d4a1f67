//! A blocking client for the API server, with the credentials of the pod's ServiceAccount.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use reqwest::{Certificate, Client, RequestBuilder, StatusCode, Url};
use serde::Deserialize;
use serde_json::{Value, json};
use velo_context::exit::Failure;
use velo_socket::join::Token;

const ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(10);
/// Leaves out the status of a Node, which is most of its size.
const METADATA_ONLY: &str = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";

/// The labels and annotations of a Node.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Metadata {
    /// The object's labels.
    pub labels: BTreeMap<String, String>,
    /// The object's annotations.
    pub annotations: BTreeMap<String, String>,
}

/// An error status of the API server.
#[derive(Debug, thiserror::Error)]
#[error("Kubernetes answered {status}: {message}")]
struct Refusal {
    status: StatusCode,
    message: String,
}

/// Returns the status with which the API server has refused a request.
pub(crate) fn refusal(error: &anyhow::Error) -> Option<StatusCode> {
    error.downcast_ref::<Refusal>().map(|refusal| refusal.status)
}

/// The API server of the pod's cluster.
pub struct Api {
    client: Client,
    runtime: tokio::runtime::Runtime,
    base: Url,
    /// The namespace of this pod.
    pub namespace: String,
}

fn read_account(file: &str) -> anyhow::Result<String> {
    let path = Path::new(ACCOUNT_DIR).join(file);
    let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(text.trim().to_owned())
}

impl Api {
    /// Creates a client with the pod's service account.
    pub fn in_cluster() -> anyhow::Result<Self> {
        let [Ok(host), Ok(port)] = ["KUBERNETES_SERVICE_HOST", "KUBERNETES_SERVICE_PORT"].map(std::env::var)
        else {
            return Err(Failure::usage("this command runs only in a pod: elsewhere, use `velo up`"));
        };
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let roots = Certificate::from_pem_bundle(read_account("ca.crt")?.as_bytes())?;
        // The runtime runs only during calls, so it could not maintain an idle connection.
        let client = velo_origin_client::client_builder().pool_max_idle_per_host(0).http1_only().no_proxy();
        Ok(Self {
            client: client.tls_certs_only(roots).timeout(TIMEOUT).build()?,
            runtime: tokio::runtime::Builder::new_current_thread().enable_all().build()?,
            base: format!("https://{host}:{port}/api/v1").parse()?,
            namespace: read_account("namespace")?,
        })
    }

    fn url(&self, path: &[&str]) -> Url {
        let mut url = self.base.clone();
        url.path_segments_mut().expect("an HTTPS URL has a path").extend(path);
        url
    }

    fn patch(&self, path: &[&str], patch: &Value) -> RequestBuilder {
        self.client
            .patch(self.url(path))
            .header(CONTENT_TYPE, "application/merge-patch+json")
            .body(patch.to_string())
    }

    fn send(&self, request: RequestBuilder) -> anyhow::Result<Value> {
        // Kubelet rotates the token.
        let request = request.bearer_auth(read_account("token")?);
        self.runtime.block_on(async {
            let response = request.send().await.context("the API server of Kubernetes does not answer")?;
            let status = response.status();
            let body = serde_json::from_slice::<Value>(&response.bytes().await?);
            if !status.is_success() {
                let body = body.unwrap_or_default();
                let message = body["message"].as_str().unwrap_or_default().to_owned();
                return Err(Refusal { status, message }.into());
            }
            Ok(body?)
        })
    }

    fn metadata(&self, request: RequestBuilder) -> anyhow::Result<Metadata> {
        Ok(Metadata::deserialize(&self.send(request.header(ACCEPT, METADATA_ONLY))?["metadata"])?)
    }

    /// Returns the metadata of a Kubernetes node.
    pub fn host(&self, name: &str) -> anyhow::Result<Metadata> {
        self.metadata(self.client.get(self.url(&["nodes", name])))
    }

    /// Applies a JSON merge patch to the metadata of a Node, and returns the result.
    pub fn patch_host(&self, name: &str, metadata: &Value) -> anyhow::Result<Metadata> {
        self.metadata(self.patch(&["nodes", name], &json!({ "metadata": metadata })))
    }

    /// Returns whether any Kubernetes node has this label.
    pub fn has_host_with(&self, label: &str, value: &str) -> anyhow::Result<bool> {
        Ok(!self.list(&["nodes"], &format!("{label}={value}"))?.is_empty())
    }

    /// Returns an object of the core API.
    pub(crate) fn get(&self, path: &[&str]) -> anyhow::Result<Value> {
        self.send(self.client.get(self.url(path)))
    }

    /// Returns the objects that match a label selector.
    pub(crate) fn list(&self, path: &[&str], selector: &str) -> anyhow::Result<Vec<Value>> {
        let mut url = self.url(path);
        url.query_pairs_mut().append_pair("labelSelector", selector);
        let items: Option<Vec<Value>> =
            serde_json::from_value(self.send(self.client.get(url))?["items"].take())?;
        Ok(items.unwrap_or_default())
    }

    pub(crate) fn create(&self, path: &[&str], object: &Value) -> anyhow::Result<()> {
        let request = self.client.post(self.url(path)).header(CONTENT_TYPE, "application/json");
        self.send(request.body(object.to_string())).map(drop)
    }

    pub(crate) fn delete(&self, path: &[&str]) -> anyhow::Result<()> {
        self.send(self.client.delete(self.url(path))).map(drop)
    }

    /// Returns the join token in a Secret, if it has one.
    pub fn token(&self, namespace: &str, secret: &str) -> anyhow::Result<Option<Token>> {
        let secret = self.send(self.client.get(self.url(&["namespaces", namespace, "secrets", secret])))?;
        let bytes = BASE64_STANDARD.decode(secret["data"]["token"].as_str().unwrap_or_default())?;
        Ok(String::from_utf8_lossy(&bytes).trim().parse().ok())
    }

    /// Writes a join token to a Secret.
    pub fn set_token(&self, namespace: &str, secret: &str, token: &str) -> anyhow::Result<()> {
        let patch = json!({ "data": { "token": BASE64_STANDARD.encode(token) } });
        self.send(self.patch(&["namespaces", namespace, "secrets", secret], &patch)).map(drop)
    }
}
