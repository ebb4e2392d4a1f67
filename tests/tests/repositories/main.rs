//! Git repositories on real nodes.

mod failures;
mod primaries;
mod pushes;
