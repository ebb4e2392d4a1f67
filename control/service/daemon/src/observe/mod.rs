//! Observability: live samples, the overview of the cluster, problem reports and speed tests.

pub(crate) mod causes;
pub(crate) mod conditions;
mod efficiency;
pub(crate) mod live;
pub(crate) mod overview;
pub(crate) mod problems;
pub(crate) mod records;
pub(crate) mod reports;
mod slow_peers;
pub(crate) mod speed_test;
