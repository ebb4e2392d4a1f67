//! Moves content between a user's files and a node, with the rights of that user.
#![forbid(unsafe_code)]

mod beneath;
pub mod chains;
pub mod get;
pub mod imported;
pub mod mount;
pub mod policy_pins;
pub mod put;
pub mod readers;
pub mod room;
pub mod vm;
