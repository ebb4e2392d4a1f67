//! Runs a command as a tenant: isolated from the host, with private writes over shared read-only directories.
//!
//! bubblewrap creates the namespaces, changes the root, drops the capabilities and loads the seccomp filters
//! (`seccomp.rs`). It has no resource limits, so its process first joins cgroups (`cgroup.rs`) and mounts
//! overlays on a tmpfs of limited size (`plan.rs`, `setup.rs`). These mounts are in a private namespace,
//! and end with the tenant. `supervise.rs` forwards signals and cleans up. Under systemd, the cgroups are in
//! a scope of their own (`systemd.rs`). A tenant never gets the caller's terminal (`terminal.rs`), and its private writes can
//! be saved and restored (`writes.rs`).
#![deny(unsafe_code)]

mod cgroup;
mod host;
mod plan;
mod seccomp;
#[allow(unsafe_code)]
mod setup;
mod supervise;
mod systemd;
mod tenant;
mod terminal;
mod writes;

pub use supervise::{Exit, run};
pub use tenant::{Access, Limits, Mount, Tenant};
pub use writes::{Writes, saved_base};
