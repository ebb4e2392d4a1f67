//! The sections `net` and `gossip`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::host_port::DEFAULT_PORT;
use crate::{Fabric, HostPort, Rate, ZoneLimits, value};

/// Traffic between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Net {
    /// TCP addresses of velod. Port 0 selects a free port.
    #[serde(deserialize_with = "value::addresses")]
    pub listen: Vec<SocketAddr>,
    /// Addresses or host names advertised to peers, or empty for the addresses of this host.
    pub advertise: Vec<HostPort>,
    /// Whether content may be sent unencrypted.
    pub trusted: bool,
    /// Fabrics in order of preference. TCP is the fallback even if it is not listed. Fabrics after it are
    /// used only with peers that prefer them.
    pub fabrics: Vec<Fabric>,
    /// Maximum receive rate of the packet fabrics, or 0 for the rate of the device.
    pub line_rate: Rate,
    /// Data streams to one peer.
    pub streams_per_peer: u16,
    /// A peer that sends nothing for this long while reads are outstanding is dropped.
    pub stall_timeout_ms: u64,
    /// Maximum number of concurrent sessions.
    pub max_sessions: u32,
    /// Number of idle sessions that stay open.
    pub idle_sessions: u32,
    /// Whether peers may code the content that this node fetches, when that speeds up the transfer.
    pub compress: bool,
    /// Whether this node is a gateway for members that cannot connect to each other.
    pub relay: bool,
    /// Rate limits.
    pub limits: Limits,
}

/// Limits on content traffic with other nodes. 0 means unlimited.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// Total send rate.
    pub upload: Rate,
    /// Send rate to each peer.
    pub upload_per_peer: Rate,
    /// Number of peers served concurrently.
    pub upload_slots: u32,
    /// Total receive rate.
    pub download: Rate,
    /// Receive rate of jobs with interactive priority.
    pub interactive: Rate,
    /// Receive rate of jobs with normal priority.
    pub normal: Rate,
    /// Receive rate of jobs with background priority.
    pub background: Rate,
    /// Receive rate of this whole zone from each other zone.
    pub zones: ZoneLimits,
}

impl Default for Net {
    fn default() -> Self {
        Self {
            listen: vec![wildcard_address(DEFAULT_PORT)],
            advertise: Vec::new(),
            trusted: false,
            fabrics: vec![Fabric::Rdma, Fabric::Dpdk, Fabric::Xdp, Fabric::Udp, Fabric::Tcp],
            line_rate: Rate(0),
            streams_per_peer: 4,
            stall_timeout_ms: 2000,
            max_sessions: 4096,
            idle_sessions: 16,
            compress: true,
            relay: true,
            limits: Limits::default(),
        }
    }
}

/// Membership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Gossip {
    /// UDP address of velo-control. Port 0 selects a free port.
    #[serde(deserialize_with = "value::address")]
    pub listen: SocketAddr,
    /// Address advertised to peers. Defaults to this host's addresses with the listening port.
    #[serde(with = "value::optional")]
    pub advertise: Option<SocketAddr>,
}

impl Default for Gossip {
    fn default() -> Self {
        Self { listen: wildcard_address(7440), advertise: None }
    }
}

const fn wildcard_address(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port)
}
