//! Logging to standard error, as text or JSON. Each call site is rate-limited, and the number of suppressed
//! lines is reported before its next line.

#[cfg(feature = "otlp")]
mod otlp;
pub mod spans;
mod terminal;

use std::collections::HashMap;
use std::fmt;
use std::hash::Hash;
use std::io::IsTerminal as _;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{EnvFilter, ParseError};
use tracing_subscriber::fmt::format::{Format, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer as _, Registry, reload};

use crate::{Log, LogFormat};

/// Maximum number of lines from one call site in each [`WINDOW`].
const MAX_LINES: u32 = 20;
const WINDOW: Duration = Duration::from_secs(10);
/// The crates that `velo-control` is assembled from, without their prefix `velo-`.
const CONTROL_CRATES: [&str; 8] =
    ["authority", "runtime", "origin_client", "core", "http_server", "upstream", "repositories", "endpoints"];
/// The targets that configurations for releases up to 0.16.0 can contain, with their current names.
const RENAMED_TARGETS: [(&str, &str); 8] = [
    ("velo_control::remote", "velo_origin_client"),
    ("velo_control::serving", "velo_http_server"),
    ("velo_remote", "velo_origin_client"),
    ("velo_serving", "velo_http_server"),
    ("velo_proto", "velo_peers"),
    ("velo_names", "velo_paxos"),
    ("velo_client", "velo_context"),
    ("velo_content", "velo_copy"),
];

/// Replaces the filter of the global logger.
static SET_FILTER: OnceLock<Box<dyn Fn(EnvFilter) + Send + Sync>> = OnceLock::new();

/// Installs the global logger, unless one is installed. `service` is the name reported to a collector.
///
/// # Errors
/// Fails if `log.level` is not a valid filter, or if this build cannot use `log.collector`.
pub fn start(service: &'static str, config: &Log) -> Result<(), String> {
    let filter = filter(&config.level).map_err(|error| {
        format!(
            "`log.level = \"{}\"` is not a valid filter ({error}): write a level such as info",
            config.level
        )
    })?;
    // The subscriber would report a failed write with `eprintln!`, which panics if standard error fails.
    let layer = tracing_subscriber::fmt::layer().log_internal_errors(false).with_writer(std::io::stderr);
    let layer = match config.format {
        LogFormat::Text if terminal::columns().is_some() => {
            layer.with_ansi(false).event_format(RateLimited::new(terminal::Terminal::new(), false)).boxed()
        }
        LogFormat::Text => {
            let colours = std::io::stderr().is_terminal() && terminal::allows_colours();
            let format = Format::default().with_target(false).with_ansi(colours);
            layer.with_ansi(colours).event_format(RateLimited::new(format, false)).boxed()
        }
        LogFormat::Json => {
            layer.json().event_format(RateLimited::new(Format::default().json(), true)).boxed()
        }
    };
    let (filter, handle) = reload::Layer::new(filter);
    let _ = SET_FILTER.set(Box::new(move |filter| drop(handle.reload(filter))));
    init(Registry::default().with(layer).with(filter), service, &config.collector)
}

/// Changes the level of the global logger. An invalid level changes nothing, and no loaded configuration has one.
pub fn set_level(level: &str) {
    if let (Some(set_filter), Ok(filter)) = (SET_FILTER.get(), filter(level)) {
        set_filter(filter);
    }
}

/// The filter that `log.level` describes. Spaces are ignored, and the target `velo_control` includes all
/// crates of that service.
pub(crate) fn filter(level: &str) -> Result<EnvFilter, ParseError> {
    let level: String = level.split_whitespace().collect();
    let mut directives = vec![spans::DIRECTIVE.to_owned()];
    for directive in level.split(',') {
        if let Some(rest) = directive.strip_prefix("velo_control").filter(|rest| !rest.contains('{')) {
            for name in CONTROL_CRATES {
                let module = format!("::{name}");
                directives.push(format!("velo_{name}{}", rest.strip_prefix(&module).unwrap_or(rest)));
            }
        }
        for (old, new) in RENAMED_TARGETS {
            directives.extend(
                directive
                    .strip_prefix(old)
                    .filter(|rest| !rest.contains('{'))
                    .map(|rest| format!("{new}{rest}")),
            );
        }
        directives.push(directive.to_owned());
    }
    EnvFilter::try_new(directives.join(","))
}

