//! Real devices, through the plugin `velo-fabric-rdma`. It is opened at run time, so that velod also runs
//! where libibverbs is not installed.
//!
//! A [`Device`] is one port of a device, opened once in a process. Registering memory and connecting queue
//! pairs may block, and happens on other threads. Each worker has its own [`Completions`], which implements
//! [`Verbs`](super::Verbs).
//!
//! When a port goes down or its device is removed, its paths close. The worker must then drop the device,
//! because the kernel's removal may wait for that. Events of the device's other ports are ignored.
#![allow(unsafe_code)]

mod completions;
mod error;
#[cfg(test)]
mod fake_table;
mod pair;
mod queue;
mod regions;
mod requests;
mod route;

pub use completions::Completions;
pub use error::RdmaError;
pub use pair::PreparedPair;
pub use queue::Queue;
pub use regions::{Purpose, Registered, locked_bytes};
pub use route::{Address, AddressKind, addresses, addresses_of, is_active, select_route};

use std::ffi::CString;
use std::path::{Path, PathBuf};
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;

use super::table::{ABI, ConnectionInfo, DeviceHandle, DeviceInfo, PairRequest, SYMBOL, Table};
use super::verbs::LeaseMode;
use crate::plugin::{PluginError, PluginSpec, open};
use queue::COMPLETIONS_PER_PAIR;
use regions::Region;

const SPEC: PluginSpec = PluginSpec {
    library: "RDMA",
    file: "libvelo_fabric_rdma.so",
    variable: "VELO_RDMA_PLUGIN",
    symbol: SYMBOL,
    abi: ABI,
    install: "libibverbs (Debian: ibverbs-providers)",
    build: "cargo build -p velo-fabric-rdma --features libibverbs",
};

/// The opened plugin.
#[derive(Clone, Copy)]
pub struct Plugin {
    table: &'static Table,
}

impl Plugin {
    /// Loads the plugin from `path`, from `VELO_RDMA_PLUGIN`, or from beside the executable or `../lib/velo`.
    ///
    /// # Errors
    /// [`PluginError`].
    pub fn open(path: Option<&Path>) -> Result<Self, PluginError> {
        // SAFETY: the symbol is a `Table`, and libibverbs' initialisers have no effect on Rust state.
        Ok(Self { table: unsafe { open(&SPEC, path) }? })
    }
}

impl std::fmt::Debug for Plugin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Plugin").finish_non_exhaustive()
    }
}

/// Identifies a port of a device.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct DevicePort {
    /// The kernel's name of the device.
    pub device: String,
    /// The port, from 1.
    pub number: u32,
}

impl std::fmt::Display for DevicePort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} port {}", self.device, self.number)
    }
}

/// A shared handle to an open port. It is closed when all handles and dependent objects are dropped.
#[derive(Clone)]
pub struct Device {
    shared: Arc<Shared>,
}

struct Shared {
    table: &'static Table,
    handle: NonNull<DeviceHandle>,
    port: DevicePort,
    info: DeviceInfo,
    /// The uverbs entry in sysfs, which disappears first when the device is removed.
    sysfs_entry: Option<PathBuf>,
    regions: Mutex<Vec<Arc<Region>>>,
    /// The total memory that the process plans to lock.
    planned_lock_bytes: AtomicU64,
}

// SAFETY: the table's contract: a device's functions may be called from any thread at any time.
unsafe impl Send for Shared {}
// SAFETY: as above.
unsafe impl Sync for Shared {}

