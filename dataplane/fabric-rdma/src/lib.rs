//! The RDMA plugin of velod. It exports one table of C functions (`velo_fabric::rdma::table`), so that velod
//! runs with and without libibverbs. Built without the feature `libibverbs` it exports nothing.
//!
//! It uses the classic verbs of the crate `rdma-sys` only. The crate's extended calls compare a version
//! wrongly and fail on 64-bit machines, and the extended completion queues of soft-RoCE report stale
//! completions.
#![cfg_attr(not(feature = "libibverbs"), forbid(unsafe_code), doc = "This build is the empty one.")]
#![cfg_attr(feature = "libibverbs", allow(unsafe_code))]

#[cfg(feature = "libibverbs")]
mod device;
#[cfg(feature = "libibverbs")]
mod export;
#[cfg(feature = "libibverbs")]
mod pair;
#[cfg(feature = "libibverbs")]
mod queue;
#[cfg(feature = "libibverbs")]
mod verbs;
