//! The properties of a network interface, read by rtnetlink and the ioctls of ethtool.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::net::{AddressFamily, SocketFlags, SocketType};

use crate::packet::port::ether::Mac;
use crate::packet::port::ether::netlink::Netlink;

const GET_DRIVER: u32 = 0x03;
const GET_CHANNELS: u32 = 0x3c;
const GET_LINK_SETTINGS: u32 = 0x4c;
/// Drivers that receive through member interfaces: bonds, teams, and the failover devices of virtual machines
/// (Hyper-V, Azure). They attach a native XDP program to the members, whose queues the sockets are not bound
/// to.
const AGGREGATE_DRIVERS: [&str; 4] = ["bonding", "team", "hv_netvsc", "net_failover"];
/// Kinds of interfaces that report a meaningless speed.
const KINDS_WITHOUT_SPEED: [&str; 4] = ["veth", "tun", "dummy", "bridge"];

/// An Ethernet interface.
#[derive(Debug, Clone)]
pub(super) struct Interface {
    pub(super) index: u32,
    pub(super) mac: Option<Mac>,
    pub(super) mtu: usize,
    pub(super) is_up: bool,
    /// The XDP program that is attached to it.
    pub(super) program: Option<u32>,
    /// Number of receive queues.
    pub(super) queues: u32,
    pub(super) rate_bytes_per_s: Option<u64>,
    /// Whether it receives through member interfaces, which requires generic mode.
    pub(super) is_aggregate: bool,
}

impl Interface {
    /// Looks up the interface called `name`.
    pub(super) fn find(name: &str) -> io::Result<Self> {
        let link = Netlink::open()?.link(name)?;
        let socket =
            rustix::net::socket_with(AddressFamily::INET, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
        let driver = driver(&socket, &link.name).unwrap_or_default();
        let is_aggregate = AGGREGATE_DRIVERS.contains(&driver.as_str());
        // Without ethtool channels, assume one queue. Aggregates, and `veth` (which reports no channels on
        // Linux 5.10), have the number that they were created with.
        let uses_link_queue_count = is_aggregate || link.kind.as_deref() == Some("veth");
        let link_queues = if uses_link_queue_count { link.receive_queues } else { None };
        let queues = channels(&socket, &link.name).ok().or(link_queues).unwrap_or(1).max(1);
        let has_speed = link.kind.as_deref().is_none_or(|kind| !KINDS_WITHOUT_SPEED.contains(&kind));
        let rate_bytes_per_s =
            if has_speed { megabits_per_s(&socket, &link.name).ok().flatten() } else { None }
                .map(|megabits| u64::from(megabits) * 125_000);
        Ok(Self {
            index: link.index,
            mac: link.mac,
            mtu: link.mtu as usize,
            is_up: link.is_up,
            program: link.program,
            queues,
            rate_bytes_per_s,
            is_aggregate,
        })
    }
}

/// `struct ethtool_drvinfo`.
#[repr(C)]
struct Driver {
    command: u32,
    name: [u8; 32],
    unused: [u8; 160],
}

const _: () = assert!(size_of::<Driver>() == 196);

/// `struct ethtool_channels`.
#[derive(Default)]
#[repr(C)]
struct Channels {
    command: u32,
    max: [u32; 4],
    receive: u32,
    transmit: u32,
    other: u32,
    combined: u32,
}

/// `struct ethtool_link_settings`, followed by space for the masks.
#[repr(C)]
struct LinkSettings {
    command: u32,
    megabits_per_s: u32,
    unused: [u8; 6],
    eth_tp_mdix_ctrl: u8,
    mask_words: i8,
    rest: [u32; 8],
    masks: [u32; 3 * 127],
}

fn driver(socket: &OwnedFd, name: &str) -> io::Result<String> {
    let mut driver = Driver { command: GET_DRIVER, name: [0; 32], unused: [0; 160] };
    // SAFETY: the struct matches its command.
    unsafe { ethtool(socket, name, &mut driver) }?;
    let name = driver.name.split(|byte| *byte == 0).next().unwrap_or_default();
    Ok(String::from_utf8_lossy(name).into_owned())
}

fn channels(socket: &OwnedFd, name: &str) -> io::Result<u32> {
    let mut channels = Channels { command: GET_CHANNELS, ..Channels::default() };
    // SAFETY: the struct matches its command.
    unsafe { ethtool(socket, name, &mut channels) }?;
    Ok(channels.receive + channels.combined)
}

fn megabits_per_s(socket: &OwnedFd, name: &str) -> io::Result<Option<u32>> {
    const UNKNOWN: u32 = u32::MAX;
    let mut settings = LinkSettings {
        command: GET_LINK_SETTINGS,
        megabits_per_s: 0,
        unused: [0; 6],
        eth_tp_mdix_ctrl: 0,
        mask_words: 0,
        rest: [0; 8],
        masks: [0; 3 * 127],
    };
    // SAFETY: the struct matches its command. With `mask_words` 0, the kernel returns the negated mask
    // length. The struct has space for three masks of the maximum length, 127 words.
    unsafe { ethtool(socket, name, &mut settings) }?;
    settings.command = GET_LINK_SETTINGS;
    settings.mask_words = settings.mask_words.saturating_neg();
    // SAFETY: as above.
    unsafe { ethtool(socket, name, &mut settings) }?;
    Ok(Some(settings.megabits_per_s).filter(|speed| *speed != UNKNOWN && *speed != 0))
}

/// # Safety
/// `request` must be the struct for the command in its first field, and large enough for the kernel's
/// response.
unsafe fn ethtool<T>(socket: &OwnedFd, name: &str, request: &mut T) -> io::Result<()> {
    // SAFETY: a zeroed `ifreq` is valid.
    let mut ifreq: libc::ifreq = unsafe { std::mem::zeroed() };
    if name.len() >= ifreq.ifr_name.len() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    for (to, from) in ifreq.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    ifreq.ifr_ifru.ifru_data = (&raw mut *request).cast();
    // SAFETY: the name is NUL-terminated, `request` outlives the call, and the caller guarantees its layout.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut ifreq) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
