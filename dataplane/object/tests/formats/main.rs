//! Tests of the formats through the public API: golden files, round trips and corrupt input.

mod delta;
mod golden;
mod outboard;
mod pack;
mod sample;
mod segments;
mod thin;
mod tree;
