//! DPDK: network devices that this process drives itself. The plugin `velo-fabric-dpdk` is opened at run
//! time, so that velod also runs where DPDK is not installed.
//!
//! Call [`Dpdk::start`] once in a process and [`Dpdk::open`] for each device, and give each [`DpdkPort`] (one
//! queue) to its worker. Dropping the last port of a device closes the device. DPDK itself runs until the
//! process ends.

mod device;
mod error;
mod host;
mod log;
mod mtu;
mod opened;
mod options;
mod plugin;
mod prerequisites;
mod queue;
mod sharing;
mod start;
pub mod table;

pub use device::{Device, Role};
pub use error::DpdkError;
pub use host::{Card, HostInterface};
pub use opened::{Link, OpenedDevice, Steering};
pub use options::{
    DESCRIPTORS_MAX, DEVICES_MAX, DpdkOptions, FRAME_MAX_BYTES, FRAME_MIN_BYTES, HugePages, QUEUES_MAX,
};
pub use queue::DpdkPort;
pub use sharing::Sharing;
pub use start::Dpdk;
