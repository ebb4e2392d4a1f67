//! velod, the data plane. Workers move bytes, verifiers check and store them, and the [`engine`] schedules
//! both. [`session`] connects to other nodes, and [`local`] serves programs on this host.
#![forbid(unsafe_code)]

mod carrier;
mod coding;
mod devices;
pub mod engine;
mod error;
mod fabrics;
mod fatal;
mod histogram;
pub mod identity;
mod join;
mod landing;
pub mod local;
mod memory_limit;
mod metrics;
mod notes;
mod piece_cache;
mod rdma_ports;
mod ready;
mod reserve;
mod run;
mod serve;
pub mod session;
mod sizing;
mod systemd;
mod target;
mod thread_times;
mod topology;
mod uploads;
mod verifier_stats;
mod verify;
mod wait_times;
mod worker;
mod worker_stats;

pub use error::store_error;
pub use fabrics::FabricOptions;
pub use join::{JoinError, check_same_cluster, join, remember_join_address};
pub use run::run;
pub use uploads::UploadLimits;

pub mod host {
    //! Capabilities of this host's kernel and network devices that the fabrics and the store use.

    pub use velo_fabric::packet::port::dpdk::{Device, DpdkError, HostInterface, Sharing};
    pub use velo_fabric::packet::port::xdp::{XdpSupport, predict_support as xdp_outlook};
    pub use velo_store::reports_lost_writes;
}

pub mod rdma {
    //! Addresses and reachability of this host's RDMA devices.

    pub use crate::rdma_ports::enabled_devices;
    pub use velo_fabric::rdma::device::{Address, AddressKind, addresses, select_route};
}
