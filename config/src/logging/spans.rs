//! The spans of both daemons. Each has an `id` and a name, `what`, and marks all lines of one piece of work.
//!
//! Only a transfer or a download is the parent of another span. Work that outlasts its request thus does not carry that
//! request's span. A caller removes secrets from a name. The log escapes its control characters.
//!
//! The spans have the level `error`, so that they are present on every line. The field is not called `name`, because
//! the JSON format uses that key for the kind of the span.

use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};

use tracing::{Id, Span, error_span};

/// The directive that enables the spans, whichever targets `log.level` selects.
pub(super) const DIRECTIVE: &str = concat!(module_path!(), "=error");
/// Maximum length of a name.
const MAX_NAME_BYTES: usize = 200;
/// Length of an abbreviated id with its kind, as in tables.
const SHORT_ID_BYTES: usize = "tree:".len() + 12;

/// Creates the span of a request from a client, a peer or a local process.
pub fn request(what: &str) -> Span {
    error_span!(parent: None, "request", id = next_id(), what = shorten(what, MAX_NAME_BYTES))
}

/// Creates the span of the import of a URL. `id` is that of its record.
pub fn import(id: u64, url: &str) -> Span {
    error_span!(parent: None, "transfer", id, what = shorten(url, MAX_NAME_BYTES))
}

/// Creates the span of the download of one file, which several callers may share.
pub fn download(url: &str) -> Span {
    error_span!(parent: enclosing_transfer(), "download", id = next_id(), what = shorten(url, MAX_NAME_BYTES))
}

/// Creates the span of velo-control's work for a job.
pub fn transfer(job: u64, roots: &[impl Display]) -> Span {
    error_span!(parent: enclosing_transfer(), "transfer", id = job, what = short_id(roots))
}

/// Creates the span of velod's work for a job.
pub fn job(id: u64, roots: &[impl Display]) -> Span {
    error_span!(parent: None, "job", id, what = short_id(roots))
}

fn next_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

fn enclosing_transfer() -> Option<Id> {
    let current = Span::current();
    current.metadata().filter(|span| ["transfer", "download"].contains(&span.name())).and(current.id())
}

fn short_id(roots: &[impl Display]) -> String {
    roots.first().map(|root| shorten(&root.to_string(), SHORT_ID_BYTES).to_owned()).unwrap_or_default()
}

fn shorten(text: &str, max_bytes: usize) -> &str {
    (0..=max_bytes.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::fmt::format::Format;

    use super::super::terminal::Terminal;
    use super::super::tests::CapturedOutput;
    use super::super::{RateLimited, filter};
    use super::*;

    const ROOTS: [&str; 1] = ["tree:0123456789abcdef"];

    /// Returns the lines of `work` as text, for a terminal, and as JSON.
    fn log(level: &str, work: impl Fn()) -> [String; 3] {
        let outputs: [CapturedOutput; 3] = Default::default();
        let builder = |index: usize| {
            let output = outputs[index].clone();
            let builder = tracing_subscriber::fmt().with_ansi(false).with_writer(move || output.clone());
            builder.with_env_filter(filter(level).expect("a valid filter"))
        };
        let text = RateLimited::new(Format::default().with_target(false), false);
        tracing::subscriber::with_default(builder(0).event_format(text).finish(), &work);
        tracing::subscriber::with_default(builder(1).event_format(Terminal::new()).finish(), &work);
        let json = RateLimited::new(Format::default().json(), true);
        tracing::subscriber::with_default(builder(2).json().event_format(json).finish(), &work);
        outputs.map(|output| output.text())
    }

    #[test]
    fn a_line_has_its_span_at_every_level_and_in_every_format() {
        for level in ["info", "warn", "warn,velo_core=debug", "velo_core=debug"] {
            let [text, terminal, json] = log(level, || {
                job(7, &ROOTS).in_scope(|| tracing::warn!(target: "velo_core", job = 7, "late"))
            });
            let expected = r#"job{id=7 what="tree:0123456789ab"}: late job=7"#;
            assert!(text.contains(expected), "{level}: {text}");
            assert!(Vec::from_iter(terminal.split_whitespace()).join(" ").contains(expected), "{terminal}");
            assert!(json.contains(r#""fields":{"message":"late","job":7},"target":"velo_core""#), "{json}");
            assert!(json.contains(r#""span":{"id":7,"what":"tree:0123456789ab","name":"job"}"#), "{json}");
        }
    }

    #[test]
    fn a_transfer_is_nested_in_an_import_but_not_in_a_request() {
        let [text, ..] = log("info", || {
            let _request = request("GET /").entered();
            transfer(1, &ROOTS).in_scope(|| tracing::warn!(target: "velo_core", "alone"));
            let _import = import(2, "s3://a").entered();
            transfer(3, &ROOTS).in_scope(|| tracing::warn!(target: "velo_core", "nested"));
        });
        assert!(!text.contains("request"), "{text}");
        assert!(text.contains(r#" transfer{id=2 what="s3://a"}:transfer{id=3 "#), "{text}");
    }

    #[test]
    fn a_name_is_short_and_has_no_control_characters() {
        let name = format!("a\n\r\x1b[2J{}", "ä".repeat(1000));
        let [text, _, json] =
            log("info", || request(&name).in_scope(|| tracing::warn!(target: "velo_core", "late")));
        assert!((MAX_NAME_BYTES..2 * MAX_NAME_BYTES).contains(&text.len()), "{text}");
        for line in [text, json] {
            assert!(!line.trim_end().contains(char::is_control), "{line:?}");
        }
    }
}
