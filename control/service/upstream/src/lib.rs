//! The middle layer of velo-control: it reads URLs, the hub and registries once for the whole cluster.
//!
//! `velo-origin-client` makes the requests. This crate decides which node makes them, turns the responses into blobs
//! and trees, and records who may read them.
#![forbid(unsafe_code)]

pub mod access;
pub mod hub;
pub mod imports;
pub mod mirror;
pub mod oci;
pub mod reads;
mod services;
#[cfg(test)]
mod tests;
pub mod warming;

pub use services::UpstreamServices;
