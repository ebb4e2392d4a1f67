//! The typed configuration of Velo: one structure, its defaults and its limits.
//!
//! Values come from the defaults, a TOML file, the environment (`VELO_SECTION_KEY`) and flags; later ones win.
//! An unknown key is an error that says where it stands and names the nearest known one. The commented
//! default file is `velo.toml` beside this crate's manifest, held equal to the types by a test.
#![forbid(unsafe_code)]

mod error;
mod fabric;
mod format;
mod limits;
mod load;
pub mod logging;
mod nearest;
mod paths;
mod value;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub use error::{ConfigError, Location};
pub use fabric::{Dpdk, Fabric, Fabrics, Rdma, Subnet, Udp, Xdp};
pub use format::{FORMAT, FormatError};
pub use load::default_file;
pub use paths::Paths;
pub use value::{Bytes, Count, DirectIo, Durability, LogFormat, Pin, Poll, Rate};

/// The commented default file.
pub const DEFAULT_FILE: &str = include_str!("../velo.toml");

/// All that can be configured of one node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// This node.
    pub node: Node,
    /// Traffic between nodes.
    pub net: Net,
    /// The ways of moving pieces.
    pub fabric: Fabrics,
    /// Membership.
    pub gossip: Gossip,
    /// The local HTTP interface.
    pub http: Http,
    /// The L1 store.
    pub store: Store,
    /// Threads and memory of velod.
    pub dataplane: Dataplane,
    /// Where content comes from that no member has.
    pub origin: Origin,
    /// Copies that policies ask for.
    pub replication: Replication,
    /// Git repositories.
    pub repositories: Repositories,
    /// The datacentre's cache.
    pub cache: Cache,
    /// The hub of Hugging Face, and being one.
    pub hub: Hub,
    /// An endpoint that speaks S3.
    pub s3: S3,
    /// What the daemons say.
    pub log: Log,
}

/// This node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Node {
    /// Where everything of this node lies. Empty in a file means the default place; never empty after [`Config::load`].
    pub data_dir: PathBuf,
    /// What people call it; empty for the host name (see [`Config::node_name`]).
    pub name: String,
    /// The label of its datacentre.
    pub zone: String,
}

impl Default for Node {
    fn default() -> Self {
        Self { data_dir: PathBuf::new(), name: String::new(), zone: "default".into() }
    }
}

/// Traffic between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Net {
    /// Where velod listens (TCP); port 0 for any free one.
    #[serde(deserialize_with = "value::addresses")]
    pub listen: Vec<SocketAddr>,
    /// What other nodes are told to dial; empty for the addresses of this host.
    #[serde(deserialize_with = "value::addresses")]
    pub advertise: Vec<SocketAddr>,
    /// Whether content may travel in the clear.
    pub trusted: bool,
    /// How content is moved, best first. TCP is the last resort also where it is not named; what comes after it is used only with
    /// peers that prefer it.
    pub fabrics: Vec<Fabric>,
    /// The rate at which this node receives at most over the packet fabrics; 0 for that of the device.
    pub line_rate: Rate,
    /// Data streams to one peer.
    pub streams_per_peer: u16,
    /// A peer that sends nothing for this long while reads are outstanding is dropped.
    pub stall_timeout_ms: u64,
    /// The most sessions at once.
    pub max_sessions: u32,
    /// Whether this node has content from other zones compressed, where that pays.
    pub compress: bool,
    /// How much content is sent and read.
    pub limits: Limits,
}

/// How much content a node sends to other nodes and reads from them: 0 for as much as goes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// Sent in all.
    pub upload: Rate,
    /// Sent to each peer.
    pub upload_per_peer: Rate,
    /// Peers that are sent something at the same time.
    pub upload_slots: u32,
    /// Read in all.
    pub download: Rate,
    /// Read for jobs that somebody waits for.
    pub interactive: Rate,
    /// Read for jobs that say nothing else.
    pub normal: Rate,
    /// Read for jobs that nobody waits for.
    pub background: Rate,
}

