//! Tests of the local socket: its client, frames and released messages.

mod client;
mod frames;
mod golden;