impl Device {
    /// Opens a port.
    ///
    /// # Errors
    /// [`RdmaError`] if the device is missing, inaccessible or unsuitable.
    pub fn open(plugin: Plugin, port: &DevicePort) -> Result<Self, RdmaError> {
        let device_error = |error| RdmaError::device(port, "opening it", error);
        let name = CString::new(port.device.as_str()).map_err(|_| device_error(-libc::EINVAL))?;
        let mut info = DeviceInfo::default();
        // SAFETY: `name` is a C string, and the other pointers are valid.
        let handle = unsafe { (plugin.table.open)(name.as_ptr(), port.number, &mut info) };
        let handle = NonNull::new(handle).ok_or_else(|| device_error(info.error))?;
        let (table, port) = (plugin.table, port.clone());
        if info.windows != 0 && !supports_windows(table, handle) {
            tracing::info!(%port, "the driver has no memory windows although the device does: peers can read the whole lease pool");
            info.windows = 0;
        }
        let (entry, regions) = (route::uverbs_entry(&port.device), Mutex::new(Vec::new()));
        let planned_lock_bytes = AtomicU64::new(0);
        let device = Self {
            shared: Arc::new(Shared {
                table,
                handle,
                port,
                info,
                sysfs_entry: entry,
                regions,
                planned_lock_bytes,
            }),
        };
        if device.supports_reliable_connections() {
            Ok(device)
        } else {
            Err(RdmaError::NoReliableConnections { device: device.port().device.clone() })
        }
    }

    /// Tests whether the device can create reliable-connected queue pairs. Amazon's EFA cannot.
    fn supports_reliable_connections(&self) -> bool {
        let Shared { table, handle, .. } = &*self.shared;
        let request = PairRequest { sends: 1, receives: 1, inline_bytes: 0 };
        let (mut connection_info, mut error) = (ConnectionInfo::default(), 0);
        // SAFETY: the device is open and all pointers are valid. This block destroys everything that it
        // creates.
        unsafe {
            let queue = (table.queue)(handle.as_ptr(), 2, &mut error);
            if queue.is_null() {
                // The error is reported when the first real queue is created.
                return true;
            }
            let pair = (table.pair)(handle.as_ptr(), queue, &request, &mut connection_info, &mut error);
            if !pair.is_null() {
                (table.drop_pair)(pair);
            }
            (table.drop_queue)(queue);
            !pair.is_null() || error != -libc::EOPNOTSUPP
        }
    }

    /// Whether the device is being removed. Some drivers (soft-RoCE) send no event, and wait until all users
    /// have closed it.
    pub fn is_removed(&self) -> bool {
        self.shared.sysfs_entry.as_ref().is_some_and(|entry| !entry.exists())
    }

    /// Returns the device name and port number.
    pub fn port(&self) -> &DevicePort {
        &self.shared.port
    }

    /// Returns the mechanism that revokes leases.
    pub fn lease_mode(&self) -> LeaseMode {
        if self.shared.info.windows != 0 { LeaseMode::Windows } else { LeaseMode::WholePool }
    }

    /// Whether its port is up.
    pub fn is_active(&self) -> bool {
        self.shared.info.active != 0
    }

    /// Returns the maximum number of queue pairs for one completion queue.
    pub fn pairs_max(&self) -> usize {
        self.shared.info.completions_max as usize / COMPLETIONS_PER_PAIR
    }

    /// Returns the link speed, if known.
    pub fn rate_bytes_per_s(&self) -> Option<u64> {
        let megabits = u64::from(self.shared.info.megabits_per_s);
        (megabits > 0).then_some(megabits * 1_000_000 / 8)
    }
}

/// Tests whether memory windows can be created. The kernel may advertise them although the provider library
/// lacks them (Broadcom).
fn supports_windows(table: &Table, device: NonNull<DeviceHandle>) -> bool {
    let mut rkey = 0;
    // SAFETY: the device is open, and the output pointer is valid; the window is bound to nothing.
    unsafe {
        let window = (table.window)(device.as_ptr(), &mut rkey);
        !window.is_null() && (table.drop_window)(window) == 0
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.regions.get_mut().clear();
        // SAFETY: the handle is open. Every dependent object holds a `Device`, so none is left.
        unsafe { (self.table.close)(self.handle.as_ptr()) };
    }
}
