//! Logs to stderr, as text or JSON. `HFCACHE_LOG` takes precedence over `--log`, and that over the
//! configuration. Never log tokens or keys.
//!
//! If stderr is the systemd journal, which records the time itself, lines start with their priority instead.
//! This makes `journalctl -p warning` work.
//!
//! Spans are logged when they end, with their duration. The fields of all enclosing spans follow those of an
//! event, so one request can be found on all nodes by searching for an ID, such as `chunk=c59`.

mod repeats;

pub use repeats::log_counts;

use crate::chart;
use crate::data::config::{LogConfig, LogFormat};
use crate::units::{escape, escape_json};
use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use hfcache_layout::secrets::hide_logins;
use std::ffi::OsString;
use std::fmt;
use std::io::{self, Write};
use std::sync::OnceLock;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::{FmtSpan, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Registry, reload};

const LEVEL_VARIABLE: &str = "HFCACHE_LOG";

/// What libraries log. `raft_inner` logs an error for each message that arrives during a normal stop. Its
/// callers get these errors too, and a real failure of Raft is logged as such.
const LIBRARIES: &str = "warn,openraft=error,openraft::raft::raft_inner=off";

/// Changes the filter while the node runs.
static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();

#[derive(Clone, Debug, Args)]
pub struct LogOptions {
    /// Log level: error, warn, info, debug, trace or a filter; HFCACHE_LOG takes precedence
    #[arg(long, value_name = "LEVEL")]
    log: Option<String>,
    /// Log format
    #[arg(long, value_name = "FORMAT", value_enum)]
    log_format: Option<LogFormat>,
}

impl LogOptions {
    /// Converts back to command-line arguments.
    pub fn arguments(&self) -> Vec<OsString> {
        let format = self.log_format.and_then(|f| Some(f.to_possible_value()?.get_name().to_owned()));
        let both = [("--log", self.log.clone()), ("--log-format", format)];
        both.into_iter().filter_map(|(name, value)| Some([name.into(), value?.into()])).flatten().collect()
    }

    /// Starts logging.
    pub fn start(&self, config: &LogConfig) -> Result<()> {
        let variable = std::env::var(LEVEL_VARIABLE).ok().filter(|v| !v.is_empty());
        let level = variable.as_ref().or(self.log.as_ref()).unwrap_or(&config.level);
        let (filter, handle) = reload::Layer::new(filter(level)?);
        let format = self.log_format.unwrap_or(config.format);
        let layer = tracing_subscriber::fmt::layer()
            .with_writer(move || LogLine(format))
            .with_span_events(FmtSpan::CLOSE)
            .with_ansi(false);
        let layer = match (format, is_journal()) {
            (LogFormat::Text, false) => layer.compact().boxed(),
            (LogFormat::Text, true) => layer.compact().without_time().map_event_format(Prioritised).boxed(),
            (LogFormat::Json, false) => layer.json().flatten_event(true).boxed(),
            (LogFormat::Json, true) => layer.json().flatten_event(true).map_event_format(Prioritised).boxed(),
        };
        let repeats = repeats::LimitRepeats::start().context("start logging")?;
        tracing_subscriber::registry()
            .with(filter)
            .with(repeats)
            .with(layer)
            .try_init()
            .context("start logging")?;
        FILTER.get_or_init(|| handle);
        Ok(())
    }
}

/// Standard error. The log writes each event at once.
struct LogLine(LogFormat);

impl LogLine {
    /// One line without passwords or control characters, whatever the fields of the event contain.
    fn text(&self, event: &str) -> String {
        let event = hide_logins(&chart::reword(event.trim_end()));
        match self.0 {
            LogFormat::Text => escape(&event.replace('\n', " ")) + "\n",
            LogFormat::Json => escape_json(&event) + "\n",
        }
    }
}

impl Write for LogLine {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        io::stderr().write_all(self.text(&String::from_utf8_lossy(event)).as_bytes()).map(|()| event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// Changes the log level until the next start.
pub fn set_level(level: &str) -> Result<()> {
    let filter = filter(level)?;
    FILTER.get().context("logging has not started")?.reload(filter).context("change the log level")
}

/// Whether stderr is the journal: systemd passes its device and inode.
fn is_journal() -> bool {
    let Ok(journal) = std::env::var("JOURNAL_STREAM") else { return false };
    rustix::fs::fstat(std::io::stderr()).is_ok_and(|f| journal == format!("{}:{}", f.st_dev, f.st_ino))
}

/// Prints an error message. In the journal, each of its lines is an error.
pub fn print_error(message: &str) {
    let mark = if is_journal() { "<3>" } else { "" };
    eprintln!("{}", error_text(&chart::reword(message), mark));
}

/// Escapes control characters except line breaks, because messages contain names that other users have chosen.
fn error_text(message: &str, mark: &str) -> String {
    let lines: Vec<String> = hide_logins(message).split('\n').map(escape).collect();
    format!("{mark}hfcache: {}", lines.join(&format!("\n{mark}")))
}

/// Prefixes the lines of another format with their syslog priority.
struct Prioritised<F>(F);

impl<S, N, F> FormatEvent<S, N> for Prioritised<F>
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
        let priority = match *event.metadata().level() {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 6,
            _ => 7,
        };
        write!(writer, "<{priority}>")?;
        self.0.format_event(context, writer, event)
    }
}

/// A plain level applies to hfcache, not to its libraries.
pub fn filter(level: &str) -> Result<EnvFilter> {
    let is_plain = !level.contains(['=', ',']);
    let text = if is_plain { format!("{LIBRARIES},hfcache={level}") } else { level.to_owned() };
    EnvFilter::try_new(text).ok().with_context(|| {
        format!("invalid log level {level:?}: use error, warn, info, debug, trace or a filter")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_has_lines_but_no_other_control_characters() {
        let text = error_text("download \x1b[31mloss\r\u{9b}\nTry again", "<3>");
        assert_eq!(text, "<3>hfcache: download \\u{1b}[31mloss\\r\\u{9b}\n<3>Try again");
    }

    #[test]
    fn an_event_is_one_line_without_secrets() {
        let text = LogLine(LogFormat::Text).text("get a\nINFO \x1b[2J from http://me:sesame@host\n");
        assert_eq!(text, "get a INFO \\u{1b}[2J from http://***@host\n");
        let json = LogLine(LogFormat::Json).text("[\"\u{9b}\",\"http://me:sesame@host\"]\n");
        assert_eq!(json, "[\"\\u009b\",\"http://***@host\"]\n");
    }

    #[test]
    fn levels_and_filters_are_understood_and_nonsense_is_not() {
        for good in ["info", "debug", "info,hfcache_raft=trace", "warn"] {
            filter(good).unwrap();
        }
        assert!(filter("info,=x=y").is_err() && filter("loud").is_err());
    }
}
