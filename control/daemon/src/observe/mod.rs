//! What people and programs see of a node: the live page, problems in words, and measurements between nodes.

pub(crate) mod live;
mod paces;
pub(crate) mod problems;
pub(crate) mod reports;
pub(crate) mod speed_test;
