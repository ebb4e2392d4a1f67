//! The memory tier: a volume on tmpfs with a budget, for loose blobs of more than one piece.
//!
//! A transfer goes there if it fits, and otherwise to a disk. Every file is then written to a disk as well: a pinned one
//! before its commit, and cache in the background. So eviction from memory loses nothing, unless the disks have
//! refused the file, or a later version has replaced it first.
//! Blobs that are put, or that are read from a disk, are loaded in the background.
//!
//! The kernel frees the pages of a deleted file only after its last mapping and its last registration with a device
//! have ended. Until then they count against the budget.

pub(crate) mod loader;
pub(crate) mod space;
pub(crate) mod write_behind;
