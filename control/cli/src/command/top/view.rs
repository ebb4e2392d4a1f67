//! Renders one frame of `velo top`.

use std::collections::BTreeMap;

use velo_api::{CauseKind, JobPhase, LiveSnapshot, MemberSummary, Sample, Severity, Transfer, TransferKind};
use velo_context::output;
use velo_context::table::{lay_out, wrap};
use velo_order::Order as _;
use velo_peers::refs::is_internal;

use super::paint::{Colour, Paint};
use crate::command::stat::short_node_id;

/// Maximum number of peers to display, busiest first.
const MAX_PEERS: usize = 20;
/// Time for which a finished transfer stays visible.
const FINISHED_VISIBLE_MS: u64 = 60_000;
/// Number of the newest finished transfers that stay visible regardless of their age.
const MIN_FINISHED: usize = 3;
/// Completed unnamed transfers below this size are counted but not listed.
const SMALL_BYTES: u64 = 1_000_000;

/// The data of one frame.
pub struct View {
    pub snapshot: LiveSnapshot,
    pub members: Vec<MemberSummary>,
    /// Throughput history, oldest first.
    pub samples: Vec<Sample>,
}

/// Bytes per second by fabric, `sent` or `received`.
fn rates<'a>(sample: &'a Sample, name: &str) -> &'a BTreeMap<String, u64> {
    if name == "sent" { &sample.sent } else { &sample.received }
}

pub fn format_rate(bytes: u64) -> String {
    if bytes == 0 { "-".to_owned() } else { format!("{}/s", output::bytes(bytes)) }
}

/// Draws `values` as `columns` bars that span `window` samples. Each bar shows the maximum of its interval.
pub fn sparkline(values: &[u64], columns: usize, window: usize) -> String {
    const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let peak = values.iter().max().copied().unwrap_or(0).max(1);
    let bar = |column: usize| {
        // Align the newest value with the last column.
        let at = |column: usize| (values.len() + column * window / columns).saturating_sub(window);
        let highest = values[at(column)..at(column + 1)].iter().max().copied();
        highest.map_or(' ', |value| BARS[(value as u128 * 7).div_ceil(peak.into()) as usize])
    };
    (0..columns).map(bar).collect()
}

pub fn format_problem(severity: Severity, text: &str, columns: usize, paint: Paint) -> String {
    let (name, colour) = match severity {
        Severity::Error => ("error", Colour::Bad),
        Severity::Warning => ("warning", Colour::Warning),
        Severity::Note => ("note", Colour::Dim),
    };
    let wrapped = wrap(&format!("{name:<9} {text}"), columns);
    wrapped.replacen(name, &paint.text(colour, name), 1)
}

/// Shortens an id, and leaves a name or a URL as it is.
pub fn format_title(content: &str) -> String {
    match content.split_once(':') {
        Some(("blob", _)) => format!("file {}", output::id(content)),
        Some(("tree", _)) => format!("directory {}", output::id(content)),
        _ => content.to_owned(),
    }
}

fn has_ended(transfer: &Transfer) -> bool {
    !transfer.state.is_active()
}

/// Returns the current rate in bytes per second, or the average if the transfer has ended.
fn speed(transfer: &Transfer) -> u64 {
    if has_ended(transfer) {
        transfer.received_bytes * 1000 / transfer.elapsed_ms.max(1)
    } else {
        transfer.bytes_per_s
    }
}

/// Returns whether `later` replaces the row of `earlier`, which has the same name. A small transfer does not
/// replace a larger one, because it is usually a step of the same command, such as fetching a file table.
fn replaces(later: &Transfer, earlier: &Transfer) -> bool {
    if !has_ended(earlier) {
        return !has_ended(later) && later.total_bytes >= earlier.total_bytes;
    }
    let is_small = later.received_bytes < SMALL_BYTES.min(earlier.received_bytes);
    !(is_small && later.state == JobPhase::Complete && earlier.state == JobPhase::Complete)
}

/// Names the other end of a transfer, and its limit.
fn describe(transfer: &Transfer) -> String {
    let caller = transfer.caller.as_deref().unwrap_or_default();
    let end = match transfer.kind {
        TransferKind::Job | TransferKind::Import => format_sources(transfer),
        TransferKind::Download => format!("read by {caller}"),
        TransferKind::Upload => caller.to_owned(),
    };
    match transfer.cause.as_ref().filter(|cause| cause.kind != CauseKind::Unknown) {
        // The measurement does not fit the column.
        Some(cause) => format!("{end} ({})", cause.kind.name().replace('_', " ")).trim_start().to_owned(),
        None => end,
    }
}

