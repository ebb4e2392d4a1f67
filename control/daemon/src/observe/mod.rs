//! Observability: live samples, problem reports and speed tests.

pub(crate) mod live;
mod problems;
pub(crate) mod reports;
mod slow_peers;
pub(crate) mod speed_test;
