//! Turns `repo://NAME@REVISION` into a tree in this node's store.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::Context as _;
use velo_api::{PathFilter, RepositoryAction, RepositoryActionReply, routes};
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_git::RepositoryName;
use velo_object::ObjectId;

/// The prefix of URLs that name a commit.
pub const SCHEME: &str = "repo://";
const INTERRUPT_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the tree of `NAME[@REVISION]`.
pub fn check_out(
    node: &Node,
    commit: &str,
    filter: &PathFilter,
    interrupt: &Interrupt,
) -> anyhow::Result<ObjectId> {
    let (name, revision) = commit.split_once('@').unwrap_or((commit, "HEAD"));
    let name = RepositoryName::from_url_path(name).map_err(|error| Failure::usage(error.to_string()))?;
    let action = RepositoryAction::Checkout { revision: revision.to_owned(), filter: filter.clone() };
    let control = node.control()?;
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        drop(sender.send(control.send_long(routes::RunRepositoryAction::request(name, &action))))
    });
    let reply: RepositoryActionReply = loop {
        match receiver.recv_timeout(INTERRUPT_INTERVAL) {
            Err(RecvTimeoutError::Timeout) => interrupt.check()?,
            reply => break reply??,
        }
    };
    reply.warnings.iter().for_each(|warning| node.output.warn(warning));
    Ok(reply.tree.context("velo-control returned no tree")?.parse()?)
}
