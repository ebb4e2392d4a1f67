//! The files of container tools: their mirror settings, and the user's logins.

pub mod change;
pub mod containerd;
pub mod docker;
pub mod login;
pub mod podman;
