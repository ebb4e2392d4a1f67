//! Adapts the API [`Client`] to commands: `anyhow` errors, and the timeouts of slow operations.

use std::ops::Range;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use velo_api::Server;
use velo_api::client::Client;
use velo_config::Paths;

pub use velo_api::client::encode_path;

use crate::exit::Failure;

/// Timeout of the `_long` requests, such as an upload to the origin. It only guards against a hung server.
const LONG_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// The velo-control of a node. See [`Client`] for the methods.
#[derive(Debug, Clone)]
pub struct Control(Client);

impl Control {
    /// Connects to the node's HTTP API.
    pub fn find(paths: &Paths) -> anyhow::Result<Self> {
        Ok(Self(Client::find(paths)?))
    }

    /// Connects through the Unix socket only.
    pub fn over_socket(paths: &Paths) -> anyhow::Result<Self> {
        Ok(Self(Client::over_socket(paths)?))
    }

    /// Prepares connections to a node on another host.
    pub fn remote(server: &Server) -> anyhow::Result<Self> {
        Client::remote(server).map(Self).map_err(|error| Failure::usage(error.to_string()))
    }

    /// Returns the client, for the transfer of content.
    pub fn client(&self) -> &Client {
        &self.0
    }

    /// Returns whether `url` is this node's hub endpoint.
    pub fn is_hub(&self, url: &str) -> bool {
        self.0.is_hub(url)
    }

    /// Sends a GET request.
    pub fn get<T: DeserializeOwned>(&self, path: &str, query: &[(&str, &str)]) -> anyhow::Result<T> {
        Ok(self.0.get(path, query)?)
    }

    /// Sends a GET request for a slow operation.
    pub fn get_long<T: DeserializeOwned>(&self, path: &str, query: &[(&str, &str)]) -> anyhow::Result<T> {
        Ok(self.0.with_timeout(Some(LONG_TIMEOUT)).get(path, query)?)
    }

    /// Sends a GET request, and returns the raw body.
    pub fn get_bytes(&self, path: &str) -> anyhow::Result<Vec<u8>> {
        Ok(self.0.bytes(path)?)
    }

    /// Sends a GET request for a range of the body.
    pub fn get_range(&self, path: &str, range: Range<u64>, timeout: Duration) -> anyhow::Result<Vec<u8>> {
        Ok(self.0.with_timeout(Some(timeout)).range(path, range)?)
    }

    /// Sends a DELETE request.
    pub fn delete<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        Ok(self.0.delete(path)?)
    }

    /// Sends a PUT request.
    pub fn put<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> anyhow::Result<T> {
        Ok(self.0.put(path, body)?)
    }

    /// Sends a PUT request for a slow operation.
    pub fn put_long<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> anyhow::Result<T> {
        Ok(self.0.with_timeout(Some(LONG_TIMEOUT)).put(path, body)?)
    }

    /// Sends a POST request.
    pub fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> anyhow::Result<T> {
        Ok(self.0.post(path, body)?)
    }

    /// Sends a POST request for a slow operation.
    pub fn post_long<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> anyhow::Result<T> {
        Ok(self.0.with_timeout(Some(LONG_TIMEOUT)).post(path, body)?)
    }

    /// Reads a streamed response.
    pub fn follow(
        &self,
        path: &str,
        timeout: Option<Duration>,
        on_event: impl FnMut(&str, &str) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        self.0.with_timeout(timeout).follow(path, on_event)
    }
}
