//! A blocking client for the API server, with the credentials of the pod's ServiceAccount.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::{FutureExt as _, StreamExt as _};
use kube::api::{ApiResource, DynamicObject, ListParams, Patch};
use kube::core::Request;
use kube::runtime::reflector::store::{Store, Writer};
use kube::runtime::{WatchStreamExt as _, watcher};
use serde::Deserialize;
use serde_json::{Value, json};
use velo_context::exit::Failure;
use velo_socket::join::Token;

const TIMEOUT: Duration = Duration::from_secs(10);
/// The collection of Nodes.
pub(crate) const HOSTS: &str = "/api/v1/nodes";

/// Returns a collection of the core API, such as the `pods` of a namespace.
pub(crate) fn collection(namespace: &str, plural: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/{plural}")
}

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
    status: u16,
    message: String,
}

/// Returns the status with which the API server has refused a request.
pub(crate) fn refusal(error: &anyhow::Error) -> Option<u16> {
    error.downcast_ref::<Refusal>().map(|refusal| refusal.status)
}

/// Turns the refusal for a missing object into `None`.
pub(crate) fn if_found<T>(result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if refusal(&error) == Some(404) => Ok(None),
        result => result.map(Some),
    }
}

/// A copy of all objects of one kind, which a watch keeps current.
pub(crate) struct Watched(Store<DynamicObject>);

impl Watched {
    /// Returns the objects, or `None` until they have been listed.
    pub(crate) fn objects(&self) -> Option<Vec<Arc<DynamicObject>>> {
        self.0.wait_until_ready().now_or_never()?.ok().map(|()| self.0.state())
    }
}

/// The API server of the pod's cluster. Names become parts of URLs, so callers must check those that users choose.
pub struct Api {
    client: kube::Client,
    runtime: tokio::runtime::Runtime,
    /// The namespace of this pod.
    pub namespace: String,
}

impl Api {
    /// Creates a client with the pod's service account.
    pub fn in_cluster() -> anyhow::Result<Self> {
        if std::env::var_os("KUBERNETES_SERVICE_HOST").is_none() {
            return Err(Failure::usage("this command runs only in a pod: elsewhere, use `velo up`"));
        }
        velo_origin_client::install_tls_provider();
        let mut config =
            kube::Config::incluster_env().context("cannot use the service account of this pod")?;
        // Kubelet rotates its tokens, and writes no newline. The library would send that of a file made by hand.
        let token = config.auth_info.token_file.as_ref().and_then(|path| std::fs::read_to_string(path).ok());
        if let Some(token) = token.filter(|token| token.ends_with('\n')) {
            config.auth_info.token_file = None;
            config.auth_info.token = Some(token.trim().into());
        }
        let namespace = config.default_namespace.trim().to_owned();
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let client = runtime.block_on(async { kube::Client::try_from(config) })?;
        Ok(Self { client, runtime, namespace })
    }

    fn send(&self, request: impl Future<Output = kube::Result<Value>>) -> anyhow::Result<Value> {
        const SILENT: &str = "the API server of Kubernetes does not answer";
        let response = self.runtime.block_on(async { tokio::time::timeout(TIMEOUT, request).await });
        response.context(SILENT)?.map_err(|error| match error {
            kube::Error::Api(status) => Refusal { status: status.code, message: status.message }.into(),
            error => anyhow!("{SILENT}: {error}"),
        })
    }

    pub(crate) fn get(&self, collection: &str, name: &str) -> anyhow::Result<Value> {
        self.send(self.client.request(Request::new(collection).get(name, &Default::default())?))
    }

    /// Returns the objects that match a label selector.
    pub(crate) fn list(&self, collection: &str, selector: &str) -> anyhow::Result<Vec<Value>> {
        let request = Request::new(collection).list(&ListParams::default().labels(selector))?;
        let items: Option<Vec<Value>> =
            serde_json::from_value(self.send(self.client.request(request))?["items"].take())?;
        Ok(items.unwrap_or_default())
    }

