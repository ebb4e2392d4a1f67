//! Large files, piece by piece: where they have data, work on all cores, and versions of one image with the deltas between them.
//!
//! The formats are those of `velo-object`; this crate reads and writes files that its caller has opened, and opens none by name. The store
//! uses [`extents`], [`cores`] and [`link_open_file()`]; the command line and the benches use all of it.
//!
//! - [`Version`] is a version of an image: a file, and the deltas that lead from it to that version. It is read piece by piece, so that
//!   neither an image nor a chain of deltas is ever held in memory or written out on the way.
//! - [`encode()`] finds what differs between a version and a file, and writes the delta.
//! - [`Version::write`] makes a file of a version, and writes only what differs from what the file has.
//! - [`PieceWriter`] writes the pieces of a new file.
//! - [`stamp`] tells whether a file is still what it was when it was read.
//! - [`link_open_file()`] gives an open file another name.
#![deny(unsafe_code)]

mod bodies;
pub mod cores;
mod direct;
pub mod disk;
mod encode;
mod error;
pub mod extents;
mod link;
// As below.
#[allow(unsafe_code)]
pub mod memory;
mod pieces;
mod places;
// Asks the kernel what neither `std` nor rustix has a safe call for.
#[allow(unsafe_code)]
mod shared;
// As above.
#[allow(unsafe_code)]
pub mod stamp;
mod version;
mod write;
// As above.
#[allow(unsafe_code)]
mod writeback;

pub use direct::DirectIo;
pub use encode::{Changed, Encoded, Encoding, New, changed_pieces, encode};
pub use error::FileError;
pub use link::link_open_file;
pub use pieces::PieceWriter;
pub use version::{MAX_STEPS, Version};
pub use writeback::begin_writeback;
