//! Tests of the store through its public interface.

mod direct;
mod drafts;
mod faults;
mod fixtures;
mod in_place;
mod kill;
mod memory;
mod owners;
mod pieces;
mod put;
mod recover;
mod resume;
mod scrub;
mod space;
mod stage;
mod thin;
mod volumes;
