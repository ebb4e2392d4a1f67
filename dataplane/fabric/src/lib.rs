//! Transports that move pieces between nodes. [`tcp`], [`packet`] and [`rdma`] implement the [`Fabric`]
//! trait. The crate also has the [`pool`] of buffers that fabrics fill, and the [`ring`]s between velod's
//! threads.
//!
//! All fabrics have the same interface: post a [`Read`] of a remote range into a local [`pool::Buffer`], then
//! poll for its [`Completion`]. The remote node responds through [`Serve`]. A fabric belongs to one thread
//! and never blocks.
//!
//! **Architecture invariant:** a fabric delivers unverified bytes. Only `velo_object::Verified` turns them
//! into content.
#![deny(unsafe_code)]

mod bits;
pub mod cipher;
mod counters;
mod fabric;
mod int_map;
pub mod landing;
pub mod loading;
pub mod packet;
mod plugin;
pub mod pool;
pub mod rdma;
pub mod ring;
pub mod source;
pub mod tcp;
mod tcp_info;

/// The reference-counted buffer of [`ServedContent::Bytes`].
pub use bytes::Bytes;
pub use fabric::{
    Completion, Fabric, FabricCounters, PathError, PathId, ProtocolError, Read, ReadError, ReadKind, Refusal,
    Serve, Served, ServedContent,
};
pub use plugin::PluginError;
pub use tcp_info::retransmitted_ppm;
