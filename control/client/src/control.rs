//! Adapts the API [`Client`] to commands: `anyhow` errors, and the timeouts of slow operations.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use velo_api::client::Client;
pub use velo_api::client::encode_path;
use velo_config::Paths;

/// Timeout of the `_long` requests, such as an upload to the origin. It only guards against a hung server.
const LONG_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// The local node's velo-control. See [`Client`] for the methods.
#[derive(Debug, Clone)]
pub struct Control(Client);

impl Control {
    pub fn find(paths: &Paths) -> anyhow::Result<Self> {
        Ok(Self(Client::find(paths)?))
    }

    pub fn over_socket(paths: &Paths) -> anyhow::Result<Self> {
        Ok(Self(Client::over_socket(paths)?))
    }

    pub fn is_hub(&self, url: &str) -> bool {
        self.0.is_hub(url)
    }

    pub fn get<T: DeserializeOwned>(&self, path: &str, query: &[(&str, &str)]) -> anyhow::Result<T> {
        Ok(self.0.get(path, query)?)
    }

    pub fn get_bytes(&self, path: &str) -> anyhow::Result<Vec<u8>> {
        Ok(self.0.bytes(path)?)
    }

    pub fn delete<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        Ok(self.0.delete(path)?)
    }

    pub fn put<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> anyhow::Result<T> {
        Ok(self.0.put(path, body)?)
    }

    pub fn put_long<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> anyhow::Result<T> {
        Ok(self.0.with_timeout(Some(LONG_TIMEOUT)).put(path, body)?)
    }

    pub fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> anyhow::Result<T> {
        Ok(self.0.post(path, body)?)
    }

    pub fn post_long<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> anyhow::Result<T> {
        Ok(self.0.with_timeout(Some(LONG_TIMEOUT)).post(path, body)?)
    }

    pub fn follow(
        &self,
        path: &str,
        timeout: Option<Duration>,
        on_event: impl FnMut(&str, &str) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        self.0.with_timeout(timeout).follow(path, on_event)
    }
}
