//! The top layer of velo-control: endpoints, each of which serves another protocol on its own port.
//!
//! Each has a function `router`, and the daemon opens the ports. `uploads` stores the objects that clients
//! write through `s3`.
#![forbid(unsafe_code)]

pub mod builds;
pub mod git;
pub mod hub;
pub mod oci;
pub mod packages;
pub mod s3;
#[cfg(test)]
mod tests;
pub mod uploads;