impl Default for Net {
    fn default() -> Self {
        Self {
            listen: vec![any(7440)],
            advertise: Vec::new(),
            trusted: false,
            fabrics: vec![Fabric::Rdma, Fabric::Dpdk, Fabric::Xdp, Fabric::Udp, Fabric::Tcp],
            line_rate: Rate(0),
            streams_per_peer: 4,
            stall_timeout_ms: 2000,
            max_sessions: 4096,
            compress: true,
            limits: Limits::default(),
        }
    }
}

/// Membership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Gossip {
    /// Where velo-control listens (UDP); port 0 for any free one.
    #[serde(deserialize_with = "value::address")]
    pub listen: SocketAddr,
    /// What other nodes are told to send to; none for the listened-on port on this host's addresses.
    #[serde(with = "value::optional")]
    pub advertise: Option<SocketAddr>,
}

impl Default for Gossip {
    fn default() -> Self {
        Self { listen: any(7440), advertise: None }
    }
}

/// Copies that policies ask for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Replication {
    /// How long a member that is down is waited for before its copies are made elsewhere.
    pub repair_after_s: u64,
}

impl Default for Replication {
    fn default() -> Self {
        Self { repair_after_s: 300 }
    }
}

/// Git repositories.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Repositories {
    /// Whether a push to a replica of this node is handed to the primary; else it is refused.
    pub forward_pushes: bool,
    /// Whether git looks at every object of a first copy before anybody is served from it; else meanwhile.
    pub check_first_copy: bool,
    /// How long a push waits for the nodes that must have it; then it is refused.
    pub ack_timeout_s: u64,
    /// How long a primary must be down before another node becomes it by itself; 0 for never.
    pub failover_after_s: u64,
    /// The URLs of an etcd that decides who the primary is; none for what the nodes know of each other.
    pub etcd: Vec<String>,
    /// The user that etcd knows this node as; empty where it asks for none.
    pub etcd_user: String,
    /// That user's password.
    pub etcd_password: String,
    /// A PEM file with the certificate that this node shows to etcd, and its key; empty for none.
    pub etcd_identity: PathBuf,
    /// A PEM file with the authorities that may have signed etcd's own certificate; empty for the system's.
    pub etcd_authorities: PathBuf,
    /// Where velo-control answers clones and fetches; none for nowhere.
    #[serde(with = "value::optional")]
    pub listen: Option<SocketAddr>,
}

impl Default for Repositories {
    fn default() -> Self {
        Self {
            forward_pushes: false,
            check_first_copy: false,
            ack_timeout_s: 10,
            failover_after_s: 0,
            etcd: Vec::new(),
            etcd_user: String::new(),
            etcd_password: String::new(),
            etcd_identity: PathBuf::new(),
            etcd_authorities: PathBuf::new(),
            listen: None,
        }
    }
}

/// The local HTTP interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Http {
    /// Where velo-control listens; port 0 for any free one.
    #[serde(deserialize_with = "value::address")]
    pub listen: SocketAddr,
    /// Where it answers with its metrics and its health alone, to everybody; none for nowhere.
    #[serde(with = "value::optional")]
    pub metrics: Option<SocketAddr>,
    /// Names by which clients reach the ports of velo-control, besides the node's addresses and its own names.
    pub names: Vec<String>,
}

impl Default for Http {
    fn default() -> Self {
        let listen = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7441);
        Self { listen, metrics: None, names: Vec::new() }
    }
}

