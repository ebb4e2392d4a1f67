//! The HTTP client for this node's velo-control.

use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Context;
use serde::Serialize;
use serde::de::DeserializeOwned;
use ureq::http::{Response, Uri};
use ureq::{Agent, Body};
use velo_api::{ControlJson, ErrorBody};
use velo_config::Paths;

use crate::exit::Failure;

/// The most bytes of an answer.
const ANSWER_BYTES: u64 = 256 << 20;
/// How long an ordinary question may take.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Copying to the origin, or telling all members, takes as long as it takes; this only ends what hangs for good.
const LONG_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// A running velo-control.
#[derive(Debug, Clone)]
pub struct Control {
    agent: Agent,
    base: String,
    authorization: String,
    hub: Option<SocketAddr>,
}

impl Control {
    /// The one that runs for this data directory.
    pub fn find(paths: &Paths) -> anyhow::Result<Self> {
        let not_running = || {
            let dir = paths.data_dir().display();
            Failure::unreachable(format!(
                "no node runs with the data directory {dir}: start it with `velo up`"
            ))
        };
        let ready = std::fs::read(paths.control_ready()).map_err(|_| not_running())?;
        let ready: ControlJson = serde_json::from_slice(&ready).map_err(|_| not_running())?;
        let path = paths.http_token();
        let token = std::fs::read_to_string(&path).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => not_running(),
            _ => anyhow::Error::new(error).context(format!(
                "cannot read {}: only the owner of the node and members of its group have access",
                path.display()
            )),
        })?;
        // No proxy, whatever the environment says: this is a program on this host.
        let agent = Agent::config_builder().http_status_as_error(false).proxy(None).build().into();
        Ok(Self {
            agent,
            base: format!("http://{}", ready.http),
            authorization: format!("Bearer {}", token.trim()),
            hub: ready.hub,
        })
    }

    /// Whether the hub of Hugging Face at this URL is this node.
    pub fn is_hub(&self, url: &str) -> bool {
        self.hub.is_some_and(|hub| means(url, hub))
    }

    /// `GET`.
    pub fn get<T: DeserializeOwned>(&self, path: &str, query: &[(&str, &str)]) -> anyhow::Result<T> {
        let request = self.agent.get(format!("{}{path}", self.base)).query_pairs(query.iter().copied());
        let request = request.header("Authorization", &self.authorization);
        self.read(path, request.config().timeout_global(Some(TIMEOUT)).build().call())
    }

    /// `GET` of a content, which may have to come from another node.
    pub fn bytes(&self, path: &str) -> anyhow::Result<Vec<u8>> {
        let request = self.agent.get(format!("{}{path}", self.base));
        let request = request.header("Authorization", &self.authorization);
        self.receive(path, request.config().timeout_global(Some(TIMEOUT)).build().call())
    }

    /// `DELETE`.
    pub fn delete<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        let request = self.agent.delete(format!("{}{path}", self.base));
        let request = request.header("Authorization", &self.authorization);
        self.read(path, request.config().timeout_global(Some(TIMEOUT)).build().call())
    }

    /// `PUT` with a body.
    pub fn put<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> anyhow::Result<T> {
        self.send(self.agent.put(format!("{}{path}", self.base)), path, body, TIMEOUT)
    }

    /// `PUT` for what takes as long as it takes.
    pub fn put_long<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> anyhow::Result<T> {
        self.send(self.agent.put(format!("{}{path}", self.base)), path, body, LONG_TIMEOUT)
    }

    /// `POST` with a body.
    pub fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> anyhow::Result<T> {
        self.send(self.agent.post(format!("{}{path}", self.base)), path, body, TIMEOUT)
    }

    /// `POST` for what takes as long as it takes.
    pub fn post_long<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> anyhow::Result<T> {
        self.send(self.agent.post(format!("{}{path}", self.base)), path, body, LONG_TIMEOUT)
    }

    /// Where it listens.
    pub fn address(&self) -> &str {
        self.base.trim_start_matches("http://")
    }

    /// The live page's address with its token, which stands behind the `#` so that it comes into no log.
    pub fn page(&self) -> String {
        format!("{}/#token={}", self.base, self.authorization.trim_start_matches("Bearer "))
    }

    /// Gives server-sent events (their name and data) to `each` until it says that it wants no more, or they end. Where `at_most` has
    /// passed, that is an error: nothing may have come that long.
    pub fn follow(
        &self,
        path: &str,
        at_most: Option<Duration>,
        mut each: impl FnMut(&str, &str) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let request =
            self.agent.get(format!("{}{path}", self.base)).header("Authorization", &self.authorization);
        let request = request.config().timeout_global(at_most).build();
        let answer = request.call().map_err(|error| {
            Failure::unreachable(format!("velo-control at {} does not answer: {error}", self.base))
        })?;
        if !answer.status().is_success() {
            return self.read(path, Ok(answer));
        }
        let mut event = String::new();
        for line in BufReader::new(answer.into_body().into_reader()).lines() {
            let line = line.map_err(|error| {
                Failure::unreachable(format!("velo-control at {} closed the connection: {error}", self.base))
            })?;
            if let Some(name) = line.strip_prefix("event: ") {
                event = name.to_owned();
            } else if let Some(data) = line.strip_prefix("data: ")
                && !each(&event, data)?
            {
                break;
            }
        }
        Ok(())
    }

    fn send<T: DeserializeOwned>(
        &self,
        request: ureq::RequestBuilder<ureq::typestate::WithBody>,
        path: &str,
        body: &impl Serialize,
        timeout: Duration,
    ) -> anyhow::Result<T> {
        let request = request
            .header("Authorization", &self.authorization)
            .header("Content-Type", "application/json")
            .config()
            .timeout_global(Some(timeout))
            .build();
        self.read(path, request.send(serde_json::to_vec(body)?))
    }

    fn read<T: DeserializeOwned>(
        &self,
        path: &str,
        answer: Result<Response<Body>, ureq::Error>,
    ) -> anyhow::Result<T> {
        let bytes = self.receive(path, answer)?;
        serde_json::from_slice(&bytes)
            .with_context(|| format!("the answer of velo-control to {path} cannot be read"))
    }

    /// The body of an answer that says yes.
    fn receive(&self, path: &str, answer: Result<Response<Body>, ureq::Error>) -> anyhow::Result<Vec<u8>> {
        let mut answer = answer.map_err(|error| {
            Failure::unreachable(format!(
                "velo-control at {} does not answer: {error}; restart the node with `velo up`, or see its log",
                self.base
            ))
        })?;
        let status = answer.status();
        let bytes = answer.body_mut().with_config().limit(ANSWER_BYTES).read_to_vec();
        let bytes = bytes.map_err(|error| {
            Failure::unreachable(format!("velo-control at {} closed the connection: {error}", self.base))
        })?;
        if status.is_success() {
            return Ok(bytes);
        }
        match serde_json::from_slice::<ErrorBody>(&bytes) {
            Ok(body) => Err(Failure::named(&body.error.code, body.error.message)),
            Err(_) => Err(anyhow::anyhow!("velo-control answered {path} with status {status}")),
        }
    }
}