/// The names of a transfer's sources, or their number if the names do not fit on one line. The table of nodes
/// has their rates.
fn format_sources(transfer: &Transfer) -> String {
    const COLUMNS: usize = 18;
    let names = transfer.from.join(", ");
    if transfer.from.len() > 1 && names.chars().count() > COLUMNS {
        return output::count(transfer.sources, "node");
    }
    names
}

/// Selects one transfer per name to display. Also returns the number of small or internal transfers.
fn visible_transfers(transfers: &[Transfer], now_ms: u64) -> (Vec<&Transfer>, usize) {
    let mut by_name: BTreeMap<_, &Transfer> = BTreeMap::new();
    let mut hidden_count = 0;
    let mut in_order: Vec<&Transfer> = transfers.iter().collect();
    in_order.order_by_key(|transfer| transfer.job);
    for transfer in in_order {
        let has_name = !transfer.what.starts_with("blob:") && !transfer.what.starts_with("tree:");
        let small = transfer.state == JobPhase::Complete && transfer.total_bytes < SMALL_BYTES && !has_name;
        if small || is_internal(&transfer.what) {
            hidden_count += 1;
            continue;
        }
        let best = by_name.entry((&transfer.what, transfer.kind as u8)).or_insert(transfer);
        if replaces(transfer, best) {
            *best = transfer;
        }
    }
    let mut visible: Vec<&Transfer> = by_name.into_values().collect();
    visible.order_by_key(|transfer| (has_ended(transfer), std::cmp::Reverse(transfer.job)));
    let mut finished = 0;
    visible.retain(|transfer| {
        finished += usize::from(has_ended(transfer));
        finished <= MIN_FINISHED || transfer.job + transfer.elapsed_ms + FINISHED_VISIBLE_MS >= now_ms
    });
    (visible, hidden_count)
}

impl View {
    /// Renders the frame for a terminal with `columns` columns.
    pub fn text(&self, columns: usize, paint: Paint) -> String {
        let Self { snapshot, samples, .. } = self;
        let mut text = format!(
            "{}  {} of {} up, store {}, {} free\n\n",
            paint.text(Colour::Bold, &snapshot.name),
            snapshot.members_up,
            output::count(snapshot.members, "node"),
            output::bytes(snapshot.store_used_bytes),
            output::bytes(snapshot.store_free_bytes)
        );
        for name in ["received", "sent"] {
            let history: Vec<u64> = samples.iter().map(|sample| rates(sample, name).values().sum()).collect();
            let now = rates(&snapshot.rates, name);
            let rate_text = format!(
                "{:>10}  peak {:>10}",
                format_rate(now.values().sum()),
                format_rate(history.iter().max().copied().unwrap_or(0))
            );
            let bar_columns = columns.saturating_sub(10 + 2 + rate_text.len()).clamp(8, super::SAMPLES);
            let bars = paint.text(Colour::Active, &sparkline(&history, bar_columns, super::SAMPLES));
            text += &format!("{name:<9} {bars}  {rate_text}\n");
            if now.len() > 1 {
                let parts: Vec<String> =
                    now.iter().map(|(fabric, bytes)| format!("{fabric} {}", format_rate(*bytes))).collect();
                text += &format!("{:<9} {}\n", "", parts.join(", "));
            }
        }
        text += &paint.text(Colour::Dim, &format!("{:<9} the last 5 minutes; --cluster shows all nodes", ""));
        text += "\n";
        for problem in &snapshot.problems {
            text += &format_problem(problem.severity, &problem.text, columns, paint);
        }
        self.render_transfers(&mut text, columns, paint);
        self.render_peers(&mut text, columns);
        text
    }

