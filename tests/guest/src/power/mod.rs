//! Power loss at many points of a recorded workload.
//!
//! A *run* executes one phase of the workload with real nodes. One node has its data on ext4 on a disk that
//! records each write and each flush. The workload notes what the node has acknowledged at which position of
//! that record. The run then derives crash images from the record, mounts each one, and compares what the
//! product recovers with the acknowledgements.
//!
//! | module | job |
//! |---|---|
//! | [`record`] | the format of the record |
//! | [`recorder`] | the recording disk: a file on FUSE, below a loop device |
//! | [`image`] | the content of a disk |
//! | [`crash`] | the disk model: which unflushed writes reach an image |
//! | [`promises`] | what was acknowledged, and when |
//! | [`workload`] | the six phases |
//! | [`inspect`] | the check of an image by the product's libraries |
//! | [`restart`] | the check of an image by `velo up` |
//! | [`host`] | mounts, namespaces and the boot id |
//! | [`run`] | one run, from the recording to its report |

pub mod crash;
pub mod host;
pub mod image;
pub mod inspect;
pub mod promises;
pub mod record;
pub mod recorder;
pub mod restart;
pub mod run;
pub mod workload;
