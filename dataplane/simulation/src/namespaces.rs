//! Network namespaces for tests and benchmarks that need an isolated network. A veth pair connects two
//! namespaces, and a bridge connects more.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use velo_skip::skip;

/// The name of the device at both ends.
pub const DEVICE: &str = "velo0";

/// A network namespace with one device. It is deleted on drop.
pub struct End {
    name: String,
    /// The IPv4 address, in the same /24 as the other ends.
    pub v4: Ipv4Addr,
    /// The IPv6 address, in the same /64 as the other ends.
    pub v6: Ipv6Addr,
}

impl End {
    fn new(name: String, number: u8) -> io::Result<Self> {
        ip(&["netns", "add", &name])?;
        let v6 = Ipv6Addr::new(0xfd00, 0x7e10, 0, 0, 0, 0, 0, u16::from(number));
        Ok(Self { name, v4: Ipv4Addr::new(10, 77, 0, number), v6 })
    }

    /// Creates an unconnected namespace. The caller adds a device called [`DEVICE`] and then calls
    /// [`End::up`].
    ///
    /// # Errors
    /// Fails without root or without the `ip` program.
    pub fn alone(number: u8) -> io::Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let name = format!("velo-{}-alone{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        Self::new(name, number)
    }

    /// Returns the name for `ip netns exec`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Runs `work` on a thread in the namespace. Sockets created there stay in the namespace, even on other
    /// threads.
    ///
    /// # Panics
    /// If `work` panics, or the namespace was deleted.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let enter = || {
            let namespace =
                fs::File::open(format!("/run/netns/{}", self.name)).expect("the namespace exists");
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
                .expect("the creator of a namespace can enter it");
            work()
        };
        thread::scope(|scope| match scope.spawn(enter).join() {
            Ok(result) => result,
            Err(panic) => std::panic::resume_unwind(panic),
        })
    }

    /// Runs `ip` in the namespace.
    ///
    /// # Errors
    /// Returns the error output of `ip`.
    pub fn ip(&self, arguments: &[&str]) -> io::Result<()> {
        ip(&[&["-n", &self.name], arguments].concat())
    }

    /// Assigns the addresses and brings the device up.
    ///
    /// # Errors
    /// Fails if the device does not exist.
    pub fn up(&self) -> io::Result<()> {
        self.ip(&["link", "set", "lo", "up"])?;
        self.ip(&["addr", "add", &format!("{}/24", self.v4), "dev", DEVICE])?;
        // Skip duplicate address detection, which takes seconds.
        self.ip(&["addr", "add", &format!("{}/64", self.v6), "dev", DEVICE, "nodad"])?;
        self.ip(&["link", "set", DEVICE, "up"])
    }
}

impl Drop for End {
    fn drop(&mut self) {
        let _ = ip(&["netns", "del", &self.name]);
    }
}

/// Two namespaces that are connected by a veth pair.
pub struct Link {
    /// The first end.
    pub a: End,
    /// The second end.
    pub b: End,
}

impl Link {
    /// A link with frames of up to `mtu` bytes and one queue in each direction.
    ///
    /// # Errors
    /// Fails without root or without the `ip` program.
    pub fn new(mtu: u32) -> io::Result<Self> {
        Self::with_queues(mtu, 1)
    }

    /// As [`new`](Self::new) with several queues.
    ///
    /// # Errors
    /// As for [`new`](Self::new).
    pub fn with_queues(mtu: u32, queues: u32) -> io::Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = |end| format!("velo-{}-{number}-{end}", std::process::id());
        let a = End::new(name("a"), 1)?;
        let b = End::new(name("b"), 2)?;
        let mtu = mtu.to_string();
        let queues = queues.to_string();
        let mut arguments = vec!["link", "add", DEVICE, "mtu", &mtu];
        arguments.extend(["numtxqueues", &queues, "numrxqueues", &queues]);
        arguments.extend(["netns", a.name(), "type", "veth", "peer", "name", DEVICE, "mtu", &mtu]);
        arguments.extend(["numtxqueues", &queues, "numrxqueues", &queues, "netns", b.name()]);
        ip(&arguments)?;
        a.up()?;
        b.up()?;
        Ok(Self { a, b })
    }
}

