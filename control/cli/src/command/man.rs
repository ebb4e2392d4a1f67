//! `velo man`: the manual, from the same texts as `--help`. `deploy/package` puts it into the packages.

use std::path::PathBuf;

use anyhow::Context;
use clap::CommandFactory;
use velo_client::node::Node;

/// Write the manual, one page for each command
#[derive(Debug, clap::Args)]
#[command(hide = true)]
pub struct Man {
    /// Directory for the pages
    folder: PathBuf,
}

impl Man {
    pub fn run(self, _node: &Node) -> anyhow::Result<()> {
        std::fs::create_dir_all(&self.folder)
            .and_then(|()| clap_mangen::generate_to(crate::Cli::command(), &self.folder))
            .with_context(|| format!("cannot write the manual to {}", self.folder.display()))
    }
}
