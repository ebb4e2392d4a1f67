//! What was released goes on working: commands, answers, routes, metrics, the configuration, data
//! directories, and nodes of the last release in one cluster with those of this tree.
//!
//! Each folder here describes a release; docs/development.md says how one is added.

mod answers;
mod archive;
mod commands;
mod directory;
mod exit_statuses;
mod failures;
mod format_2;
mod join_secret;
mod manual;
mod mixed;
mod names;
mod outdated;
mod packs;
mod policies;
mod records;
mod released;
mod responses;
mod surface;
mod teams;
mod tokens;
mod uploads;

use std::path::Path;

fn text(path: &Path) -> &str {
    path.to_str().expect("a path in UTF-8")
}
