//! The log format for a terminal: short times, short ids, and lines that are broken between words.

use std::borrow::Cow;
use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::{Format, Full, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Width of the time and level prefix.
const INDENT: usize = "00:00:00Z ERROR ".len();
const ID_DIGITS: usize = 64;
/// Length of an abbreviated id, as in tables.
const SHORT_DIGITS: usize = 12;

/// The width of the terminal on standard error. None for pipes, files and terminals without a size.
pub(super) fn columns() -> Option<usize> {
    let columns = rustix::termios::tcgetwinsize(std::io::stderr()).ok()?.ws_col;
    (columns > 0).then_some(columns.into())
}

/// Whether the environment allows colours (<https://no-color.org>).
pub(super) fn allows_colours() -> bool {
    std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
        && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
}

/// Writes events for the terminal on standard error.
pub(super) struct Terminal {
    /// Writes the spans, the message and the fields.
    text: Format<Full, ()>,
    colours: bool,
}

impl Terminal {
    pub(super) fn new() -> Self {
        let text = Format::default().without_time().with_level(false).with_target(false).with_ansi(false);
        Self { text, colours: allows_colours() }
    }
}

impl<S, N> FormatEvent<S, N> for Terminal
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut text = String::new();
        self.text.format_event(context, Writer::new(&mut text), event)?;
        let seconds = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let time = format!("{:02}:{:02}:{:02}Z", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
        let level = *event.metadata().level();
        if self.colours {
            let colour = match level {
                Level::ERROR => 31,
                Level::WARN => 33,
                Level::INFO => 32,
                _ => 34,
            };
            write!(writer, "\x1b[2m{time}\x1b[0m \x1b[{colour}m{:>5}\x1b[0m", level.as_str())?;
        } else {
            write!(writer, "{time} {:>5}", level.as_str())?;
        }
        // The user may have resized the terminal.
        write_words(&mut writer, &text, columns().unwrap_or(usize::MAX))
    }
}

/// Writes wrapped text after the prefix. A word that is too long for an indented line, such as a path, is
/// indented less and never split.
fn write_words(writer: &mut Writer<'_>, text: &str, columns: usize) -> fmt::Result {
    let mut used = INDENT - 1;
    for word in text.split_ascii_whitespace().map(abbreviate_id) {
        let width = word.chars().count();
        let mut gap = 1;
        if used + gap + width > columns {
            writeln!(writer)?;
            (used, gap) = (0, INDENT.min(columns.saturating_sub(width)));
        }
        write!(writer, "{:gap$}{word}", "")?;
        used += gap + width;
    }
    writeln!(writer)
}

/// Shortens a field whose value is an id, such as `node=…` or `root=tree:…`.
fn abbreviate_id(word: &str) -> Cow<'_, str> {
    let Some((key, value)) = word.split_once('=') else { return word.into() };
    let value = value.trim_matches('"');
    let digits = value.strip_prefix("blob:").or(value.strip_prefix("tree:")).unwrap_or(value);
    let is_field = key.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
    if is_field && digits.len() == ID_DIGITS && digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return format!("{key}={}", &digits[..SHORT_DIGITS]).into();
    }
    word.into()
}
