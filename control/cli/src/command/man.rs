//! `velo man`: the manual, from the same texts as `--help`. `deploy/package` puts it into the packages.

use std::path::PathBuf;

use anyhow::Context;
use velo_context::node::Node;

use crate::{help, reference};

/// Write the manual, one page for each command
#[derive(Debug, clap::Args)]
#[command(hide = true)]
pub struct Man {
    /// Directory for the pages
    folder: PathBuf,
    /// Write the references of commands, keys, metrics and routes in Markdown instead, and the OpenAPI file
    #[arg(long)]
    markdown: bool,
}

impl Man {
    pub fn run(self, _node: &Node) -> anyhow::Result<()> {
        let write = || match self.markdown {
            true => reference::pages()
                .iter()
                .try_for_each(|(name, text)| std::fs::write(self.folder.join(name), text)),
            false => clap_mangen::generate_to(help::command(), &self.folder),
        };
        std::fs::create_dir_all(&self.folder)
            .and_then(|()| write())
            .with_context(|| format!("cannot write the manual to {}", self.folder.display()))
    }
}
