//! Real devices, through the plugin `velo-fabric-rdma` or `velo-fabric-libfabric`. It is opened at run time, so
//! that velod also runs where neither library is installed.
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
mod file_regions;
mod pair;
mod plugin;
mod ports;
mod queue;
mod regions;
mod requests;
mod route;

pub use completions::Completions;
pub use error::RdmaError;
pub use file_regions::FileRegions;
pub use pair::PreparedPair;
pub use plugin::{EFA_PROVIDER, Plugin};
pub use ports::{DevicePort, ports};
pub use queue::Queue;
pub use regions::{Purpose, Registered};
pub use route::{Address, AddressKind, Reach, Route, addresses, select_route};

use std::ffi::CString;
use std::io;
use std::net::{Ipv6Addr, UdpSocket};
use std::path::PathBuf;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::table::{ConnectionInfo, DeviceHandle, DeviceInfo, DeviceRequest, PairRequest, Table};
use super::verbs::LeaseMode;
use queue::COMPLETIONS_PER_PAIR;
use regions::Region;

/// The settings of a port that depend on the network.
#[derive(Debug, Clone, Copy, Default)]
pub struct PortOptions {
    /// Whether the device may reorder its accesses to pools.
    pub relaxed_ordering: bool,
    /// The traffic class.
    pub traffic_class: u8,
    /// The service level.
    pub service_level: u8,
    /// The partition key, or 0 for the first one.
    pub partition: u16,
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
    relaxed_ordering: bool,
    rate_bytes_per_s: Option<u64>,
    /// Cached, because reading a GID table takes up to 1,024 files.
    addresses: Mutex<Option<Vec<Address>>>,
    /// The worker sets both flags, and must not wait for the lock.
    stale_addresses: AtomicBool,
    has_new_addresses: AtomicBool,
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
    pub fn open(plugin: &Plugin, port: &DevicePort, options: PortOptions) -> Result<Self, RdmaError> {
        let open_error = |error| RdmaError::opening(port, plugin.provider(), options.partition, error);
        let c_string = |text: &str| CString::new(text).map_err(|_| open_error(-libc::EINVAL));
        let provider = c_string(plugin.provider())?;
        let name = c_string(&port.device)?;
        let PortOptions { relaxed_ordering, traffic_class, service_level, partition } = options;
        let request = DeviceRequest {
            provider: provider.as_ptr(),
            name: name.as_ptr(),
            port: port.number,
            partition,
            traffic_class,
            service_level,
        };
        let mut info = DeviceInfo::default();
        let table = plugin.table;
        // SAFETY: the request has C strings, and both pointers are valid.
        let handle = NonNull::new(unsafe { (table.open)(&request, &mut info) })
            .ok_or_else(|| open_error(info.error))?;
        if info.windows != 0 && !supports_windows(table, handle) {
            tracing::info!(%port, "the driver has no memory windows although the device does: peers can read the whole lease pool");
            info.windows = 0;
        }
        let domain_address = (!plugin.provider().is_empty()).then(|| Address {
            port: port.clone(),
            gid_index: 0,
            gid: info.address,
            ip: Ipv6Addr::from(info.address).to_canonical(),
            kind: AddressKind::Libfabric,
            interface: None,
        });
        let device = Self {
            shared: Arc::new(Shared {
                table,
                handle,
                port: port.clone(),
                info,
                relaxed_ordering,
                rate_bytes_per_s: port.rate_bytes_per_s(),
                addresses: Mutex::new(domain_address.map(|address| vec![address])),
                stale_addresses: AtomicBool::new(false),
                has_new_addresses: AtomicBool::new(false),
                sysfs_entry: port.uverbs_entry(),
                regions: Mutex::default(),
                planned_lock_bytes: AtomicU64::new(0),
            }),
        };
        if !plugin.provider().is_empty() || device.supports_reliable_connections() {
            Ok(device)
        } else {
            Err(RdmaError::NoReliableConnections { device: device.port().device.clone() })
        }
    }

    /// Tests whether the device can create reliable-connected queue pairs. Amazon's EFA cannot.
    fn supports_reliable_connections(&self) -> bool {
        let Shared { table, handle, .. } = &*self.shared;
        let request = PairRequest { sends: 1, receives: 1, inline_bytes: 0 };
        let mut connection_info = ConnectionInfo::default();
        let mut error = 0;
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

    /// Whether the host no longer has the IP address of a libfabric domain, which reports no events.
    pub fn has_lost_its_address(&self) -> bool {
        let ip = Ipv6Addr::from(self.shared.info.address).to_canonical();
        !ip.is_unspecified()
            && UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
    }

    /// Returns the device name and port number.
    pub fn port(&self) -> &DevicePort {
        &self.shared.port
    }

    /// Returns the mechanism that revokes leases.
    pub fn lease_mode(&self) -> LeaseMode {
        if self.shared.info.windows != 0 { LeaseMode::Windows } else { LeaseMode::WholePool }
    }

    /// Returns the port's addresses, best first. May block.
    pub fn addresses(&self) -> Vec<Address> {
        let mut addresses = self.shared.addresses.lock();
        if self.shared.stale_addresses.swap(false, Ordering::AcqRel) {
            *addresses = None;
        }
        addresses.get_or_insert_with(|| route::addresses_of(self.port())).clone()
    }

    /// Whether the port's addresses or partitions have changed since the last call.
    pub fn take_address_change(&self) -> bool {
        self.shared.has_new_addresses.swap(false, Ordering::AcqRel)
    }

    fn record_address_change(&self) {
        self.shared.stale_addresses.store(true, Ordering::Release);
        self.shared.has_new_addresses.store(true, Ordering::Release);
    }

    /// Returns the maximum number of queue pairs for one completion queue.
    pub fn pairs_max(&self) -> usize {
        self.shared.info.completions_max as usize / COMPLETIONS_PER_PAIR
    }

    /// Returns the link speed, if known.
    pub fn rate_bytes_per_s(&self) -> Option<u64> {
        self.shared.rate_bytes_per_s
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
