//! Workloads under injected faults: kills at every system call, random sequences, a fleet that loses nodes, and
//! the soak test.

mod churn;
mod crash;
mod sequences;
mod soak;
