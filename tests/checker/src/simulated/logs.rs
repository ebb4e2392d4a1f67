//! Prints the logs of all nodes, with the virtual time and the node of each line.

use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

use super::host;

struct TimeAndNode;

impl FormatTime for TimeAndNode {
    fn format_time(&self, line: &mut Writer<'_>) -> std::fmt::Result {
        write!(line, "{:9.3}", host::elapsed().as_secs_f64())?;
        host::current_node().map_or(Ok(()), |node| write!(line, " n{node}"))
    }
}

/// Starts printing if `VELO_LOG` has a filter.
pub fn start() {
    if let Ok(filter) = EnvFilter::try_from_env("VELO_LOG") {
        let logs = tracing_subscriber::fmt().with_env_filter(filter).with_timer(TimeAndNode);
        let _ = logs.with_ansi(false).with_writer(std::io::stderr).try_init();
    }
}
