//! Workloads under injected faults: kills at every system call, random sequences, and the soak test.

mod crash;
mod sequences;
mod soak;
