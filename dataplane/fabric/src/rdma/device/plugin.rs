//! Loads the plugin for libibverbs or for libfabric, and lists its ports.
#![allow(unsafe_code)]

use std::ffi::CString;
use std::fmt;
use std::path::Path;

use super::ports::{self, DevicePort};
use crate::plugin::{PluginError, PluginSpec, open};
use crate::rdma::table::{ABI, LIBFABRIC_SYMBOL, SYMBOL, Table};

/// The provider of libfabric for Amazon's Elastic Fabric Adapter.
pub const EFA_PROVIDER: &str = "efa";

const LIBIBVERBS: PluginSpec = PluginSpec {
    library: "RDMA",
    package: "velo-rdma",
    file: "libvelo_fabric_rdma.so",
    variable: "VELO_RDMA_PLUGIN",
    symbol: SYMBOL,
    abi: ABI,
    install: "libibverbs (Debian: ibverbs-providers)",
    build: "cargo build -p velo-fabric-rdma --features libibverbs",
};

const LIBFABRIC: PluginSpec = PluginSpec {
    library: "libfabric",
    package: "velo-rdma",
    file: "libvelo_fabric_libfabric.so",
    variable: "VELO_LIBFABRIC_PLUGIN",
    symbol: LIBFABRIC_SYMBOL,
    abi: ABI,
    install: "libfabric 1.17 or later (Debian: libfabric1)",
    build: "cargo build -p velo-fabric-libfabric --features libfabric",
};

/// An opened plugin.
#[derive(Clone)]
pub struct Plugin {
    pub(super) table: &'static Table,
    pub(super) provider: String,
}

impl Plugin {
    /// Loads the plugin for a provider of libfabric, or for libibverbs if `provider` is empty. It comes from `path`,
    /// from its environment variable, or from beside the executable or `../lib/velo`.
    ///
    /// # Errors
    /// [`PluginError`].
    pub fn open(provider: &str, path: Option<&Path>) -> Result<Self, PluginError> {
        let spec = if provider.is_empty() { &LIBIBVERBS } else { &LIBFABRIC };
        // SAFETY: the symbol is a `Table`, and the libraries' initialisers have no effect on Rust state.
        Ok(Self { table: unsafe { open(spec, path) }?, provider: provider.to_owned() })
    }

    /// Returns the provider of libfabric, which is empty for libibverbs.
    pub fn provider(&self) -> &str {
        &self.provider
    }

    /// Returns the ports that the plugin may drive, in the order of their PCI addresses.
    pub fn ports(&self) -> Vec<DevicePort> {
        self.domains().unwrap_or_else(|| {
            ports::ports()
                .into_iter()
                .filter(|port| port.is_efa() == (self.provider == EFA_PROVIDER))
                .collect()
        })
    }

    /// Returns the same with the ports that the provider omits while they are down or have no address.
    pub fn possible_ports(&self) -> Vec<DevicePort> {
        let mut all = self.ports();
        let unlisted = match self.provider.split(';').next() {
            Some("tcp" | "net") => ports::interfaces(),
            Some("verbs") => ports::ports(),
            _ => Vec::new(),
        };
        all.retain(|port| !unlisted.contains(port));
        ports::sorted(all.into_iter().chain(unlisted))
    }

    /// Whether a port exists and its link is up.
    pub fn is_active(&self, port: &DevicePort) -> bool {
        self.domains().map_or_else(|| port.is_active(), |domains| domains.contains(port))
    }

    /// Returns the provider's domains, unless the kernel lists its devices.
    fn domains(&self) -> Option<Vec<DevicePort>> {
        let list = self.table.list.filter(|_| self.provider != EFA_PROVIDER)?;
        let provider = CString::new(self.provider.as_str()).unwrap_or_default();
        let mut names = vec![0; 16 << 10];
        // SAFETY: `provider` is a C string, and the pointer and the length describe one buffer.
        let len = unsafe { list(provider.as_ptr(), names.as_mut_ptr(), names.len()) };
        names.truncate(len);
        let names = String::from_utf8_lossy(&names);
        Some(ports::sorted(names.lines().map(|name| DevicePort { device: name.to_owned(), number: 1 })))
    }
}

impl fmt::Debug for Plugin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Plugin").field("provider", &self.provider).finish_non_exhaustive()
    }
}
