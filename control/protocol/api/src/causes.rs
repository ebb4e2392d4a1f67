//! The measured causes that limit the speed of a transfer, and their descriptions.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The kind of a cause.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum CauseKind {
    /// The sender always has data, and the network takes no more.
    Link,
    /// Packets are lost although no queue has filled.
    Loss,
    /// A configured limit.
    RateLimit,
    /// The cgroup is throttled.
    CpuQuota,
    /// Threads wait for a processor.
    Processor,
    /// The cgroup stalls for lack of memory.
    Memory,
    /// Threads wait for a disk.
    Disk,
    /// The store has no room.
    FullStore,
    /// The bucket or web server refuses or fails requests.
    OriginThrottling,
    /// The node waits for the bytes of the bucket or web server.
    SlowOrigin,
    /// An HTTP client does not take the bytes that have reached it.
    Reader,
    /// No measurement proves a cause.
    #[default]
    #[serde(other)]
    Unknown,
}

impl CauseKind {
    /// All kinds.
    pub const ALL: [Self; 12] = [
        Self::Link,
        Self::Loss,
        Self::RateLimit,
        Self::CpuQuota,
        Self::Processor,
        Self::Memory,
        Self::Disk,
        Self::FullStore,
        Self::OriginThrottling,
        Self::SlowOrigin,
        Self::Reader,
        Self::Unknown,
    ];

    /// Returns its name, its letter in a [`Timeline`], the words before its node, and its remedy.
    fn texts(self) -> (&'static str, char, &'static str, &'static str) {
        match self {
            Self::Link => (
                "link",
                'n',
                "the network link to",
                "add bandwidth, or measure the link with `velo bench --peer`",
            ),
            Self::Loss => {
                ("loss", 'x', "packet loss on the way to", "check cables, switches and traffic policers")
            }
            Self::RateLimit => ("rate_limit", 'l', "a rate limit on", "raise that setting"),
            Self::CpuQuota => {
                ("cpu_quota", 'q', "the CPU quota of", "raise or remove the CPU limit of its container")
            }
            Self::Processor => {
                ("processor", 'c', "the busy processors of", "give Velo more cores, or move other work away")
            }
            Self::Memory => {
                ("memory", 'm', "the lack of memory on", "raise the memory limit of its container")
            }
            Self::Disk => ("disk", 'd', "the disk of", "use a faster disk, more of them, or the memory tier"),
            Self::FullStore => {
                ("full_store", 'f', "the full store of", "see `velo du` there, or raise `store.capacity`")
            }
            Self::OriginThrottling => (
                "origin_throttling",
                't',
                "a bucket or server that throttles or fails the requests of",
                "raise its request limit, or set `origin.requests_per_s`",
            ),
            Self::SlowOrigin => (
                "slow_origin",
                's',
                "the speed of the bucket or server, or of its path to",
                "use a closer or faster one, or fetch ahead with `velo warm`",
            ),
            Self::Reader => (
                "reader",
                'r',
                "a client that reads slowly from",
                "check the processor and the disk of that client",
            ),
            Self::Unknown => ("unknown", '?', "", ""),
        }
    }

    /// Returns the name in JSON and in metrics.
    pub fn name(self) -> &'static str {
        self.texts().0
    }

    /// Returns the letter in a [`Timeline`].
    pub fn letter(self) -> char {
        self.texts().1
    }

    /// Returns what to change.
    pub fn remedy(self) -> &'static str {
        self.texts().3
    }
}

/// The limit of a transfer at one time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Cause {
    /// Its kind.
    pub kind: CauseKind,
    /// The name of the node that has it.
    pub node: String,
    /// A description with the node and the measurement.
    pub text: String,
}

impl Cause {
    /// Describes a cause with the measurement that proves it.
    pub fn new(kind: CauseKind, node: &str, evidence: impl std::fmt::Display) -> Self {
        Self { kind, node: node.to_owned(), text: format!("{} {node} ({evidence})", kind.texts().2) }
    }

    /// Returns the cause for which nothing is proven.
    pub fn unknown() -> Self {
        Self { text: "an unknown cause".to_owned(), ..Self::default() }
    }
}

/// The time for which one cause has limited a transfer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CauseTime {
    /// The cause, with its last measurement.
    #[serde(flatten)]
    pub cause: Cause,
    /// The time.
    pub ms: u64,
}

/// The course of a transfer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Timeline {
    /// The name of the node.
    pub node: String,
    /// The time since its start, so that the clocks of nodes do not matter.
    pub age_ms: u64,
    /// Its running time.
    pub elapsed_ms: u64,
    /// Its progress in thousandths.
    pub done_permille: u64,
    /// Whether it has ended with an error.
    pub failed: bool,
    /// A letter for each of up to 64 equal parts of that time. It stands for the cause, or else for the source: `p` for
    /// peers, `o` for a server, and `?` for none.
    pub marks: String,
}
