//! Observability: live samples, the overview of the cluster, problem reports and speed tests.

mod efficiency;
pub(crate) mod live;
pub(crate) mod overview;
mod problems;
pub(crate) mod reports;
mod slow_peers;
pub(crate) mod speed_test;
