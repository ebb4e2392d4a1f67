//! Long-term operation in virtual time: a year of a cluster with autoscaling, and an hour of distribution to
//! very many nodes.
//!
//! `VELO_FULL=1` runs the year with 1,000 nodes and the hour with 10,000. `--nocapture` shows the figures.

mod allocator;
mod growth;
mod hour;
