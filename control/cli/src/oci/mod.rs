//! The mirror settings in the files of container tools.

pub mod change;
pub mod containerd;
pub mod docker;
pub mod podman;
