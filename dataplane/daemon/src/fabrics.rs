//! Opens the ports of the configured fabrics other than TCP. Each port gets its own worker.
//!
//! A fabric that cannot be opened is skipped with a note to the operator, and TCP carries its traffic.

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
use velo_fabric::rdma::device as rdma;
use velo_fabric::rdma::verbs::LeaseMode;
use velo_fabric::source::DataSource;

use crate::carrier::Carrier;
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
    pub(crate) rdma: Option<OpenRdma>,
}

/// Ports of RDMA devices.
pub(crate) struct OpenRdma {
    /// Position in the order of preference.
    pub(crate) rank: u8,
    pub(crate) ports: Vec<OpenDevice>,
}

/// A port of an RDMA device.
pub(crate) struct OpenDevice {
    pub(crate) plugin: rdma::Plugin,
    pub(crate) device: rdma::Device,
    /// Shown in the status.
    pub(crate) description: String,
    pub(crate) numa: Option<usize>,
}

/// Opens the ports of all enabled fabrics, and reports failures to `note`.
pub(crate) fn open(config: &FabricOptions, cores: usize, note: impl Fn(String)) -> OpenFabrics {
    let mut opened = OpenFabrics::default();
    for (rank, fabric) in (0..).zip(&config.order) {
        let ports = match fabric {
            Fabric::Tcp => continue,
            Fabric::Rdma => {
                match open_rdma(config, &note) {
                    Ok(ports) if ports.is_empty() => {}
                    Ok(ports) => opened.rdma = Some(OpenRdma { rank, ports }),
                    Err(reason) => note(format!("the fabric {fabric} is off: {reason}")),
                }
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
            Err(reason) => note(format!("the fabric {fabric} is off: {reason}")),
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
    let (mut ports, mut datagram_max_bytes) = (Vec::new(), u32::MAX);
    for index in 0..workers {
        let port = Udp::bind(worker_address(velo_socket::dual_stack(udp.listen), index)?, &options)
            .map_err(|error| error.to_string())?;
        let (local, caps) = (port.local(), port.caps());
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
        udp_port: Some(dpdk.port),
        arguments: dpdk.eal.clone(),
        ..DpdkOptions::device(device)
    };
    let queues =
        Dpdk::start(options).and_then(|running| running.open(0)).map_err(|error| error.to_string())?;
    let (count, mut ports, mut datagram_max_bytes) = (queues.len(), Vec::new(), u32::MAX);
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

/// Selects the configured RDMA ports, or all if none are named. If the network is not declared trusted,
/// having such ports is an error.
fn choose_rdma(
    settings: &velo_config::Rdma,
    addresses: &[rdma::Address],
) -> Result<Vec<rdma::DevicePort>, String> {
    let mut chosen_ports: Vec<rdma::DevicePort> = Vec::new();
    let mut device_names = Vec::new();
    for address in addresses {
        let rdma::DevicePort { device, number } = &address.port;
        let matches_name = |name: &String| *name == *device || *name == format!("{device}:{number}");
        if !device_names.contains(device) {
            device_names.push(device.clone());
        }
        let chosen = settings.devices.is_empty() || settings.devices.iter().any(matches_name);
        if chosen && !chosen_ports.contains(&address.port) {
            chosen_ports.push(address.port.clone());
        }
    }
    if !settings.trusted {
        if chosen_ports.is_empty() {
            return Ok(Vec::new());
        }
        return Err(format!(
            "nothing is encrypted on the network of {}; set `fabric.rdma.trusted = true` where it is trusted",
            device_names.join(", "),
        ));
    }
    if chosen_ports.is_empty() {
        return Err(if device_names.is_empty() {
            "this host has no RDMA device with an address".to_owned()
        } else {
            format!("`fabric.rdma.devices` names none of {}", device_names.join(", "))
        });
    }
    Ok(chosen_ports)
}

/// Opens the selected RDMA ports that are up.
fn open_rdma(config: &FabricOptions, note: impl Fn(String)) -> Result<Vec<OpenDevice>, String> {
    let settings = &config.settings.rdma;
    let chosen_ports = choose_rdma(settings, &rdma::addresses())?;
    if chosen_ports.is_empty() {
        return Ok(Vec::new());
    }
    let path = Some(&*settings.plugin).filter(|path| !path.as_os_str().is_empty());
    let plugin = rdma::Plugin::open(path).map_err(|error| error.to_string())?;
    let mut ports = Vec::new();
    for device_port in chosen_ports {
        match open_device(plugin, &device_port) {
            Ok(port) => ports.push(port),
            Err(error) => note(format!("the fabric rdma skips {device_port}: {error}")),
        }
    }
    if ports.is_empty() { Err("no port of its devices can be used".to_owned()) } else { Ok(ports) }
}

/// Opens a port of an RDMA device that is up.
pub(crate) fn open_device(
    plugin: rdma::Plugin,
    device_port: &rdma::DevicePort,
) -> Result<OpenDevice, String> {
    let device = rdma::Device::open(plugin, device_port).map_err(|error| error.to_string())?;
    if !device.is_active() {
        return Err("the port is down".to_owned());
    }
    let node = fs::read_to_string(format!("/sys/class/infiniband/{}/device/numa_node", device_port.device));
    let numa = node.ok().and_then(|node| node.trim().parse().ok());
    let access_mode = match device.lease_mode() {
        LeaseMode::Windows => "lends by memory windows",
        LeaseMode::WholePool => "lends whole slabs",
    };
    let rate = match device.rate_bytes_per_s() {
        Some(rate) => format!("{:.1} Gbit/s", rate as f64 * 8.0 / 1e9),
        None => "rate not known".to_owned(),
    };
    let location = rdma::addresses_of(device_port).first().map(|address| address.ip);
    let location = location.map_or_else(String::new, |ip| format!(" at {ip}"));
    Ok(OpenDevice {
        plugin,
        device,
        description: format!("{device_port}{location}, {rate}, {access_mode}"),
        numa,
    })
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

#[cfg(test)]
mod tests {
    use super::*;

    fn address(device: &str, port: u32) -> rdma::Address {
        rdma::Address {
            port: rdma::DevicePort { device: device.to_owned(), number: port },
            gid_index: 1,
            gid: [0; 16],
            ip: [10, 1, 0, 1].into(),
            kind: rdma::AddressKind::RoceV2,
            interface: None,
        }
    }

    #[test]
    fn rdma_devices_must_be_trusted_and_selected() {
        let addresses =
            [address("mlx5_0", 1), address("mlx5_0", 1), address("mlx5_0", 2), address("mlx5_1", 1)];
        let chosen = |trusted, devices: &[&str]| {
            let devices = devices.iter().map(|name| (*name).to_owned()).collect();
            let settings = velo_config::Rdma { trusted, devices, ..velo_config::Rdma::default() };
            choose_rdma(&settings, &addresses)
                .map(|chosen_ports| chosen_ports.iter().map(ToString::to_string).collect::<Vec<_>>())
        };
        let refused = chosen(false, &[]).expect_err("its network is not trusted");
        assert!(refused.contains("set `fabric.rdma.trusted = true`") && refused.contains("mlx5_0, mlx5_1"));
        assert_eq!(chosen(true, &[]).expect("all").len(), 3);
        assert_eq!(chosen(true, &["mlx5_0:2", "mlx5_1"]).expect("two"), ["mlx5_0 port 2", "mlx5_1 port 1"]);
        assert!(
            chosen(true, &["mlx5_7"]).is_err_and(|reason| reason.contains("names none of mlx5_0, mlx5_1"))
        );
        // A host without devices is an error only if RDMA was enabled.
        assert_eq!(choose_rdma(&velo_config::Rdma::default(), &[]), Ok(Vec::new()));
        let enabled = velo_config::Rdma { trusted: true, ..velo_config::Rdma::default() };
        assert!(choose_rdma(&enabled, &[]).is_err_and(|reason| reason.contains("no RDMA device")));
    }
}
