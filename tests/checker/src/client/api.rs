//! A client for the HTTP API of one node.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use velo_api::{HistoryView, JobPhase, JobView, PullReply, RefView};
use velo_object::ObjectId;

use crate::operation::Name;
use crate::world::{HttpRequest, NodeIndex, Port, World};

/// The time for which a fetch waits for a source.
pub const FETCH_TIMEOUT: Duration = Duration::from_secs(20);
/// The time for which a purge waits for the nodes.
pub const PURGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time that a node gets to leave.
pub const LEAVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Repeats an attempt with growing pauses, and returns its first success or its last error.
pub async fn retry<T>(timeout: Duration, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let started_at = Instant::now();
    loop {
        let result = attempt().await;
        if result.is_ok() || started_at.elapsed() >= timeout {
            return result;
        }
        sleep(Duration::from_millis(50) + started_at.elapsed() / 3).await;
    }
}

pub struct Api<'a, W> {
    pub world: &'a W,
    pub node: NodeIndex,
    /// The access token of a remote client.
    pub token: Option<&'a str>,
    /// The error of the clock on the node's host.
    pub ahead_ms: i64,
}

impl<W> Clone for Api<'_, W> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<W> Copy for Api<'_, W> {}

impl<W: World> Api<'_, W> {
    /// Sends a request to a path below `/v1/`, and returns the body of a success.
    pub async fn raw(self, method: &str, path: &str, body: Vec<u8>) -> Result<Vec<u8>> {
        let mut headers = vec![("content-type", "application/json".to_owned())];
        headers.extend(self.token.map(|token| ("authorization", format!("Bearer {token}"))));
        let target = format!("/v1/{path}");
        let request = HttpRequest { port: Port::Api, method: method.to_owned(), target, headers, body };
        let response = Box::pin(self.world.http(self.node, request)).await?;
        ensure!(response.status < 300, "{method} {path:.24}: {}", String::from_utf8_lossy(&response.body));
        Ok(response.body)
    }

    pub async fn send<T: DeserializeOwned>(self, method: &str, path: &str, body: Value) -> Result<T> {
        let body = if body.is_null() { Vec::new() } else { serde_json::to_vec(&body)? };
        Ok(serde_json::from_slice(&self.raw(method, path, body).await?)?)
    }

    pub async fn get<T: DeserializeOwned>(self, path: &str) -> Result<T> {
        self.send("GET", path, Value::Null).await
    }

    pub async fn post(self, path: &str, body: Value) -> Result<()> {
        self.send::<Value>("POST", path, body).await.map(drop)
    }

    /// Puts a resource, or deletes it.
    pub async fn set(self, path: &str, body: Option<Value>) -> Result<()> {
        let method = if body.is_some() { "PUT" } else { "DELETE" };
        self.send::<Value>(method, path, body.unwrap_or_default()).await.map(drop)
    }

    pub async fn set_name(self, name: &str, id: impl ToString) -> Result<()> {
        self.set(&format!("refs/{name}"), Some(json!({ "id": id.to_string() }))).await
    }

    /// Returns the current version of a name, or zero.
    pub async fn current_version(self, name: Name) -> u64 {
        self.get(&format!("refs/{name}")).await.map_or(0, |view: RefView| view.version)
    }

    /// Finds some content in the log of a name, and returns `NAME@VERSION`.
    pub async fn find_version(self, name: Name, id: ObjectId) -> Result<String> {
        let history: HistoryView = self.get(&format!("history/{name}")).await?;
        let found = history.versions.iter().find(|version| version.id == id.to_string());
        Ok(format!("{name}@{}", found.context("the log lacks this version")?.version))
    }

    /// Fetches content into the node's store.
    pub async fn fetch(self, ids: &[String]) -> Result<()> {
        let reply: PullReply = self.send("POST", "pull", json!({ "what": ids })).await?;
        let path = format!("jobs/{}", reply.job);
        let ended = retry(FETCH_TIMEOUT, async || {
            let job: JobView = self.get(&path).await?;
            ensure!(!job.state.is_active(), "the job is still {}", job.state);
            Ok(job)
        })
        .await;
        if ended.is_err() {
            self.set(&path, None).await?;
        }
        let job = ended?;
        ensure!(job.state == JobPhase::Complete, "the job has failed: {:?}", job.error);
        Ok(())
    }
}
