//! Opens the ports of the configured fabrics other than TCP. Each port gets its own worker.
//!
//! A fabric that cannot be opened is reported as off, and TCP carries its traffic.

use std::fs;
use std::io;
use std::net::SocketAddr;

use velo_config::{Config, Fabric, Fabrics};
use velo_fabric::packet::PacketFabric;
use velo_fabric::packet::port::Port;
use velo_fabric::packet::port::dpdk::{Device, Dpdk, DpdkError, DpdkOptions, Steering};
use velo_fabric::packet::port::ether::{Ether, EtherOptions, FramePort as _, Resolution};
use velo_fabric::packet::port::udp::{Udp, UdpOptions};
use velo_fabric::packet::port::xdp::{Xdp, XdpOptions};
use velo_fabric::packet::protocol::EndpointOptions;
use velo_fabric::source::DataSource;

use crate::carrier::Carrier;
use crate::metrics::Metrics;
use crate::rdma_ports::{self, RdmaPorts};
use crate::session::paths::PacketKind;
use crate::sizing;

/// The enabled fabrics and their settings.
#[derive(Debug, Clone)]
pub struct FabricOptions {
    /// Order of preference, best first. Includes TCP.
    pub order: Vec<Fabric>,
    /// Settings of each fabric.
    pub settings: Fabrics,
    /// Maximum receive rate over a packet fabric. `None` uses the rate of the device.
    pub line_rate_bytes_per_s: Option<u64>,
}

impl FabricOptions {
    /// Extracts the fabric options from the configuration.
    pub fn from_config(config: &Config) -> Self {
        Self {
            order: config.fabrics_with_device().collect(),
            settings: config.fabric.clone(),
            line_rate_bytes_per_s: Some(config.net.line_rate.0 / 8).filter(|rate| *rate > 0),
        }
    }
}

/// Builds the carrier of a port, given the data source that serves its peers.
pub(crate) type CarrierFactory =
    Box<dyn FnOnce(Box<dyn DataSource>, EndpointOptions) -> io::Result<Box<dyn Carrier>>>;

/// A port for one worker.
pub(crate) struct OpenPort {
    pub(crate) build_carrier: CarrierFactory,
    /// The address advertised to peers.
    pub(crate) address: SocketAddr,
    /// Shown in the status.
    pub(crate) description: String,
    /// The NUMA node of its device, if it has one.
    pub(crate) numa: Option<usize>,
}

/// A packet fabric with its ports.
pub(crate) struct OpenFabric {
    pub(crate) kind: PacketKind,
    /// Position in the order of preference.
    pub(crate) rank: u8,
    pub(crate) datagram_max_bytes: u32,
    pub(crate) ports: Vec<OpenPort>,
}

/// The fabrics that were opened successfully.
#[derive(Default)]
pub(crate) struct OpenFabrics {
    pub(crate) packets: Vec<OpenFabric>,
    /// With its position in the order of preference.
    pub(crate) rdma: Option<(u8, RdmaPorts)>,
}

/// Opens the ports of all enabled fabrics.
pub(crate) fn open(config: &FabricOptions, cores: usize, metrics: &Metrics) -> OpenFabrics {
    let mut opened = OpenFabrics::default();
    for (rank, fabric) in (0..).zip(&config.order) {
        let ports = match fabric {
            Fabric::Tcp => continue,
            Fabric::Rdma => {
                opened.rdma = select_rdma(&config.settings.rdma, metrics).map(|ports| (rank, ports));
                continue;
            }
            Fabric::Udp => open_udp(config, cores).map(|ports| (PacketKind::Udp, ports)),
            Fabric::Xdp => open_xdp(config).map(|ports| (PacketKind::Xdp, ports)),
            Fabric::Dpdk => open_dpdk(config).map(|ports| (PacketKind::Dpdk, ports)),
        };
        match ports {
            Ok((kind, (datagram_max_bytes, ports))) => {
                opened.packets.push(OpenFabric { kind, rank, datagram_max_bytes, ports });
            }
            Err(reason) => metrics.set_off(*fabric, Some(reason)),
        }
    }
    opened
}

type Ports = (u32, Vec<OpenPort>);

/// Binds one UDP port per worker, counting up from the configured one. The kernel coalesces packets only if
/// workers do not share a port.
fn open_udp(config: &FabricOptions, cores: usize) -> Result<Ports, String> {
    let udp = &config.settings.udp;
    let workers = udp.workers.fixed().unwrap_or_else(|| sizing::workers(cores));
    let options = UdpOptions {
        offload: udp.gso,
        busy_poll_us: Some(udp.busy_poll_us).filter(|us| *us > 0),
        ..UdpOptions::default()
    };
    let mut ports = Vec::new();
    let mut datagram_max_bytes = u32::MAX;
    for index in 0..workers {
        let port = Udp::bind(worker_address(velo_socket::dual_stack(udp.listen), index)?, &options)
            .map_err(|error| error.to_string())?;
        let local = port.local();
        let caps = port.caps();
        datagram_max_bytes = datagram_max_bytes.min(caps.datagram_max_bytes as u32);
        let address = udp.advertise.map_or(Ok(local), |advertised| worker_address(advertised, index))?;
        ports.push(OpenPort {
            build_carrier: carrier_factory(port),
            address,
            description: format!("at {local}"),
            numa: None,
        });
    }
    Ok((datagram_max_bytes, ports))
}

