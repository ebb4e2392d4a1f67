//! The supervisor of tasks, the clock, host-dependent limits and small containers, for all layers of velo-control.
#![forbid(unsafe_code)]

pub mod bounded;
pub mod clock;
pub mod health;
pub mod host;
pub mod keyed_lock;
pub mod polled;
pub mod scope;
pub mod supervisor;
pub mod task;

pub use clock::{tick, ticker};
pub use scope::now_ms;
pub use supervisor::{spawn_critical, spawn_loop};
pub use task::{spawn, spawn_blocking, spawn_in, spawn_shared};
pub use velo_boxed::boxed;
