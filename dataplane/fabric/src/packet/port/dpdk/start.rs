//! Starts DPDK and opens its devices.
#![allow(unsafe_code)]

use std::ffi::{CString, c_char};
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use super::device::Device;
use super::error::DpdkError;
use super::log;
use super::opened::OpenedDevice;
use super::options::DpdkOptions;
use super::plugin::Plugin;
use super::prerequisites;
use super::queue::DpdkPort;
use super::sharing::Sharing;
use super::table::{PortInfo, PortRequest, STAGES};

/// A shared handle to the running DPDK environment.
#[derive(Clone)]
pub struct Dpdk(Arc<Running>);

struct Running {
    plugin: Plugin,
    options: DpdkOptions,
    uses_huge_pages: bool,
    /// The sharing mode of each device.
    sharing: Vec<Sharing>,
    opened: Box<[AtomicBool]>,
}

impl fmt::Debug for Dpdk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dpdk")
            .field("version", &self.version())
            .field("devices", &self.0.options.devices)
            .finish()
    }
}

impl Dpdk {
    /// Loads the plugin and returns DPDK's version, without starting EAL.
    ///
    /// # Errors
    /// [`DpdkError`], whose message suggests a fix.
    pub fn probe(plugin: Option<&std::path::Path>) -> Result<String, DpdkError> {
        Ok(Plugin::open(plugin)?.version())
    }

    /// Checks all prerequisites and starts EAL. This is possible only once in a process.
    ///
    /// # Errors
    /// [`DpdkError::Plugin`].
    pub fn start(options: DpdkOptions) -> Result<Self, DpdkError> {
        static STARTED: AtomicBool = AtomicBool::new(false);
        options.validate()?;
        let plugin = Plugin::open(options.plugin.as_deref())?;
        let huge = prerequisites::should_use_huge_pages(&options)?;
        for device in &options.devices {
            prerequisites::check_device(device)?;
        }
        let sharing = options.devices.iter().map(Sharing::of).collect::<Result<Vec<_>, _>>()?;
        if STARTED.swap(true, Ordering::SeqCst) {
            return Err(DpdkError::StartedBefore);
        }
        let arguments = options.eal_arguments(huge, &allowed_cpus());
        // EAL registers the calling thread and changes its affinity, so it gets a thread of its own.
        let eal_arguments = arguments.clone();
        let started =
            thread::Builder::new().name("dpdk-start".into()).spawn(move || start_eal(plugin, &eal_arguments));
        let code = match started.map(thread::JoinHandle::join) {
            Ok(Ok(code)) => code,
            Ok(Err(_)) => -libc::EINVAL,
            Err(error) => -error.raw_os_error().unwrap_or(libc::EAGAIN),
        };
        if code == -libc::ENOMEM && huge {
            // Another process took the huge pages after the check.
            let wanted_mb = options.memory_mb();
            let free_mb = prerequisites::free_huge_mb();
            return Err(DpdkError::NoHugePages { wanted_mb, free_mb });
        }
        if code < 0 {
            let reason = io::Error::from_raw_os_error(-code);
            let arguments = arguments.join(" ");
            return Err(DpdkError::Eal { reason, arguments, log: log::recent_lines() });
        }
        let opened = options.devices.iter().map(|_| AtomicBool::new(false)).collect();
        Ok(Self(Arc::new(Running { plugin, options, uses_huge_pages: huge, sharing, opened })))
    }

    /// DPDK's version.
    pub fn version(&self) -> String {
        self.0.plugin.version()
    }

    /// Whether DPDK uses huge pages.
    pub fn huge_pages(&self) -> bool {
        self.0.uses_huge_pages
    }

