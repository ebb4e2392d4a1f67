//! A packet network in virtual time: hosts, and links with a rate, a delay, a bounded queue and faults. One
//! thread can drive thousands of transfers through a [`Network`]. [`SimulatedPort`] makes a host of it a
//! [`Port`](velo_fabric::packet::port::Port).
//!
//! A datagram passes the sender's up link, then the receiver's down link. Hosts may share a link and then
//! compete for it.

mod hosts;
mod link;
mod port;

pub use hosts::{Delivery, Host, LinkId, Network};
pub use link::{Link, LinkCounters, Reordering};
pub use port::{Clock, SimulatedPort};