/// Installs `subscriber` globally, with an exporter if `collector` is set.
fn init<S>(subscriber: S, service: &'static str, collector: &str) -> Result<(), String>
where
    S: Subscriber + for<'a> LookupSpan<'a> + Send + Sync + 'static,
{
    if collector.is_empty() {
        // An existing subscriber stays installed.
        let _ = subscriber.try_init();
        return Ok(());
    }
    #[cfg(feature = "otlp")]
    {
        let _ = subscriber.with(otlp::layer(service, collector)?).try_init();
        Ok(())
    }
    #[cfg(not(feature = "otlp"))]
    Err(format!(
        "`log.collector` needs a {service} that was built with `--features otlp`: rebuild it, or remove the key"
    ))
}

/// Number of lines from one call site in the current window.
struct LineCount {
    since: Instant,
    lines: u32,
}

/// Fixed-window rate limiter, keyed by call site.
#[derive(Default)]
struct RateLimiter<K>(Mutex<HashMap<K, LineCount>>);

impl<K: Eq + Hash> RateLimiter<K> {
    /// Returns `None` to suppress a line, or else the number of lines suppressed before it.
    fn admit(&self, callsite: K, now: Instant) -> Option<u32> {
        let mut counts = self.0.lock();
        let count = counts.entry(callsite).or_insert(LineCount { since: now, lines: 0 });
        let mut suppressed = 0;
        if now.duration_since(count.since) >= WINDOW {
            suppressed = count.lines.saturating_sub(MAX_LINES);
            *count = LineCount { since: now, lines: 0 };
        }
        count.lines += 1;
        (count.lines <= MAX_LINES).then_some(suppressed)
    }
}

/// Applies the rate limit to another event formatter.
struct RateLimited<F> {
    format: F,
    json: bool,
    limiter: RateLimiter<Identifier>,
}

impl<F> RateLimited<F> {
    fn new(format: F, json: bool) -> Self {
        Self { format, json, limiter: RateLimiter(Mutex::default()) }
    }
}

impl<S, N, F> FormatEvent<S, N> for RateLimited<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        // Debug and trace lines are never suppressed.
        if *event.metadata().level() > Level::INFO {
            return self.format.format_event(context, writer, event);
        }
        let Some(suppressed) = self.limiter.admit(event.metadata().callsite(), Instant::now()) else {
            return Ok(());
        };
        if suppressed > 0 {
            let message = format!("lines like the next one were left out: {suppressed}");
            match self.json {
                true => writeln!(
                    writer,
                    "{{\"level\":\"INFO\",\"fields\":{{\"message\":\"{message}\",\"left_out\":{suppressed}}}}}"
                )?,
                false => writeln!(writer, "{message}")?,
            }
        }
        self.format.format_event(context, writer, event)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::sync::Arc;

    use super::*;

    #[derive(Clone, Default)]
    pub(super) struct CapturedOutput(Arc<Mutex<Vec<u8>>>);

    impl CapturedOutput {
        pub(super) fn text(&self) -> String {
            String::from_utf8(self.0.lock().clone()).expect("text")
        }
    }

    impl Write for CapturedOutput {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn the_target_of_the_control_service_includes_its_layers() {
        let level = "warn,velo_control=info,velo_control::imports=debug,velo_control::remote=debug";
        let subscriber = Registry::default().with(filter(level).expect("a valid filter"));
        tracing::subscriber::with_default(subscriber, || {
            assert!(tracing::event_enabled!(target: "velo_core::names", Level::INFO));
            assert!(!tracing::event_enabled!(target: "velo_core::names", Level::DEBUG));
            assert!(tracing::event_enabled!(target: "velo_upstream::imports::list", Level::DEBUG));
            assert!(tracing::event_enabled!(target: "velo_origin_client::read", Level::DEBUG));
            assert!(!tracing::event_enabled!(target: "velod", Level::INFO));
        });
    }

    #[test]
    fn the_targets_of_earlier_releases_select_the_renamed_crates() {
        let filter = filter("warn,velo_names=debug,velo_serving::guard=info").expect("a valid filter");
        tracing::subscriber::with_default(Registry::default().with(filter), || {
            assert!(tracing::event_enabled!(target: "velo_paxos::replica", Level::DEBUG));
            assert!(tracing::event_enabled!(target: "velo_http_server::guard", Level::INFO));
            assert!(!tracing::event_enabled!(target: "velo_http_server::content", Level::INFO));
        });
    }

    #[test]
    fn filter_sets_levels_per_target() {
        let filter = filter("warn, velod=debug,velod::session=error,[job{id=1}]=trace").expect("a filter");
        tracing::subscriber::with_default(Registry::default().with(filter), || {
            assert!(tracing::event_enabled!(target: "velo_control", Level::WARN));
            assert!(!tracing::event_enabled!(target: "velo_control", Level::INFO));
            assert!(tracing::event_enabled!(target: "velod::engine", Level::DEBUG));
            assert!(!tracing::event_enabled!(target: "velod::session::dial", Level::WARN));
            let _job = tracing::info_span!("job", id = 1).entered();
            assert!(tracing::event_enabled!(target: "velo_control", Level::TRACE));
        });
    }

    #[test]
    fn repeated_lines_are_rate_limited() {
        let written = CapturedOutput::default();
        let to = written.clone();
        let subscriber = tracing_subscriber::fmt()
            .event_format(RateLimited::new(Format::default().with_ansi(false), false))
            .with_writer(move || to.clone())
            .finish();
        tracing::subscriber::with_default(subscriber, || {
            for number in 0..1000 {
                tracing::warn!(number, "the same again");
            }
            tracing::warn!("something else");
        });
        let text = written.text();
        assert_eq!(text.matches("the same again").count(), MAX_LINES as usize, "{text}");
        assert!(text.contains("number=0") && text.contains("something else"));
    }

    #[test]
    fn the_next_line_reports_the_suppressed_count() {
        let limiter = RateLimiter::default();
        let now = Instant::now();
        let written = (0..100).filter(|_| limiter.admit("here", now).is_some()).count();
        assert_eq!(written, MAX_LINES as usize);
        assert_eq!(limiter.admit("there", now), Some(0));
        assert_eq!(limiter.admit("here", now + WINDOW), Some(100 - MAX_LINES));
        assert_eq!(limiter.admit("here", now + WINDOW), Some(0));
    }

    #[cfg(not(feature = "otlp"))]
    #[test]
    fn a_collector_without_the_feature_is_refused() {
        let log = Log { collector: "http://127.0.0.1:4318/v1/logs".into(), ..Log::default() };
        assert!(start("velod", &log).expect_err("otlp is disabled").contains("--features otlp"));
    }

    /// The only test that installs a global subscriber.
    #[cfg(feature = "otlp")]
    #[test]
    fn a_collector_receives_the_log() {
        use std::io::Read as _;
        let collector = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}/v1/logs", collector.local_addr().expect("its address"));
        start("velod", &Log { collector: url, ..Log::default() }).expect("valid collector URL");
        tracing::info!(bytes = 7, "something to be told");
        let (mut connection, _) = collector.accept().expect("exporter connects");
        let mut received = Vec::new();
        let mut part = [0; 4096];
        while !received.windows(20).any(|bytes| bytes == b"something to be told") {
            let count = connection.read(&mut part).expect("read request");
            assert!(count > 0, "log line not received: {}", String::from_utf8_lossy(&received));
            received.extend_from_slice(&part[..count]);
        }
        assert!(received.starts_with(b"POST /v1/logs"));
    }

    #[test]
    fn an_invalid_level_is_refused() {
        let log = Log { level: "velod=loud".into(), ..Log::default() };
        assert!(start("velod", &log).expect_err("no level").contains("velod=loud"));
    }
}
