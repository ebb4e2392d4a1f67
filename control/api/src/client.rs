//! Blocking client for the HTTP API of the local node.

use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use ureq::http::{Response, StatusCode, Uri};
use ureq::typestate::WithBody;
use ureq::{Agent, Body, RequestBuilder};
use velo_config::Paths;

use crate::{ControlJson, ErrorBody, ErrorView};

const MAX_RESPONSE_BYTES: u64 = 256 << 20;
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// A failed call of the HTTP API.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// This data directory has no valid ready file or no token.
    #[error("no node runs with the data directory {}: start it with `velo up`", .0.display())]
    NotRunning(PathBuf),
    /// The token file at this path cannot be read.
    #[error("cannot read {}: only the owner of the node and members of its group have access", .0.display())]
    Token(PathBuf, #[source] io::Error),
    /// The server at this address did not respond to a request.
    #[error(
        "velo-control at http://{0} does not answer: {1}; restart the node with `velo up`, or see its log"
    )]
    NoResponse(SocketAddr, Box<ureq::Error>),
    /// The server at this address did not start an event stream.
    #[error("velo-control at http://{0} does not answer: {1}")]
    NoStream(SocketAddr, Box<ureq::Error>),
    /// The response body from this address could not be read completely.
    #[error("velo-control at http://{0} closed the connection: {1}")]
    Disconnected(SocketAddr, io::Error),
    /// The server reported an error.
    #[error("{}", .0.message)]
    Server(ErrorView),
    /// The response for this path has an error status but no [`ErrorBody`].
    #[error("velo-control answered {0} with status {1}")]
    Status(String, StatusCode),
    /// The response for this path is not the expected JSON.
    #[error("cannot parse the response of velo-control to {0}")]
    Decode(String, #[source] serde_json::Error),
    /// The request body cannot be serialised.
    #[error(transparent)]
    Encode(serde_json::Error),
}

impl ClientError {
    /// Returns the [`ErrorView::code`] that describes the error, if there is one.
    pub fn code(&self) -> Option<&str> {
        match self {
            Self::Server(error) => Some(&error.code),
            Self::NotRunning(_) | Self::NoResponse(..) | Self::NoStream(..) | Self::Disconnected(..) => {
                Some("unreachable")
            }
            Self::Token(..) | Self::Status(..) | Self::Decode(..) | Self::Encode(_) => None,
        }
    }
}

/// A client for one running velo-control. Clones share their connections.
#[derive(Debug, Clone)]
pub struct Client {
    agent: Agent,
    address: SocketAddr,
    token: String,
    hub: Option<SocketAddr>,
    timeout: Option<Duration>,
}

