//! Python and Node environments from packages that a cluster builds once.
//!
//! The result equals that of `uv sync` or `npm ci`. Velo only puts in place what follows from the lock file, and the real
//! tool then does the rest in the project (`python/`, `npm/`). Builds are shared only on request (`build_inputs.rs`).
//!
//! Each shared package is a tree, which a name maps to the package's key (`builds.rs`). Trees are unpacked into the user's
//! [`Pool`] (`resolver.rs`), and hard-linked from there (`layout.rs`). [`Project`] is the entry point.
//!
//! The crate runs inside a command, with the user's rights. It reaches the node through [`Cluster`], whose
//! errors it passes on unchanged.
#![forbid(unsafe_code)]

mod build_inputs;
mod builds;
mod cluster;
mod ecosystem;
mod layout;
mod lockfile;
mod npm;
mod options;
mod package;
mod parallel;
mod place;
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
