//! Selects the RDMA ports of this node, and the plugin that drives them.

use velo_config::{DeviceList, Rdma};
use velo_fabric::PluginError;
use velo_fabric::rdma::device::{DevicePort, EFA_PROVIDER, Plugin, ports};

use crate::session::rails::MAX_RAILS;

/// The ports of the RDMA fabric, whatever the state of their links.
pub(crate) struct RdmaPorts {
    pub(crate) plugin: Plugin,
    pub(crate) ports: Vec<DevicePort>,
    /// The entries of the device list that name nothing.
    pub(crate) unknown: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SelectionError {
    #[error("this host has no RDMA device: load the driver of the card, and restart velo")]
    NoDevice,
    #[error(
        "libfabric finds no device for the provider {0}: see `FI_LOG_LEVEL=warn fi_info -p '{0}' -t FI_EP_RDM`"
    )]
    NoDomain(String),
    #[error("`fabric.rdma.devices` is \"{0}\", which selects none of {1}")]
    NoneNamed(DeviceList, String),
    #[error(transparent)]
    Plugin(#[from] PluginError),
}

/// Returns the kernel's ports that the fabric uses.
pub fn enabled_devices(settings: &Rdma) -> Vec<DevicePort> {
    if settings.trusted { choose(&settings.devices, ports()).unwrap_or_default() } else { Vec::new() }
}

/// Returns advice if the host has ports that the fabric would use on a trusted network.
pub(crate) fn suggest_trust(settings: &Rdma) -> Option<String> {
    let chosen = choose(&settings.devices, ports()).ok()?;
    chosen.iter().any(DevicePort::is_active).then(|| {
        format!(
            "nothing is encrypted on the network of {}; set `fabric.rdma.trusted = true` where it is trusted",
            device_names(&chosen)
        )
    })
}

/// Loads the plugin, and selects its ports.
pub(crate) fn select(settings: &Rdma) -> Result<RdmaPorts, SelectionError> {
    let provider = match settings.provider.as_str() {
        "" if choose(&settings.devices, ports())?.iter().any(DevicePort::is_efa) => EFA_PROVIDER,
        provider => provider,
    };
    let plugin = Plugin::open(provider, Some(&*settings.plugin).filter(|path| !path.as_os_str().is_empty()))?;
    let is_named = settings.devices.names_devices();
    let mut available = if is_named { plugin.possible_ports() } else { plugin.ports() };
    available.retain(|port| port.device != "lo" || is_named);
    if available.is_empty() && !provider.is_empty() {
        return Err(SelectionError::NoDomain(provider.to_owned()));
    }
    let unknown =
        settings.devices.entries().filter(|entry| is_named && choose(entry, available.clone()).is_err());
    let unknown = unknown.map(|entry| entry.to_string()).collect();
    Ok(RdmaPorts { ports: choose(&settings.devices, available)?, plugin, unknown })
}

fn choose(list: &DeviceList, available: Vec<DevicePort>) -> Result<Vec<DevicePort>, SelectionError> {
    let exists = |name: &str| available.iter().any(|port| port.device == name);
    let chosen = available.iter().filter(|port| list.selects(&port.device, port.number, exists));
    match chosen.take(MAX_RAILS).cloned().collect::<Vec<_>>() {
        _ if available.is_empty() => Err(SelectionError::NoDevice),
        chosen if chosen.is_empty() => {
            let labels: Vec<_> = available.iter().map(DevicePort::label).collect();
            Err(SelectionError::NoneNamed(list.clone(), labels.join(", ")))
        }
        chosen => Ok(chosen),
    }
}

fn device_names(ports: &[DevicePort]) -> String {
    let mut names: Vec<_> = ports.iter().map(|port| port.device.as_str()).collect();
    names.dedup();
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_that_selects_nothing_names_the_devices() {
        let ports = [("mlx5_0", 1), ("mlx5_0", 2), ("mlx5_1", 1)]
            .map(|(device, number)| DevicePort { device: device.to_owned(), number });
        let chosen = |list: &str| choose(&list.parse().unwrap(), ports.to_vec());
        assert_eq!(chosen("").unwrap(), ports);
        assert_eq!(chosen("mlx5_0:2,mlx5_1").unwrap(), ports[1..]);
        assert!(
            chosen("mlx5_7")
                .unwrap_err()
                .to_string()
                .ends_with("\"mlx5_7\", which selects none of mlx5_0:1, mlx5_0:2, mlx5_1:1")
        );
        assert!(matches!(choose(&DeviceList::default(), Vec::new()), Err(SelectionError::NoDevice)));
    }
}
