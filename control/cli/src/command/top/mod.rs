//! `velo top`: a live view of this node or of the cluster in the terminal.

mod cluster;
mod paint;
mod view;

use std::collections::VecDeque;
use std::io::{IsTerminal, Write};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

use velo_api::{LiveSnapshot, MemberSummary, Overview, OverviewQuery, Sample, routes};
use velo_context::control::Control;
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;

use self::paint::Paint;
use self::view::View;

/// Number of samples in the graphs (five minutes).
const SAMPLES: usize = 150;
/// Interval between two overviews of the cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Width of the output without a terminal.
const DEFAULT_COLUMNS: usize = 80;

/// Show transfers, rates and connections of this node, updated every two seconds until Ctrl-C
///
/// Finished transfers stay visible for at least a minute. NO_COLOR=1 turns colours off.
#[derive(Debug, clap::Args)]
pub struct Top {
    /// Print one snapshot and exit; this is the default with --json and without a terminal
    #[arg(long)]
    once: bool,
    /// Show all nodes: throughput, problems, rollouts, policies, repositories and traffic between zones
    #[arg(long)]
    cluster: bool,
}

/// The data of one update.
enum Frame {
    Node(Box<View>),
    Cluster(Box<Overview>),
}

impl Frame {
    fn text(&self, columns: usize, paint: Paint) -> String {
        match self {
            Self::Node(view) => view.text(columns, paint),
            Self::Cluster(overview) => cluster::text(overview, columns, paint),
        }
    }
}

/// Guard for the terminal's alternate screen. Dropping it restores the normal screen.
struct AlternateScreen;

impl AlternateScreen {
    fn open() -> Self {
        let _ = std::io::stdout().write_all(b"\x1b[?1049h\x1b[?25l");
        Self
    }

    fn show(&self, text: &str, rows: usize) -> std::io::Result<()> {
        let mut out = std::io::stdout().lock();
        out.write_all(b"\x1b[H")?;
        for line in text.lines().take(rows.saturating_sub(1)) {
            write!(out, "{line}\x1b[K\r\n")?;
        }
        out.write_all(b"\x1b[J")?;
        out.flush()
    }
}

impl Drop for AlternateScreen {
    fn drop(&mut self) {
        let _ = std::io::stdout().write_all(b"\x1b[?25h\x1b[?1049l");
        let _ = std::io::stdout().flush();
    }
}

/// Columns and rows of the terminal.
fn terminal_size() -> (usize, usize) {
    let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok().filter(|size| size.ws_col > 0);
    size.map_or((DEFAULT_COLUMNS, 24), |size| (size.ws_col.into(), size.ws_row.into()))
}

impl Top {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let control = node.control()?;
        let terminal = std::io::stdout().is_terminal();
        let live = !self.once && !node.output.json && terminal;
        let paint = Paint::new(terminal);
        let interrupt = Interrupt::catch()?;
        let (events, views) = channel();
        std::thread::spawn(move || {
            let ended = if self.cluster { poll(&control, &events) } else { follow(&control, &events) };
            let _ = events.send(Err(ended.err()));
        });
        let screen = live.then(AlternateScreen::open);
        let mut last = None;
        while !interrupt.is_set() {
            match views.recv_timeout(Duration::from_millis(100)) {
                Ok(Ok(view)) => last = Some((view, (0, 0))),
                // The terminal may have been resized.
                Err(RecvTimeoutError::Timeout) => {}
                Ok(Err(Some(error))) => return Err(error),
                _ => return Err(Failure::unreachable("velo-control has stopped: `velo up` restarts it")),
            }
            let Some((view, drawn_size)) = &mut last else { continue };
            let size = terminal_size();
            match &screen {
                Some(screen) if *drawn_size != size => {
                    screen.show(&view.text(size.0, paint), size.1)?;
                    *drawn_size = size;
                }
                Some(_) => {}
                None => {
                    let text = || view.text(size.0, paint);
                    return match &*view {
                        Frame::Node(view) => node.output.result_with_status(&view.snapshot, None, text),
                        Frame::Cluster(overview) => node.output.result_with_status(overview, None, text),
                    };
                }
            }
        }
        Ok(())
    }
}

/// Requests overviews until the receiver is dropped.
fn poll(control: &Control, views: &Sender<Result<Frame, Option<anyhow::Error>>>) -> anyhow::Result<()> {
    let query =
        || control.send(routes::GetOverview::request(&OverviewQuery { samples: Some(SAMPLES as u16) }));
    while views.send(Ok(Frame::Cluster(Box::new(query()?)))).is_ok() {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Converts live events into views until the receiver is dropped.
fn follow(control: &Control, views: &Sender<Result<Frame, Option<anyhow::Error>>>) -> anyhow::Result<()> {
    let (mut members, mut samples): (Vec<MemberSummary>, VecDeque<Sample>) = Default::default();
    control.follow(routes::WatchLive::request(), None, |event, data| {
        match event {
            "history" => samples = serde_json::from_str(data)?,
            "members" => members = serde_json::from_str(data)?,
            "now" => {
                let snapshot: LiveSnapshot = serde_json::from_str(data)?;
                if samples.back().is_none_or(|last| last.at_ms < snapshot.rates.at_ms) {
                    samples.push_back(snapshot.rates.clone());
                }
                samples.drain(..samples.len().saturating_sub(SAMPLES));
                let view =
                    View { snapshot, members: members.clone(), samples: samples.iter().cloned().collect() };
                return Ok(views.send(Ok(Frame::Node(Box::new(view)))).is_ok());
            }
            _ => {}
        }
        Ok(true)
    })
}
