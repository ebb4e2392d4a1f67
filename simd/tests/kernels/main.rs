//! Compares each kernel with a naive implementation, at each level that this CPU supports.

mod checksum;
mod delta;
mod guarded;
mod interpreted;
mod pack;
mod piece;
mod scan;
mod support;
