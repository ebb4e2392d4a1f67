//! Git repositories on real nodes.

mod failures;
mod mirrors;
mod primaries;
mod pushes;
mod serving;
mod work;
