//! Workloads under injected faults: kills at every system call, random sequences, a fleet that loses nodes, and
//! the soak test.

mod cgroup;
mod churn;
mod crash;
mod memory_volume;
mod sequences;
mod soak;
