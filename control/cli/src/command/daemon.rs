//! `velo daemon`: runs one of the two daemons in this process.

use anyhow::Context;
use rustix::process::{Pid, Signal};
use velo_context::node::Node;

use crate::settings::{Role, watch};

/// Run one of the two daemons, as systemd does (`velo up` runs both)
#[derive(Debug, clap::Subcommand)]
pub enum Daemon {
    /// Run velod, which stores and transfers content
    Data(Parent),
    /// Run velo-control, which manages the cluster and serves the HTTP API
    Control(Parent),
}

/// The supervising process.
#[derive(Debug, clap::Args)]
pub struct Parent {
    /// Exit when this process exits; it must be the parent
    #[arg(long, hide = true, value_name = "PID")]
    with_parent: Option<i32>,
}

impl Parent {
    /// Makes the kernel send SIGTERM to this process when its parent exits.
    pub fn exit_with_parent(&self) -> anyhow::Result<()> {
        let Some(parent) = self.with_parent else { return Ok(()) };
        rustix::process::set_parent_process_death_signal(Some(Signal::TERM))
            .context("cannot set the parent-death signal")?;
        // The parent may have exited before the signal was set up.
        if rustix::process::getppid().map(Pid::as_raw_nonzero).map(i32::from) != Some(parent) {
            anyhow::bail!("the parent process has exited");
        }
        Ok(())
    }
}

impl Daemon {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        match self {
            Self::Data(parent) => {
                parent.exit_with_parent()?;
                velod::run(node.config.clone(), |adapted, reload| watch(node, Role::Data, adapted, reload))
            }
            Self::Control(parent) => {
                parent.exit_with_parent()?;
                velo_control::run(node.config.clone(), |reload| {
                    watch(node, Role::Control, &node.config, reload)
                })
            }
        }
    }
}
