//! Observability: live samples, problem reports and speed tests.

pub(crate) mod live;
mod paces;
pub(crate) mod problems;
pub(crate) mod reports;
pub(crate) mod speed_test;
