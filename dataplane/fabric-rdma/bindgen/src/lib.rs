//! Gives the build script of `rdma-sys` a current bindgen.
//!
//! `rdma-sys` 0.3 requires bindgen 0.59, which panics at anonymous unions with clang 16 and later
//! (datenlord/rdma-sys#26). Its build script works unchanged with a current bindgen, but Cargo accepts only a
//! patch with a matching version. This crate has that version. The plugin's test `layout` compares the
//! bindings with the C headers.
#![forbid(unsafe_code)]

pub use current::Builder;