    /// Configures and starts the device at `index` in [`DpdkOptions::devices`], and returns its queues.
    ///
    /// # Errors
    /// Fails if the device does not exist, was opened before, or rejects its configuration.
    pub fn open(&self, index: usize) -> Result<Vec<DpdkPort>, DpdkError> {
        let options = &self.0.options;
        let missing = || DpdkError::DeviceMissing { index, devices: options.devices.len() };
        let device = options.devices.get(index).ok_or_else(missing)?.clone();
        let failed = |stage, reason| DpdkError::Device {
            device: device.to_string(),
            stage,
            reason,
            log: log::recent_lines(),
        };
        if self.0.opened[index].swap(true, Ordering::SeqCst) {
            return Err(failed("opening it", io::ErrorKind::AlreadyExists.into()));
        }
        let mut sizes = options.sizes(&device);
        let data_bytes = device.data_bytes(&sizes);
        let sharing = &self.0.sharing[index];
        let mut mtu = 0;
        if let Some(interface) = sharing.shared() {
            // Drivers also apply their MTU to the kernel's interface, so keep the current value.
            mtu = interface.card.mtu;
            sizes.frame_max_bytes = sizes.frame_max_bytes.min(mtu + 14);
        } else if matches!(device, Device::Pci { .. }) {
            // Only for PCI devices: the MTU of a kernel interface is left alone, and shared memory has none.
            mtu = sizes.frame_max_bytes - 14;
        }
        let card = sharing.port().unwrap_or_default();
        let request = PortRequest {
            queues: sizes.queues,
            data_bytes,
            mtu,
            descriptors: sizes.descriptors,
            mbufs: options.mbufs(&sizes),
            udp_port_first: options.udp_port.map_or(0, u32::from),
            offload: u32::from(!options.checksums_in_software),
            shared: sharing.shared().is_some().into(),
            interfaces: [card.index, card.master.unwrap_or(0)],
            mac: card.mac.0,
            host_mac: sharing.shared().map(|interface| interface.mac.0).unwrap_or_default(),
        };
        let name = CString::new(device.dpdk_name(index)).map_err(|_| missing())?;
        let mut info = PortInfo::default();
        let table = self.0.plugin.table;
        // SAFETY: EAL is running, `name` is a C string, and both structs match the table's ABI.
        let port = unsafe { (table.open)(name.as_ptr(), &request, &mut info) };
        if port.is_null() {
            let stage = STAGES.get(info.stage as usize).copied().unwrap_or("opening it");
            return Err(failed(stage, io::Error::from_raw_os_error(-info.error)));
        }
        let frame_max_bytes = match &device {
            Device::Pci { .. } => u32::from(info.mtu) + 14,
            Device::AfXdp { .. } => sizes.frame_max_bytes.min(info.frame_max_bytes),
            _ => sizes.frame_max_bytes,
        };
        let frame_max_bytes = frame_max_bytes.min(sizes.frame_max_bytes) as usize;
        let interface = sharing.shared().map(|interface| interface.index);
        let opened = Arc::new(OpenedDevice { port, info, device, frame_max_bytes, interface, table });
        (0..sizes.queues)
            .map(|queue| {
                // SAFETY: the port stays open while `opened` exists.
                let handle = unsafe { (table.queue)(port, queue) };
                if handle.is_null() {
                    let reason = io::ErrorKind::NotFound.into();
                    let device = opened.device.to_string();
                    return Err(DpdkError::Device {
                        device,
                        stage: "the number of queues",
                        reason,
                        log: log::recent_lines(),
                    });
                }
                Ok(DpdkPort::new(table, handle, Arc::clone(&opened)))
            })
            .collect()
    }
}

fn start_eal(plugin: Plugin, eal_arguments: &[String]) -> i32 {
    let Ok(eal_arguments) =
        eal_arguments.iter().map(|word| CString::new(word.as_str())).collect::<Result<Vec<_>, _>>()
    else {
        return -libc::EINVAL;
    };
    let pointers: Vec<*const c_char> = eal_arguments.iter().map(|word| word.as_ptr()).collect();
    // SAFETY: the count matches `pointers`, whose entries are C strings. The log callback is static.
    let code = unsafe { (plugin.table.start)(pointers.len() as i32, pointers.as_ptr(), log::log_callback) };
    // EAL keeps pointers to its arguments (the file prefix is one). It is started once in a process.
    std::mem::forget(eal_arguments);
    code
}

/// Returns the CPU affinity of this thread in EAL's syntax: `0,1,5`.
fn allowed_cpus() -> String {
    let Ok(set) = rustix::thread::sched_getaffinity(None) else { return "0".into() };
    let cpus = (0..rustix::thread::CpuSet::MAX_CPU).filter(|&cpu| set.is_set(cpu));
    cpus.map(|cpu| cpu.to_string()).collect::<Vec<_>>().join(",")
}
