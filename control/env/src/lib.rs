//! Python and Node environments from packages that a cluster builds once.
//!
//! uv and npm select, download and build packages (`python/`, `npm/`). Each result becomes a tree, which a
//! name maps to the package's key (`builds.rs`). Trees are unpacked into the user's [`Pool`] (`resolver.rs`),
//! and hard-linked from there (`layout.rs`). [`Project`] is the entry point.
//!
//! The crate runs inside a command, with the user's rights. It reaches the node through [`Cluster`], whose
//! errors it passes on unchanged.
#![forbid(unsafe_code)]

mod builds;
mod cluster;
mod ecosystem;
mod layout;
mod lockfile;
mod npm;
mod options;
mod package;
mod parallel;
mod pool;
mod project;
mod python;
mod resolver;
mod runtime;
mod tool;

pub use cluster::{Cluster, NameState};
pub use options::Options;
pub use pool::{Pool, Pruned, Unpacked};
pub use project::{Project, Summary};
pub use python::requirements::Requirements;
pub use runtime::Runtime;
