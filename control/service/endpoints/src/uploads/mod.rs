//! The objects of the bucket `velo`. [`velo_peers::uploads`] has the journal and its merge rules.
//!
//! | part | task |
//! |---|---|
//! | `storage`, `replica` | store the journals, and replicate them to all members |
//! | `bases`, `view`, `content` | lay a journal over the tree that was put, and read its objects |
//! | `write` | conditions and timestamps |
//! | `publisher`, `tree` | turn a journal into a version of its name |
//! | `copier` | copy the objects of names with a policy as they arrive |
//! | `acknowledgement` | wait for such copies before a write is acknowledged |
//! | `handover` | move the objects of a node that leaves |
//! | `purger`, `replaced` | find all that a name has had, for a purge |
//! | `pins`, `collector` | keep the content that is needed, and delete the rest |
//!
//! **Invariants:**
//!
//! - The writer of an object pins its content and stores its record before any node can see it.
//! - The writer keeps the content for as long as the record is current.
//! - The work of a write does not depend on the number of objects, once all members are upgraded.

mod acknowledgement;
mod bases;
mod collector;
mod content;
mod copier;
mod error;
mod handover;
mod key;
mod objects;
mod pins;
mod publisher;
mod purger;
mod replaced;
mod replica;
mod service;
mod storage;
#[cfg(test)]
mod tests;
mod tree;
mod view;
mod write;

pub(crate) use error::UploadError;
pub use handover::Handover;
pub(crate) use key::{check_key, writable_name};
pub(crate) use objects::ListedName;
pub(crate) use purger::OpenUploads;
pub use service::Uploads;
pub(crate) use velo_peers::uploads::Attributes;
pub(crate) use view::Object;
pub(crate) use write::Condition;