/// The L1 store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Store {
    /// Directories for content, one on each disk; none for the data directory (see [`Config::content_dirs`]).
    pub dirs: Vec<PathBuf>,
    /// The most it may take; 0 for what the disk has (see [`Config::capacity_bytes`]).
    pub capacity: Bytes,
    /// Whether `velo get` always behaves as with `--keep-copy`.
    pub keep_copy: bool,
    /// What an acknowledged write survives.
    pub durability: Durability,
    /// Whether large transfers bypass the page cache.
    pub direct_io: DirectIo,
    /// Memory for pieces that peers ask for again and again, besides [`Dataplane::memory`]; 0 for none.
    pub hot_memory: Bytes,
    /// Bytes per second that the background scrub reads; 0 turns it off.
    pub scrub_rate: Bytes,
    /// Days from the start of one pass of the scrub to the next.
    pub scrub_days: u32,
}

impl Default for Store {
    fn default() -> Self {
        Self {
            dirs: Vec::new(),
            capacity: Bytes(0),
            keep_copy: false,
            durability: Durability::default(),
            direct_io: DirectIo::default(),
            hot_memory: Bytes(0),
            scrub_rate: Bytes(16 << 20),
            scrub_days: 7,
        }
    }
}

/// Threads and memory of velod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Dataplane {
    /// Threads that move pieces.
    pub workers: Count,
    /// What a worker does when there is nothing to do.
    pub poll: Poll,
    /// Whether workers are pinned to cores.
    pub pin: Pin,
    /// The bound on velod's buffers.
    pub memory: Bytes,
    /// Threads that hash and write.
    pub verify_threads: Count,
}

impl Default for Dataplane {
    fn default() -> Self {
        Self {
            workers: Count::Auto,
            poll: Poll::default(),
            pin: Pin::default(),
            memory: Bytes(512 << 20),
            verify_threads: Count::Auto,
        }
    }
}

/// Where content comes from that no member has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Origin {
    /// `s3://BUCKET[/PREFIX]`, `gs://…`, `az://…`, `https://…` or `http://…` (read only), `file:///…`, or empty for none.
    pub url: String,
    /// Where S3 is, for every `s3://` URL; empty for what the environment says, else for AWS.
    pub endpoint: String,
    /// The region of S3; empty for what the environment says.
    pub region: String,
    /// Whether the bucket stands in the path of S3's URLs and not in the name of the host.
    pub path_style: bool,
    /// How much all nodes together read from there and from URLs; 0 for as much as goes.
    pub limit: Rate,
    /// How many requests they make for that in a second; 0 for as many as they like.
    pub requests_per_s: u32,
}

impl Default for Origin {
    fn default() -> Self {
        Self {
            url: String::new(),
            endpoint: String::new(),
            region: String::new(),
            path_style: true,
            limit: Rate(0),
            requests_per_s: 0,
        }
    }
}

/// The datacentre's cache (L2).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Cache {
    /// `redis://…` or `rediss://…`, or empty for none.
    pub url: String,
    /// The largest content that goes there.
    pub limit: Bytes,
    /// What a lookup may take.
    pub deadline_ms: u64,
    /// How long a value stays there; 0 for as long as Redis keeps it.
    pub expire_s: u64,
}

impl Default for Cache {
    fn default() -> Self {
        Self { url: String::new(), limit: Bytes(4 << 20), deadline_ms: 100, expire_s: 7 * 86_400 }
    }
}

/// The hub of Hugging Face, and being one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Hub {
    /// Where velo-control answers like the hub; none where it does not.
    #[serde(with = "value::optional")]
    pub listen: Option<SocketAddr>,
    /// The hub itself; empty for what HF_ENDPOINT says, else for the public one.
    pub upstream: String,
    /// For how many seconds the commit of a branch counts as current.
    pub revalidate_s: u64,
    /// The organisation under which the names of the cluster are repositories; empty for none.
    pub names_prefix: String,
    /// The token that clients need for these repositories.
    pub names_key: String,
    /// Whether everybody who reaches the address may read them while there is no key.
    pub names_without_key: bool,
}

impl Default for Hub {
    fn default() -> Self {
        Self {
            listen: None,
            upstream: String::new(),
            revalidate_s: 5,
            names_prefix: String::new(),
            names_key: String::new(),
            names_without_key: false,
        }
    }
}

