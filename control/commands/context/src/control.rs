//! Adapts the API [`Client`] to commands: `anyhow` errors, and the timeouts of slow operations.

use std::time::Duration;

use serde::de::DeserializeOwned;
use velo_api::Server;
use velo_api::client::Client;
use velo_api::routes::{Events, Json, Request, Route};
use velo_config::Paths;

use crate::exit::Failure;

/// Timeout of slow operations, such as an upload to the origin. It only guards against a hung server.
const LONG_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// The velo-control of a node. See [`Client`] for the methods.
#[derive(Debug, Clone)]
pub struct Control(Client);

impl Control {
    /// Connects to the node's HTTP API.
    pub fn find(paths: &Paths) -> anyhow::Result<Self> {
        Ok(Self(Client::find(paths)?))
    }

    /// Connects through the Unix socket if possible.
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

    /// Sends a request.
    pub fn send<T: DeserializeOwned>(
        &self,
        request: Request<impl Route<Response = Json<T>>>,
    ) -> anyhow::Result<T> {
        Ok(self.0.send(request)?)
    }

    /// Sends the request for a slow operation.
    pub fn send_long<T: DeserializeOwned>(
        &self,
        request: Request<impl Route<Response = Json<T>>>,
    ) -> anyhow::Result<T> {
        Ok(self.0.with_timeout(Some(LONG_TIMEOUT)).send(request)?)
    }

    /// Reads a streamed response.
    pub fn follow(
        &self,
        request: Request<impl Route<Response: Events>>,
        timeout: Option<Duration>,
        on_event: impl FnMut(&str, &str) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        self.0.with_timeout(timeout).follow(request, on_event)
    }
}