    pub(crate) fn create(&self, collection: &str, object: &Value) -> anyhow::Result<()> {
        let request = Request::new(collection).create(&Default::default(), serde_json::to_vec(object)?)?;
        self.send(self.client.request(request)).map(drop)
    }

    pub(crate) fn delete(&self, collection: &str, name: &str) -> anyhow::Result<()> {
        self.send(self.client.request(Request::new(collection).delete(name, &Default::default())?)).map(drop)
    }

    /// Applies a JSON merge patch, and returns the result.
    pub(crate) fn patch(&self, collection: &str, name: &str, patch: &Value) -> anyhow::Result<Value> {
        self.send(self.client.request(Request::new(collection).patch(
            name,
            &Default::default(),
            &Patch::Merge(patch),
        )?))
    }

    /// Applies a JSON merge patch to the subresource `status`.
    pub(crate) fn patch_status(&self, collection: &str, name: &str, patch: &Value) -> anyhow::Result<()> {
        let request = Request::new(collection).patch_subresource(
            "status",
            name,
            &Default::default(),
            &Patch::Merge(patch),
        )?;
        self.send(self.client.request(request)).map(drop)
    }

    /// Watches a kind in all namespaces. `trim` removes the parts of an object that need no memory.
    pub(crate) fn watch(&self, kind: ApiResource, trim: fn(&mut DynamicObject)) -> Watched {
        let objects = kube::Api::<DynamicObject>::all_with(self.client.clone(), &kind);
        let writer = Writer::new(kind.clone());
        let store = writer.as_reader();
        self.runtime.spawn(async move {
            let events =
                watcher(objects, watcher::Config::default()).default_backoff().modify(trim).reflect(writer);
            let mut events = std::pin::pin!(events);
            while let Some(event) = events.next().await {
                if let Err(error) = event {
                    tracing::warn!(%error, "cannot watch {}; retrying", kind.plural);
                }
            }
        });
        Watched(store)
    }

    /// Returns the metadata of a Kubernetes node, without its status, which is most of its size.
    pub fn host(&self, name: &str) -> anyhow::Result<Metadata> {
        let host =
            self.send(self.client.request(Request::new(HOSTS).get_metadata(name, &Default::default())?))?;
        Ok(Metadata::deserialize(&host["metadata"])?)
    }

    /// Applies a JSON merge patch to the metadata of a Node, and returns the result.
    pub(crate) fn patch_host(&self, name: &str, metadata: &Value) -> anyhow::Result<Metadata> {
        Ok(Metadata::deserialize(&self.patch(HOSTS, name, &json!({ "metadata": metadata }))?["metadata"])?)
    }

    /// Returns whether any Kubernetes node has this label.
    pub(crate) fn has_host_with(&self, label: &str, value: &str) -> anyhow::Result<bool> {
        Ok(!self.list(HOSTS, &format!("{label}={value}"))?.is_empty())
    }

    /// Returns the data of a Secret.
    pub(crate) fn secret(&self, namespace: &str, name: &str) -> anyhow::Result<BTreeMap<String, String>> {
        let secret = self.get(&collection(namespace, "secrets"), name)?;
        let decode = |(key, value): (&String, &Value)| {
            let bytes = BASE64_STANDARD.decode(value.as_str().unwrap_or_default())?;
            Ok((key.clone(), String::from_utf8_lossy(&bytes).into_owned()))
        };
        secret["data"].as_object().into_iter().flatten().map(decode).collect()
    }

    /// Writes one key of a Secret.
    pub(crate) fn set_secret(
        &self,
        namespace: &str,
        name: &str,
        key: &str,
        text: &str,
    ) -> anyhow::Result<()> {
        self.patch(
            &collection(namespace, "secrets"),
            name,
            &json!({ "data": { key: BASE64_STANDARD.encode(text) } }),
        )
        .map(drop)
    }

    /// Returns the join token in a Secret of this namespace, if it has one.
    pub(crate) fn token(&self, secret: &str) -> anyhow::Result<Option<Token>> {
        Ok(self.secret(&self.namespace, secret)?.get("token").and_then(|token| token.trim().parse().ok()))
    }
}
