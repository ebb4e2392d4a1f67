//! Power-loss tests: a QEMU guest, an NBD disk with a volatile write cache, and a ledger of acknowledged
//! operations.
//!
//! The program `hard-stops` runs on the host and cuts the power. `guest-workload` runs Velo's nodes in the
//! guest.
//!
//! The program `power-loss` needs no guest. It records the writes of a workload and checks many crash images
//! of them: see [`power`].
#![forbid(unsafe_code)]

pub mod disk;
pub mod ledger;
pub mod machine;
pub mod nbd;
pub mod power;
