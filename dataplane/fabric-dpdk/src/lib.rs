//! The DPDK plugin of velod. It exports one table of C functions (`velo_fabric::packet::port::dpdk::table`),
//! so that velod runs with and without DPDK. Built without the feature `libdpdk` it exports nothing.
//!
//! A C shim contains DPDK's structures and inline functions. The Rust side owns what the shim creates: EAL,
//! mempools, ports and their queues.
//!
//! With the shim, Rust needs no layout of an mbuf, and the build needs no libclang. The crate `capsule` is no
//! alternative, because it needs DPDK 19.11.
#![cfg_attr(not(feature = "libdpdk"), forbid(unsafe_code), doc = "This build is the empty one.")]
#![cfg_attr(feature = "libdpdk", allow(unsafe_code))]

#[cfg(feature = "libdpdk")]
mod eal;
#[cfg(feature = "libdpdk")]
mod export;
#[cfg(feature = "libdpdk")]
mod mempool;
#[cfg(feature = "libdpdk")]
mod port;
#[cfg(feature = "libdpdk")]
mod shim;
