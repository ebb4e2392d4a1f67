//! The address of a node as people write it: a host name or an IP address, and a port.

use std::fmt;
use std::net::{Ipv6Addr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The default port of `net.listen`.
pub(crate) const DEFAULT_PORT: u16 = 7440;
/// The longest name in the DNS.
const MAX_NAME_BYTES: usize = 254;

/// `HOST:PORT`. An IPv6 address is in brackets.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HostPort {
    host: String,
    /// The port.
    pub port: u16,
}

impl HostPort {
    /// Adds the default port of `net.listen` to an address without a port.
    pub fn complete(text: &str) -> String {
        let text = text.trim();
        let host = if text.parse::<Ipv6Addr>().is_ok() { format!("[{text}]") } else { text.to_owned() };
        let completed = format!("{host}:{DEFAULT_PORT}");
        if completed.parse::<Self>().is_ok() { completed } else { text.to_owned() }
    }

    /// Returns the socket address, unless the host is a name.
    pub fn literal(&self) -> Option<SocketAddr> {
        self.to_string().parse().ok()
    }
}

impl FromStr for HostPort {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_name = |host: &str| {
            host.len() <= MAX_NAME_BYTES
                && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
                && host.bytes().any(|byte| byte.is_ascii_alphabetic())
        };
        text.rsplit_once(':')
            .and_then(|(host, port)| Some(Self { host: host.to_owned(), port: port.parse().ok()? }))
            .filter(|address| address.literal().is_some() || is_name(&address.host))
            .ok_or_else(|| {
                format!(
                    "`{text}` is not an address and port, such as `node-1.example:7440`, `192.0.2.1:7440` or \
                     `[2001:db8::1]:7440`"
                )
            })
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl TryFrom<String> for HostPort {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<HostPort> for String {
    fn from(address: HostPort) -> Self {
        address.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_port_is_added() {
        let completed = ["a", " 192.0.2.1", "::1", "[::1]", "a:1", "[::1]:1", "a b"].map(HostPort::complete);
        assert_eq!(
            completed,
            ["a:7440", "192.0.2.1:7440", "[::1]:7440", "[::1]:7440", "a:1", "[::1]:1", "a b"]
        );
    }

    #[test]
    fn names_and_literals_round_trip() {
        for (text, is_literal) in [("a-1.example.:1", false), ("192.0.2.1:7440", true), ("[::1]:7440", true)]
        {
            let address: HostPort = text.parse().expect("valid");
            assert_eq!((address.to_string().as_str(), address.literal().is_some()), (text, is_literal));
        }
        for text in
            ["", "host", ":1", "host:", "host:65536", "::1:7440", "10.0.0.256:1", "a\nb:1", "http://a:1"]
        {
            assert!(text.parse::<HostPort>().is_err(), "{text}");
        }
    }
}
