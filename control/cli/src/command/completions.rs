//! `velo completions`: generates shell completion scripts.

use std::io::Write;

use clap::CommandFactory;
use velo_context::node::Node;

/// Print the completion script for a shell
#[derive(Debug, clap::Args)]
pub struct Completions {
    /// Shell
    shell: clap_complete::Shell,
}

impl Completions {
    pub fn run(self, _node: &Node) -> anyhow::Result<()> {
        let mut text = Vec::new();
        clap_complete::generate(self.shell, &mut crate::Cli::command(), "velo", &mut text);
        match std::io::stdout().write_all(&text) {
            Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
            result => Ok(result?),
        }
    }
}