/// Whether a URL means the server that listens at `address` on this host.
fn means(url: &str, address: SocketAddr) -> bool {
    let Ok(url) = url.parse::<Uri>() else { return false };
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let here = |ip: IpAddr| ip.is_loopback() || ip == address.ip();
    url.scheme_str() == Some("http")
        && (host == "localhost" || host.parse().is_ok_and(here))
        && url.port_u16() == Some(address.port())
        && ["", "/"].contains(&url.path())
}

/// A name or id as part of a URL's path: slashes and colons stay.
pub fn path_of(text: &str) -> String {
    let mut path = String::new();
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' | b'/' | b':' | b'@' => {
                path.push(char::from(byte));
            }
            _ => path.push_str(&format!("%{byte:02X}")),
        }
    }
    path
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_url_means_this_node_by_its_host_and_port() {
        let hub = "10.0.0.1:7442".parse().expect("an address");
        for url in
            ["http://127.0.0.1:7442", "http://localhost:7442/", "http://[::1]:7442", "http://10.0.0.1:7442"]
        {
            assert!(super::means(url, hub), "{url}");
        }
        for url in [
            "http://127.0.0.1:1@other:7442",
            "http://other:7442",
            "http://127.0.0.1:7443",
            "https://localhost:7442",
        ] {
            assert!(!super::means(url, hub), "{url}");
        }
    }

    #[test]
    fn names_in_urls() {
        assert_eq!(super::path_of("models/llama-3:prod"), "models/llama-3:prod");
        assert_eq!(super::path_of("a b?c#d%é"), "a%20b%3Fc%23d%25%C3%A9");
    }
}
