//! The libfabric plugin of velod, for Amazon's EFA. It exports the table of the RDMA fabric
//! (`velo_fabric::rdma::table`). Built without the feature `libfabric` it exports nothing.
//!
//! EFA has no connections and few hardware queues. So each worker has one reliable datagram endpoint, and all its
//! queue pairs share it. A pair restores the order of its messages and completions, which the endpoint does not keep.
//!
//! **Invariants:**
//! - Every buffer is registered, and remote addresses and keys come from the provider. These are the four registration
//!   modes that EFA demands.
//! - A remote key is not bound to a peer. So each pair has its own registration of the lease pool, which ends with it.
//! - Only closing the endpoint cancels a READ. A pair whose READs never complete therefore fails its whole port,
//!   which velod opens again.
#![cfg_attr(not(feature = "libfabric"), forbid(unsafe_code), doc = "This build is the empty one.")]
#![cfg_attr(feature = "libfabric", allow(unsafe_code))]

#[cfg(feature = "libfabric")]
mod addresses;
#[cfg(feature = "libfabric")]
mod endpoint;
#[cfg(feature = "libfabric")]
mod export;
#[cfg(feature = "libfabric")]
mod pair;
#[cfg(feature = "libfabric")]
mod queue;
#[cfg(feature = "libfabric")]
mod shim;
