//! The transfer planner. It tracks which sources have which pieces and how fast they are, and chooses the
//! next read.
//!
//! Sans-IO: [`Planner`] takes events (`handle_*`) with a monotonic time in microseconds, and returns
//! [`Action`]s. The same events and random seed give the same actions, so velod and the simulator run the
//! same code.
//!
//! # Terms
//!
//! - A *source* is a node that can be read from. A *holder* is a source that has announced a given blob.
//! - A *seed* is a holder that had the complete blob from the start. A *puller* is, or was, fetching it too.
//! - A zone's *gateways* are the pullers that read from seeds and other zones; see [`neighbours()`].
//!
//! # Strategy
//!
//! - Pieces that no puller in the zone has are divided among the gateways by rendezvous hashing. So about one
//!   copy leaves a seed, and one crosses into each zone. Pullers exchange the other pieces, rarest first.
//! - A source behind another zone gets no reads while that zone fetches the blob too, so the link between
//!   them carries one copy. Reads from a [limited zone](Planner::limit_zone) need credit.
//! - Seeds get reads first, but only enough to keep their uplinks busy. Among other sources, the shortest
//!   expected wait wins.
//! - Outstanding bytes are bounded for each device and source. They queue at every uplink, so more of them would
//!   slow down short transfers.
//! - If a seed is idle, this node takes over pieces assigned to slower pullers, unless quick ones keep it busy.
//!   A puller far slower than the zone's median is assigned none.
//! - Each source serves higher priorities first, and pieces that a reader is blocked on before everything
//!   else.
//! - A fast transfer reads several blobs at a time, because the kernel serialises the writes to one file.
//! - A fast transfer reads runs of pieces. Neighbours hear of new pieces in turns; see [`Announcements`].
//! - A node that [waits for a processor](Planner::set_overloaded) blames its low rate on that, not on its neighbours.
//! - A source defers reads that it cannot serve soon, or that repeat a piece; see [`Sends`].
//! - End game: when nothing else is left, an unusually late piece is also requested from the fastest other
//!   source.
//!
//! # Order of calls
//!
//! 1. [`Planner::add_source`] when a node can be read from, and [`Planner::remove_source`] when that ends.
//!    Its outstanding reads move to other sources automatically.
//! 2. [`Planner::add_blob`] for each wanted blob. Pass on announcements with [`Planner::handle_have`],
//!    [`Planner::handle_have_more`] and [`Planner::handle_have_not`]. Include pullers that have nothing yet,
//!    so that they get a share of the pieces. [`Planner::prioritize`] marks pieces that a reader is blocked
//!    on, and [`Planner::set_restricted`] leaves out those that nobody wants.
//! 3. After each batch of events, and at [`Planner::next_deadline`], call [`Planner::poll`] until it returns
//!    `None`.
//! 4. Report the outcome of each tag:
//!    - `ReadOutboard`: [`Planner::handle_outboard`], [`Planner::handle_bad_outboard`] or
//!      [`Planner::handle_failed`].
//!    - `ReadPiece`: [`Planner::handle_failed`] or [`Planner::handle_piece_read`]. If the latter returns
//!      [`Arrival::Check`], follow with [`Planner::handle_verified`] or [`Planner::handle_bad_piece`].
//!    - `CheckHole`: [`Planner::handle_verified`] or [`Planner::handle_bad_piece`].
//!
//! Reports for a tag are ignored after [`Action::Cancel`], `remove_source` or `remove_blob`.
#![forbid(unsafe_code)]

mod action;
mod announcements;
mod awaited;
mod bits;
mod blob;
mod blob_table;
mod corruption;
mod credit;
mod devices;
mod lag;
mod neighbours;
mod picker;
mod planner;
mod rate_limit;
mod rendezvous;
mod requests;
mod runs;
mod sends;
mod source;
mod source_table;
mod throughput;
mod urgent;
mod work;

pub use action::{
    Accusation, Action, Arrival, Blame, BlobSpec, Counters, DropReason, Failure, Have, Known, Limits,
    Progress, SourceInfo, SourceStatus, Tag, Usage,
};
pub use announcements::{ANNOUNCE_INTERVAL_US, Announcements, NewPiece, Pace};
pub use awaited::Awaited;
pub use blob::DeviceId;
pub use neighbours::{Candidate, Gateways, neighbours};
pub use planner::Planner;
pub use rate_limit::Rates;
pub use sends::{PieceRequest, Sending, Sends};
