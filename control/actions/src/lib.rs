//! What the commands of `velo` do: reading directories and images, writing them, and talking to the daemons and to the user.
//!
//! This code runs for every file, so release builds optimise it. The arguments and texts of the commands are in `control/cli`, which is not optimised.
#![forbid(unsafe_code)]

mod beneath;
pub mod control;
pub mod exit;
pub mod get;
pub mod global;
pub mod imported;
mod instance;
pub mod interrupt;
pub mod job;
pub mod mount;
pub mod node;
pub mod output;
pub mod progress;
pub mod put;
pub mod readers;
pub mod table;
pub mod vm;
