//! The engine: runs jobs, and decides which piece is read from which peer over which path.
//!
//! # Threads
//!
//! | thread | owns | connection to the engine |
//! |---|---|---|
//! | `velod-engine` | all state listed below | |
//! | `velod-worker-N` | one fabric port, or some TCP streams | a command ring and an event ring |
//! | `velod-verify-N` | the piece that it hashes | a check ring and a verdict ring |
//! | `velod-task-N` | one blocking store or RDMA operation | a task queue and the inbox |
//! | `velod-write`, `-load`, `-copy`, `-task` | one operation on one device | that device's queues |
//! | `velod-session` | TLS connections to peers | [`Peers`] and the inbox |
//!
//! Other threads use an [`EngineHandle`]. It sends requests to the inbox, and reads job statuses from a
//! shared board. Pieces never pass through the engine: workers hand their buffers directly to verifiers.
//!
//! # State
//!
//! | part | owns | uses |
//! |---|---|---|
//! | `Transfers` | jobs, their missing blobs (*wants*), the admission queue | `Swarm`, the store |
//! | `Swarm` | the planner, outstanding reads, subscriptions, quarantine | sessions, jobs and wants |
//! | `Transport` | workers, paths, read queues, receive buffers, fabrics | sessions |
//! | `Verifiers` | the rings to the verifier threads | |
//!
//! `event_loop` owns the four parts and routes events between them. `Transport` knows nothing about blobs or
//! jobs, and `Transfers` and `Swarm` know nothing about paths. All times are microseconds of one `Clock`.
//!
//! # One iteration
//!
//! 1. Handle worker events, then verdicts, then the inbox.
//! 2. Admit queued blobs, send subscription changes, and pass deferred have-maps to the planner.
//! 3. Execute the planner's actions, and post queued reads for which a path and a buffer are free.
//! 4. When due: announce new pieces, run the periodic checks, and publish job statuses.
//!
//! During a fast transfer the events of full pieces are coalesced, and each worker is woken once for all its
//! new reads. Small pieces, failures and the inbox wake the engine at once.
//!
//! # Shutdown
//!
//! Jobs exist only in memory. A shutdown fails running jobs with `Cancelled`, finishes the tasks in progress,
//! and drops queued tasks, including commits. Staged pieces stay in the store for the next job to resume.
//! A panic on an engine, worker, verifier or task thread aborts the process.

mod calibration;
mod channel;
mod clock;
mod event_loop;
mod handle;
mod inbox;
mod job;
mod jobs;
mod neighbourhood;
mod overload;
mod peers;
mod rehearsal;
mod start;
mod status_board;
mod store_tasks;
mod swarm;
mod task_queue;
mod transfers;
mod transport;
mod tree_packs;
mod verifiers;
mod wants;
mod withheld;

pub use crate::metrics::{PeerTraffic, Report};
pub use handle::EngineHandle;
pub use job::PullRequest;
pub use peers::Peers;
pub use rehearsal::Rehearsal;
pub use start::{DataPlane, DataPlaneOptions, RunningDataPlane};
