//! The data plane: workers that move bytes, verifiers that check them, the engine that decides which, and the local
//! socket through which other programs ask for them.
#![forbid(unsafe_code)]

mod carrier;
mod durations;
pub mod engine;
mod error;
mod fabrics;
pub mod host {
    //! What this host's kernel and network devices can do for the fabrics and the store.

    pub use velo_fabric::packet::port::dpdk::{Device, HostInterface, Sharing};
    pub use velo_fabric::packet::port::xdp::{XdpOutlook, outlook as xdp_outlook};
    pub use velo_store::reports_lost_writes;
}
mod hot;
pub mod identity;
mod join;
pub mod local;
mod metrics;
mod numbers;
mod packing;
pub mod rdma {
    //! The addresses of this host's RDMA devices, and whom they reach.

    pub use velo_fabric::rdma::device::{Address, AddressKind, addresses, is_active, reaching};
}
mod ready;
mod run;
mod serve;
mod service;
pub mod session;
mod target;
mod topology;
mod uploads;
mod verify;
mod worker;

pub use error::store_error;
pub use fabrics::FabricChoice;
pub use join::{JoinError, join};
pub use run::run;
pub use uploads::UploadLimits;
