//! `velo profile`: a flame graph of velod.

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use serde_json::json;
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;

/// Record where velod spends its CPU time, and write a flame graph (SVG)
///
/// Run it during a transfer. The graph does not show time spent waiting.
#[derive(Debug, clap::Args)]
pub struct Profile {
    /// Duration in seconds: 1 to 600
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=600))]
    seconds: u32,
    /// File to write
    #[arg(value_name = "FILE", default_value = "velod.svg")]
    into: PathBuf,
}

impl Profile {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let interrupt = Interrupt::catch()?;
        let path = self.into.display().to_string();
        let folder = self.into.parent().filter(|parent| !parent.as_os_str().is_empty());
        let folder = folder.unwrap_or(Path::new("."));
        let file = tempfile::Builder::new().prefix(".velo-profile-").tempfile_in(folder);
        let file = file.with_context(|| format!("cannot write into {}", folder.display()))?;
        let mut velod = node.velod()?;
        let connection = velod.shutdown_handle()?;
        node.output.note(format!("recording velod for {} s…", self.seconds));
        std::thread::scope(|scope| {
            let sampling = scope.spawn(|| velod.profile(self.seconds, file.as_file().as_fd()));
            while !sampling.is_finished() {
                if interrupt.is_set() {
                    // velod stops profiling when the connection closes.
                    let _ = connection.shutdown(std::net::Shutdown::Both);
                }
                std::thread::sleep(Duration::from_millis(50));
            }
            let done = sampling.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            interrupt.check()?;
            anyhow::Ok(done?)
        })?;
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o644);
        file.as_file().set_permissions(mode).with_context(|| path.clone())?;
        file.persist(&self.into).with_context(|| format!("cannot write {path}"))?;
        let result = json!({ "ok": true, "file": path, "seconds": self.seconds });
        node.output.result(&result, || {
            format!("Wrote {path}. Open it in a browser, and click on a frame to enlarge it.")
        })
    }
}
