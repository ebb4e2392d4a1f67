//! Simulations of large clusters in virtual time. Those that measure the heap need their own allocator, and
//! are in the program `year`.

mod cold_start;
mod directory;
mod membership;
mod replication;
mod swarm;
mod uploads;
