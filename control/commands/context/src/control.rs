//! Adapts the API [`Client`] to commands: `anyhow` errors, repeated requests, and the timeouts of slow operations.

use std::time::Duration;

use serde::de::DeserializeOwned;
use velo_api::Server;
use velo_api::client::{Client, ClientError};
use velo_api::routes::{Effect, Events, Json, Request, Route};
use velo_config::Paths;

use crate::exit::Failure;
use crate::interrupt::Interrupt;
use crate::retry::Retry;

/// Timeout of slow operations, such as an upload to the origin. It only guards against a hung server.
const LONG_TIMEOUT: Duration = Duration::from_hours(24);
/// The time for which a request is repeated, so that a load balancer can choose another node.
const FAILOVER_TIME: Duration = Duration::from_secs(3);
/// The number of nodes that may fail during one command.
pub(crate) const MAX_LOST_NODES: usize = 5;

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

    pub(crate) fn bound(&self) -> Self {
        Self(self.0.bound())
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
        send_patiently(&self.0, &request)
    }

    /// Sends the request for a slow operation.
    pub fn send_long<T: DeserializeOwned>(
        &self,
        request: Request<impl Route<Response = Json<T>>>,
    ) -> anyhow::Result<T> {
        send_patiently(&self.0.with_timeout(Some(LONG_TIMEOUT)), &request)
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

/// Sends a request. That to a server is repeated if it has had no effect, or if a second one does no harm.
fn send_patiently<R: Route<Response = Json<T>>, T: DeserializeOwned>(
    client: &Client,
    request: &Request<R>,
) -> anyhow::Result<T> {
    let mut response = None;
    repeat(client, R::DESCRIPTION.effect, &mut || {
        client.send(request.clone()).map(|value| response = Some(value))
    })?;
    Ok(response.expect("the last attempt has succeeded"))
}

/// Calls `send` until it succeeds, or its failure is final. All routes share this code.
fn repeat(
    client: &Client,
    effect: Effect,
    send: &mut dyn FnMut() -> Result<(), ClientError>,
) -> anyhow::Result<()> {
    let interrupt = Interrupt::current();
    let mut retry = Retry::new(&interrupt, FAILOVER_TIME);
    let mut failures = 0;
    loop {
        let error = match send() {
            Err(error) if client.address().is_none() => error,
            result => return Ok(result?),
        };
        failures += 1;
        let is_harmless = effect != Effect::Changes;
        let is_repeated = match &error {
            ClientError::NodeLost(_) if failures <= MAX_LOST_NODES && client.leave_node() => continue,
            ClientError::Busy(..) => true,
            ClientError::Status(_, status) => is_harmless || status.as_u16() == 503,
            ClientError::Server(error) => is_harmless && error.code == "unavailable",
            // A wrong address must fail soon.
            ClientError::NoResponse(..) | ClientError::Disconnected(..) => is_harmless && failures <= 2,
            _ => false,
        };
        if !is_repeated {
            return Err(error.into());
        }
        retry.after(error.into())?;
    }
}
