//! Git repositories on real nodes.

mod failures;
mod jobs;
mod mirrors;
mod primaries;
mod pushes;
mod serving;
mod work;
