//! Tests of the fabrics. `allocations`, `packet_frames` and `flood` are separate programs, because they
//! replace the allocator or measure the memory of the process.

mod host_interfaces;
mod packet;
mod packet_sim;
mod pair;
mod rdma_messages;
mod rdma_sim;
mod support;
mod tcp;
mod xdp;
