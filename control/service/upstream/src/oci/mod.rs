//! Container images and other OCI artifacts, on top of `mirror/`.
//!
//! - `registry.rs` maps the items of a repository to documents and files.
//! - `import.rs` turns an `oci://` URL into a tree, with `manifest.rs`, `unpack.rs` and `filesystem.rs`.
//!
//! **Architecture invariant:** a caller gets a blob only after the registry has confirmed that blob, in that
//! repository, for its credentials. A manifest proves nothing, because it can list any digest.

mod filesystem;
mod import;
mod manifest;
mod registry;
mod unpack;

pub use import::Images;
pub use registry::Registries;