impl Client {
    /// Reads the server's address and token from a data directory. Requests time out after a minute.
    pub fn find(paths: &Paths) -> Result<Self, ClientError> {
        let not_running = || ClientError::NotRunning(paths.data_dir().to_owned());
        let ready = std::fs::read(paths.control_ready()).map_err(|_| not_running())?;
        let ready: ControlJson = serde_json::from_slice(&ready).map_err(|_| not_running())?;
        let token = std::fs::read_to_string(paths.http_token()).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => not_running(),
            _ => ClientError::Token(paths.http_token(), error),
        })?;
        // The server is on this host, so proxy variables must not apply.
        let agent = Agent::config_builder().http_status_as_error(false).proxy(None).build().into();
        Ok(Self {
            agent,
            address: ready.http,
            token: token.trim().to_owned(),
            hub: ready.hub,
            timeout: Some(DEFAULT_TIMEOUT),
        })
    }

    /// Like [`Client::find`], but connects to the API's Unix socket, which also works from another network
    /// namespace. Falls back to TCP, because a server of 0.14.0 has no such socket.
    pub fn over_socket(paths: &Paths) -> Result<Self, ClientError> {
        let mut client = Self::find(paths)?;
        if std::os::unix::net::UnixStream::connect(paths.api_socket()).is_ok() {
            client.agent = crate::unix::agent(client.agent.config().clone(), paths.api_socket());
        }
        Ok(client)
    }

    /// Returns a client with another limit on the total duration of each request or event stream.
    pub fn with_timeout(&self, timeout: Option<Duration>) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns the address of the server.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the URL of the live page. The token is in the fragment, which keeps it out of logs.
    pub fn dashboard_url(&self) -> String {
        self.url(&format!("/#token={}", self.token))
    }

    /// Whether `url` is this node's own Hugging Face hub endpoint.
    pub fn is_hub(&self, url: &str) -> bool {
        self.hub.is_some_and(|hub| points_to(url, hub))
    }

    /// Sends a `GET` request and decodes the JSON response.
    pub fn get<T: DeserializeOwned>(&self, path: &str, query: &[(&str, &str)]) -> Result<T, ClientError> {
        let request = self.agent.get(self.url(path)).query_pairs(query.iter().copied());
        self.read_json(path, self.prepare(request).call())
    }

    /// Sends a `GET` request and returns the raw body, which may have up to 256 MiB.
    pub fn bytes(&self, path: &str) -> Result<Vec<u8>, ClientError> {
        self.read_body(path, self.prepare(self.agent.get(self.url(path))).call())
    }

    /// Like [`Client::bytes`], for a range that is not empty.
    pub fn range(&self, path: &str, range: Range<u64>) -> Result<Vec<u8>, ClientError> {
        let request = self
            .agent
            .get(self.url(path))
            .header("Range", format!("bytes={}-{}", range.start, range.end - 1));
        self.read_body(path, self.prepare(request).call())
    }

    /// Sends a `DELETE` request and decodes the JSON response.
    pub fn delete<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.read_json(path, self.prepare(self.agent.delete(self.url(path))).call())
    }

    /// Sends a `PUT` request with a JSON body and decodes the JSON response.
    pub fn put<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T, ClientError> {
        self.send(self.agent.put(self.url(path)), path, body)
    }

    /// Sends a `POST` request with a JSON body and decodes the JSON response.
    pub fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T, ClientError> {
        self.send(self.agent.post(self.url(path)), path, body)
    }

    /// Passes the name and data of each server-sent event to `on_event`, until it returns false or the stream
    /// ends.
    pub fn follow<E: From<ClientError>>(
        &self,
        path: &str,
        mut on_event: impl FnMut(&str, &str) -> Result<bool, E>,
    ) -> Result<(), E> {
        let response = self.prepare(self.agent.get(self.url(path))).call();
        let response = response.map_err(|error| ClientError::NoStream(self.address, error.into()))?;
        if !response.status().is_success() {
            return self.read_body(path, Ok(response)).map(drop).map_err(E::from);
        }
        let mut event = String::new();
        for line in BufReader::new(response.into_body().into_reader()).lines() {
            let line = line.map_err(|error| ClientError::Disconnected(self.address, error))?;
            if let Some(name) = line.strip_prefix("event: ") {
                event = name.to_owned();
            } else if let Some(data) = line.strip_prefix("data: ")
                && !on_event(&event, data)?
            {
                break;
            }
        }
        Ok(())
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    fn prepare<B>(&self, request: RequestBuilder<B>) -> RequestBuilder<B> {
        let request = request.header("Authorization", format!("Bearer {}", self.token));
        request.config().timeout_global(self.timeout).build()
    }

    fn send<T: DeserializeOwned>(
        &self,
        request: RequestBuilder<WithBody>,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, ClientError> {
        let body = serde_json::to_vec(body).map_err(ClientError::Encode)?;
        self.read_json(path, self.prepare(request).header("Content-Type", "application/json").send(body))
    }

    fn read_json<T: DeserializeOwned>(
        &self,
        path: &str,
        response: Result<Response<Body>, ureq::Error>,
    ) -> Result<T, ClientError> {
        let body = self.read_body(path, response)?;
        serde_json::from_slice(&body).map_err(|error| ClientError::Decode(path.to_owned(), error))
    }

    /// Returns the body of a successful response, and converts any other response into an error.
    fn read_body(
        &self,
        path: &str,
        response: Result<Response<Body>, ureq::Error>,
    ) -> Result<Vec<u8>, ClientError> {
        let mut response = response.map_err(|error| ClientError::NoResponse(self.address, error.into()))?;
        let body = response.body_mut().with_config().limit(MAX_RESPONSE_BYTES).read_to_vec();
        let body = body.map_err(|error| ClientError::Disconnected(self.address, io::Error::other(error)))?;
        if response.status().is_success() {
            return Ok(body);
        }
        Err(match serde_json::from_slice::<ErrorBody>(&body) {
            Ok(body) => ClientError::Server(body.error),
            Err(_) => ClientError::Status(path.to_owned(), response.status()),
        })
    }
}

/// Whether a URL points to the server that listens at `address` on this host.
fn points_to(url: &str, address: SocketAddr) -> bool {
    let Ok(url) = url.parse::<Uri>() else { return false };
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_local = |ip: IpAddr| ip.is_loopback() || ip == address.ip();
    url.scheme_str() == Some("http")
        && (host == "localhost" || host.parse().is_ok_and(is_local))
        && url.port_u16() == Some(address.port())
        && ["", "/"].contains(&url.path())
}

/// Percent-encodes a name or id for use in a URL path. Slashes, colons and `@` are preserved.
pub fn encode_path(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    const ENCODED: &AsciiSet = &RESERVED.remove(b'/').remove(b':').remove(b'@');
    utf8_percent_encode(text, ENCODED).to_string()
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_local_hub_is_recognised_by_host_and_port() {
        let hub = "10.0.0.1:7442".parse().expect("an address");
        for url in
            ["http://127.0.0.1:7442", "http://localhost:7442/", "http://[::1]:7442", "http://10.0.0.1:7442"]
        {
            assert!(super::points_to(url, hub), "{url}");
        }
        for url in [
            "http://127.0.0.1:1@other:7442",
            "http://other:7442",
            "http://127.0.0.1:7443",
            "https://localhost:7442",
        ] {
            assert!(!super::points_to(url, hub), "{url}");
        }
    }

    #[test]
    fn names_are_percent_encoded() {
        assert_eq!(super::encode_path("models/llama-3:prod"), "models/llama-3:prod");
        assert_eq!(super::encode_path("a b?c#d%é"), "a%20b%3Fc%23d%25%C3%A9");
    }
}