/// An endpoint that speaks S3.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct S3 {
    /// Where velo-control answers like S3; none where it does not.
    #[serde(with = "value::optional")]
    pub listen: Option<SocketAddr>,
    /// With what clients sign; both empty with `any_signature`.
    pub access_key: String,
    /// The secret that belongs to it.
    pub secret_key: String,
    /// With what those sign who may write, too; both empty where nobody may.
    pub write_access_key: String,
    /// The secret that belongs to it.
    pub write_secret_key: String,
    /// Whether everybody who reaches the address may read.
    pub any_signature: bool,
    /// The buckets that clients may read; empty for all that the node can read.
    pub buckets: Vec<String>,
    /// How long what a bucket has said of an object counts.
    pub revalidate_s: u64,
    /// Where objects never change: `BUCKET` or `BUCKET/PREFIX`.
    pub immutable: Vec<String>,
}

impl Default for S3 {
    fn default() -> Self {
        Self {
            listen: None,
            access_key: String::new(),
            secret_key: String::new(),
            write_access_key: String::new(),
            write_secret_key: String::new(),
            any_signature: false,
            buckets: Vec::new(),
            revalidate_s: 5,
            immutable: Vec::new(),
        }
    }
}

/// What the daemons say.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Log {
    /// `error`, `warn`, `info`, `debug`, `trace`, or a filter such as `info,velod=debug`.
    pub level: String,
    /// How a line looks.
    pub format: LogFormat,
    /// Where lines go besides, over OpenTelemetry's protocol; empty: nowhere.
    pub collector: String,
}

impl Default for Log {
    fn default() -> Self {
        Self { level: "info".into(), format: LogFormat::default(), collector: String::new() }
    }
}

impl Config {
    /// The files of this node.
    pub fn paths(&self) -> Paths {
        Paths::new(self.node.data_dir.clone())
    }

    /// What people call this node: the configured name, else the host's.
    pub fn node_name(&self) -> String {
        if !self.node.name.is_empty() {
            return self.node.name.clone();
        }
        rustix::system::uname().nodename().to_string_lossy().into_owned()
    }

    /// The directories that take new content, in the order of `store.dirs`. The store has a folder of its own in each, so that a mount point can be listed.
    pub fn content_dirs(&self) -> Vec<PathBuf> {
        let own = self.paths().store_dir();
        let within =
            |dir: &PathBuf| if *dir == self.node.data_dir { own.clone() } else { dir.join("velo-store") };
        if self.store.dirs.is_empty() {
            vec![own.clone()]
        } else {
            self.store.dirs.iter().map(within).collect()
        }
    }

    /// The configured capacity of the store in bytes, or none for what the disk has.
    pub fn capacity_bytes(&self) -> Option<u64> {
        (self.store.capacity.0 != 0).then_some(self.store.capacity.0)
    }

    /// The fabrics that are used, best first: those of `net.fabrics`, and TCP.
    pub fn fabrics(&self) -> Vec<Fabric> {
        let mut fabrics = self.net.fabrics.clone();
        if !fabrics.contains(&Fabric::Tcp) {
            fabrics.push(Fabric::Tcp);
        }
        fabrics
    }

    /// Those of them for which there is what they need: a device, for the ones that name theirs.
    pub fn fabrics_with_device(&self) -> impl Iterator<Item = Fabric> {
        let with_device = |fabric: &Fabric| match fabric {
            Fabric::Dpdk => !self.fabric.dpdk.device.is_empty(),
            Fabric::Xdp => !self.fabric.xdp.interface.is_empty(),
            Fabric::Rdma | Fabric::Udp | Fabric::Tcp => true,
        };
        self.fabrics().into_iter().filter(with_device)
    }

    /// The origin's URL, if there is one.
    pub fn origin_url(&self) -> Option<&str> {
        (!self.origin.url.is_empty()).then_some(self.origin.url.as_str())
    }
}

const fn any(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port)
}