/// Gives all queues of the interface to one worker, because the device chooses the queue for a peer's
/// packets.
fn open_xdp(config: &FabricOptions) -> Result<Ports, String> {
    let xdp = &config.settings.xdp;
    let interface = xdp.interface.as_str();
    let addresses = Xdp::addresses(interface).map_err(|error| error.to_string())?;
    let address =
        addresses.first().ok_or_else(|| format!("network interface `{interface}` has no address"))?;
    let local = SocketAddr::new(*address, xdp.port);
    let frames = Xdp::open(&XdpOptions::new(interface, local)).map_err(|error| error.to_string())?;
    let mode = frames.mode();
    let index = frames.caps().interface.ok_or("the device has no kernel interface index")?;
    let resolution = Resolution::Kernel { interface: index };
    let options = EtherOptions { local, vlan: None, resolution, ipv4_checksum: false };
    let port = Ether::new(frames, options).map_err(|error| error.to_string())?;
    let datagram_max_bytes = port.caps().datagram_max_bytes as u32;
    let node = fs::read_to_string(format!("/sys/class/net/{interface}/device/numa_node"));
    let numa = node.ok().and_then(|node| node.trim().parse().ok());
    let description = format!("at {local} on {interface}: {mode}");
    Ok((
        datagram_max_bytes,
        vec![OpenPort { build_carrier: carrier_factory(port), address: local, description, numa }],
    ))
}

/// Gives each worker a device queue and its own UDP port, by which the device steers packets.
fn open_dpdk(config: &FabricOptions) -> Result<Ports, String> {
    let dpdk = &config.settings.dpdk;
    let subnet = dpdk.address.ok_or("`fabric.dpdk.address` is empty")?;
    let device: Device = dpdk.device.parse().map_err(|error: DpdkError| error.to_string())?;
    let options = DpdkOptions {
        plugin: Some(dpdk.plugin.clone()).filter(|path| !path.as_os_str().is_empty()),
        queues: dpdk.queues.fixed().unwrap_or(1),
        descriptors: dpdk.descriptors.fixed(),
        udp_port: Some(dpdk.port),
        arguments: dpdk.eal.clone(),
        ..DpdkOptions::device(device)
    };
    let queues =
        Dpdk::start(options).and_then(|running| running.open(0)).map_err(|error| error.to_string())?;
    let count = queues.len();
    let mut ports = Vec::new();
    let mut datagram_max_bytes = u32::MAX;
    for (index, queue) in queues.into_iter().enumerate() {
        let device = queue.device().clone();
        if count > 1 && device.steering() == Steering::Hash {
            return Err("the device cannot steer packets by port: set `fabric.dpdk.queues = 1`".to_owned());
        }
        let local = worker_address(SocketAddr::new(subnet.address, dpdk.port), index)?;
        let resolution = Resolution::Own { prefix_bits: subnet.prefix_bits, gateway: dpdk.gateway };
        let options = EtherOptions { local, vlan: None, resolution, ipv4_checksum: false };
        let port = Ether::new(queue, options).map_err(|error| error.to_string())?;
        datagram_max_bytes = datagram_max_bytes.min(port.caps().datagram_max_bytes as u32);
        let description = format!("at {local}, queue {index} of {}", device.device());
        let numa = device.numa_node().map(|node| node as usize);
        ports.push(OpenPort { build_carrier: carrier_factory(port), address: local, description, numa });
    }
    Ok((datagram_max_bytes, ports))
}

fn select_rdma(settings: &velo_config::Rdma, metrics: &Metrics) -> Option<RdmaPorts> {
    if !settings.trusted {
        metrics.note(format!("the fabric rdma is off: {}", rdma_ports::suggest_trust(settings)?));
        return None;
    }
    let selected = rdma_ports::select(settings)
        .inspect_err(|error| metrics.set_off(Fabric::Rdma, Some(error.to_string())))
        .ok()?;
    if !selected.unknown.is_empty() {
        metrics.note(format!(
            "`fabric.rdma.devices` names {}, which this host does not have",
            selected.unknown.join(", ")
        ));
    }
    Some(selected)
}

/// Adds the worker index to the port number. Port 0 (any free port) is left unchanged.
fn worker_address(address: SocketAddr, index: usize) -> Result<SocketAddr, String> {
    if address.port() == 0 {
        return Ok(address);
    }
    let port = usize::from(address.port()) + index;
    let port = u16::try_from(port).map_err(|_| format!("port {port} for worker {index} is out of range"))?;
    Ok(SocketAddr::new(address.ip(), port))
}

fn carrier_factory<P: Port + 'static>(port: P) -> CarrierFactory {
    Box::new(move |data_source, options| Ok(Box::new(PacketFabric::new(port, data_source, options)?)))
}