impl Link {
    /// A link whose end `a` is a bond with one member.
    ///
    /// # Errors
    /// As for [`new`](Self::new), or if the kernel lacks bonding support.
    pub fn bonded() -> io::Result<Self> {
        const MEMBER: &str = "member0";
        let name = |end| format!("velo-{}-bond-{end}", std::process::id());
        let a = End::new(name("a"), 1)?;
        let b = End::new(name("b"), 2)?;
        a.ip(&["link", "add", DEVICE, "type", "bond", "mode", "active-backup", "miimon", "100"])?;
        ip(&[
            "link",
            "add",
            MEMBER,
            "netns",
            a.name(),
            "type",
            "veth",
            "peer",
            "name",
            DEVICE,
            "netns",
            b.name(),
        ])?;
        a.ip(&["link", "set", MEMBER, "master", DEVICE])?;
        a.up()?;
        b.up()?;
        Ok(Self { a, b })
    }
}

/// Several ends, joined by a bridge in a namespace of its own.
pub struct Hub {
    /// The ends, with addresses in one network.
    pub ends: Vec<End>,
    bridge: End,
}

impl Hub {
    /// Creates `count` ends, at most 250.
    ///
    /// # Errors
    /// Fails without root or without the `ip` program.
    pub fn new(count: u8) -> io::Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let hub = format!("velo-{}-hub{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let mut hub = Self { bridge: End::new(hub, 251)?, ends: Vec::new() };
        hub.bridge.ip(&["link", "add", "hub", "type", "bridge"])?;
        hub.bridge.ip(&["link", "set", "hub", "up"])?;
        for number in 1..=count {
            let end = End::new(format!("{}-{number}", hub.bridge.name), number)?;
            let port = format!("port{number}");
            let pair =
                ["netns", end.name(), "type", "veth", "peer", "name", &port, "netns", hub.bridge.name()];
            ip(&[&["link", "add", DEVICE], &pair[..]].concat())?;
            hub.bridge.ip(&["link", "set", &port, "master", "hub", "up"])?;
            end.up()?;
            hub.ends.push(end);
        }
        Ok(hub)
    }

    /// Sets the MTU of all links, and gives each end permanent entries for its neighbours. All namespaces share the
    /// kernel's limit for learned entries, and a few dozen ends exceed it.
    ///
    /// # Errors
    /// Returns the error output of `ip`.
    pub fn prepare_fleet(&self, mtu: u32) -> io::Result<()> {
        let mac = |end: &End| format!("02:00:00:00:77:{:02x}", end.v4.octets()[3]);
        let neighbour = |end: &End| {
            format!("neighbour replace {} lladdr {} dev {DEVICE} nud permanent\n", end.v4, mac(end))
        };
        let neighbours: String = self.ends.iter().map(neighbour).collect();
        for (index, end) in self.ends.iter().enumerate() {
            self.bridge.ip(&["link", "set", &format!("port{}", index + 1), "mtu", &mtu.to_string()])?;
            let batch = format!("link set {DEVICE} mtu {mtu} address {}\n{neighbours}", mac(end));
            let mut shell = Command::new("sh");
            run(shell.args(["-c", r#"printf %s "$1" | ip -n "$0" -batch -"#, end.name(), &batch]))?;
        }
        Ok(())
    }

    /// Disconnects or reconnects the end with index `index`.
    ///
    /// # Errors
    /// Fails if `ip` is missing.
    pub fn set_disconnected(&self, index: usize, disconnected: bool) -> io::Result<()> {
        self.bridge.ip(&[
            "link",
            "set",
            &format!("port{}", index + 1),
            if disconnected { "down" } else { "up" },
        ])
    }

    /// Limits the end with index `index` to `mbit` Mbit/s in both directions.
    ///
    /// # Errors
    /// Fails if `tc` or the `tbf` queueing discipline is missing.
    pub fn limit_rate(&self, index: usize, mbit: u32) -> io::Result<()> {
        let port = format!("port{}", index + 1);
        for (namespace, device) in [(self.ends[index].name(), DEVICE), (self.bridge.name(), &port)] {
            let mut command = Command::new("ip");
            command
                .args(["netns", "exec", namespace, "tc", "qdisc", "replace", "dev", device, "root", "tbf"]);
            command.args(["rate", &format!("{mbit}mbit"), "burst", "256kb", "latency", "50ms"]);
            run(&mut command)?;
        }
        Ok(())
    }
}

/// Creates a link, or reports the test as skipped.
pub fn link_or_skip(mtu: u32, subject: &str) -> Option<Link> {
    match Link::new(mtu) {
        Ok(link) => Some(link),
        Err(error) => {
            skip(&format!("{subject}: network namespaces cannot be made here: {error}"));
            None
        }
    }
}

fn ip(arguments: &[&str]) -> io::Result<()> {
    run(Command::new("ip").args(arguments))
}

fn run(command: &mut Command) -> io::Result<()> {
    let output = command.output()?;
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{command:?}: {}", message.trim())))
}