    fn render_transfers(&self, text: &mut String, columns: usize, paint: Paint) {
        let now_ms = self.snapshot.rates.at_ms;
        let (visible, hidden_count) = visible_transfers(&self.snapshot.transfers, now_ms);
        if !visible.is_empty() {
            let rows = visible.iter().map(|transfer| {
                let percent = (transfer.done_bytes * 100).checked_div(transfer.total_bytes).unwrap_or(0);
                let ended_ms = now_ms.saturating_sub(transfer.job + transfer.elapsed_ms);
                let (colour, state, time) = match transfer.state {
                    JobPhase::Running => {
                        let left = transfer.left_s.map(|left| format!("{} left", output::duration(left)));
                        (Colour::Active, format!("{percent} %"), left.unwrap_or_default())
                    }
                    JobPhase::Waiting => (Colour::Warning, "waiting".to_owned(), String::new()),
                    JobPhase::Complete => (
                        Colour::Good,
                        "done".to_owned(),
                        format!("{} ago", output::duration(ended_ms / 1000)),
                    ),
                    other => {
                        (Colour::Bad, other.to_string(), format!("{} ago", output::duration(ended_ms / 1000)))
                    }
                };
                let label = format_title(&transfer.what);
                let from = transfer.error.clone().unwrap_or_else(|| describe(transfer));
                let size = output::bytes(transfer.total_bytes);
                vec![label, size, paint.text(colour, &state), format_rate(speed(transfer)), time, from]
            });
            let rows: Vec<Vec<String>> = rows.collect();
            *text += "\n";
            *text += &lay_out(
                &["transfer", "size", "state", "speed", "time", "from"],
                &[1, 3],
                &rows,
                Some(columns),
            );
        }
        if hidden_count > 0 {
            let hidden_count = output::count(hidden_count as u64, "small or internal transfer");
            *text += &paint.text(Colour::Dim, &format!("and {hidden_count}"));
            *text += "\n";
        }
    }

    fn render_peers(&self, text: &mut String, columns: usize) {
        let mut links: Vec<_> = self.snapshot.links.iter().collect();
        links.order_by_key(|link| std::cmp::Reverse(link.received + link.sent));
        if links.is_empty() {
            return;
        }
        let rows = links.iter().take(MAX_PEERS).map(|link| {
            let name = self.members.iter().find(|member| member.node == link.node);
            let name =
                name.map_or_else(|| short_node_id(&link.node).to_owned(), |member| member.name.clone());
            let rtt = link.rtt_us.map_or("-".to_owned(), |us| format!("{:.2} ms", us as f64 / 1000.0));
            let retries =
                link.loss_ppm.map_or("-".to_owned(), |ppm| format!("{:.2} %", ppm as f64 / 10_000.0));
            vec![name, format_rate(link.received), format_rate(link.sent), link.fabric.clone(), rtt, retries]
        });
        *text += "\n";
        let rows: Vec<Vec<String>> = rows.collect();
        let headings = ["node", "from it", "to it", "fabric", "round trip", "retries"];
        *text += &lay_out(&headings, &[1, 2, 4, 5], &rows, Some(columns));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_000_000_000;

    fn transfer(label: &str, state: JobPhase, total_bytes: u64, ended_ago_ms: u64) -> Transfer {
        Transfer {
            job: NOW_MS - ended_ago_ms - 2000,
            what: label.to_owned(),
            state,
            error: None,
            total_bytes,
            done_bytes: total_bytes,
            bytes_per_s: 0,
            left_s: None,
            elapsed_ms: 2000,
            sources: 1,
            received_bytes: total_bytes,
            from: vec!["node1".to_owned()],
            ..Transfer::default()
        }
    }

    #[test]
    fn bars_end_with_the_newest_value() {
        assert_eq!(sparkline(&[0, 7], 4, 4), "  ▁█");
        assert_eq!(sparkline(&[1, 7, 0, 0], 2, 4), "█▁");
        assert_eq!(sparkline(&[], 3, 4), "   ");
    }

    #[test]
    fn finished_transfers_stay_and_internal_ones_do_not_show() {
        let id = format!("blob:{}", "0123456789abcdef".repeat(4));
        let transfers = [
            transfer("models/x", JobPhase::Complete, 500, 30_000),
            transfer("models/x", JobPhase::Complete, 5_000_000, 20_000),
            transfer("deltas/0/1", JobPhase::Complete, 5_000_000, 10_000),
            transfer(&id, JobPhase::Complete, 500, 10_000),
        ];
        let (visible, hidden_count) = visible_transfers(&transfers, NOW_MS);
        assert_eq!((visible.len(), visible[0].total_bytes, hidden_count), (1, 5_000_000, 2));
        let view = View {
            snapshot: LiveSnapshot {
                name: "node2".to_owned(),
                transfers: transfers.into(),
                ..LiveSnapshot::default()
            },
            members: Vec::new(),
            samples: Vec::new(),
        };
        let text = view.text(80, Paint::none());
        assert!(text.contains("2.50 MB/s") && text.contains("node1") && !text.contains("0123"), "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
    }

    #[test]
    fn old_transfers_are_hidden() {
        let old = |at: u64| transfer(&format!("models/{at}"), JobPhase::Complete, 500, 61_000 + at);
        let transfers: Vec<Transfer> = (0..9).map(old).collect();
        assert_eq!(visible_transfers(&transfers, NOW_MS).0.len(), MIN_FINISHED);
    }
}
