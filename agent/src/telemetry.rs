//! Sets up the agent's logging.

pub mod trace;

use agent_config::{Log, LogFormat};
use std::fmt::Display;
use std::io::{Stderr, Write};
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicBool, Ordering};
use tracing::{Level, Metadata};
use tracing_subscriber::filter::{FilterExt, filter_fn};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::writer::MakeWriterExt;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::{SubscriberInitExt, TryInitError};
use tracing_subscriber::{EnvFilter, Layer};

/// The priority prefixes that the journal reads at the start of a line (sd-daemon(3)).
const CRITICAL: &str = "<2>";
const ERROR: &str = "<3>";
const WARNING: &str = "<4>";
const INFO: &str = "<6>";
const DEBUG: &str = "<7>";

static RAFT_IS_STOPPING: AtomicBool = AtomicBool::new(false);

/// Discards openraft's errors from now on: during its shutdown it logs one for every closed channel. The Raft store
/// logs its own write errors.
pub fn expect_raft_shutdown() {
    RAFT_IS_STOPPING.store(true, Ordering::SeqCst);
}

fn is_logged(event: &Metadata<'_>) -> bool {
    let raft_error = *event.level() == Level::ERROR && event.target().starts_with("openraft");
    !(raft_error && RAFT_IS_STOPPING.load(Ordering::SeqCst))
}

/// Translates the log targets that released versions accepted, for modules that have become crates or have been
/// renamed.
///
/// Each line of `renamed_log_targets.txt` has a released module path and the current one. A submodule is listed after
/// its parent.
fn with_current_targets(directives: &str) -> String {
    // These former modules of `agent` are now crates, such as `agent_api`.
    let crates = [
        "api",
        "archive",
        "config",
        "consensus",
        "fencing",
        "postgres",
        "rollout",
        "upgrade",
    ];
    let directives = crates.iter().fold(directives.to_owned(), |directives, name| {
        directives.replace(&format!("agent::{name}"), &format!("agent_{name}"))
    });
    // Search the list backward, so that a submodule matches before its parent. A match must end where a path segment
    // does.
    let translate = |directive: &str| {
        let mut renamed = include_str!("renamed_log_targets.txt").lines().rev();
        let current = renamed.find_map(|line| {
            let (released, current) = line.split_once(' ')?;
            let rest = directive.trim_start().strip_prefix(released)?;
            (rest.is_empty() || rest.starts_with([':', '=', '['])).then(|| format!("{current}{rest}"))
        });
        current.unwrap_or_else(|| directive.to_owned())
    };
    directives.split(',').map(translate).collect::<Vec<_>>().join(",")
}

/// The reason why logging could not start.
#[derive(Debug, thiserror::Error)]
pub enum LoggingError {
    /// `log.level` is neither a level nor valid tracing directives.
    #[error("log.level: {0}")]
    InvalidLevel(tracing_subscriber::filter::ParseError),
    /// The process already has a logger.
    #[error("could not initialize logging: {0}")]
    Install(TryInitError),
}

/// Starts logging to standard error.
///
/// # Errors
///
/// Fails if `log.level` is neither a level nor valid tracing directives.
pub fn start(log: &Log) -> Result<(), LoggingError> {
    // openraft logs a warning for each unanswered message to a dead peer, many times a second. tokio-postgres logs
    // statements, including their passwords, at debug level.
    let directives = format!(
        "openraft=error,h2=warn,hyper=warn,tonic=warn,tower=warn,tokio_postgres=info,{}",
        with_current_targets(&log.level)
    );
    let filter = EnvFilter::try_new(directives).map_err(LoggingError::InvalidLevel)?;
    let output = Output {
        journal: stderr_is_journal(),
    };
    if output.journal {
        std::panic::set_hook(Box::new(move |panic| output.print(CRITICAL, panic)));
    }
    let output = output.with_filter(is_logged);
    // The logger would report a failed write with `eprintln!`, which panics if the log's volume is full.
    let lines = tracing_subscriber::fmt::layer()
        .log_internal_errors(false)
        .with_writer(output);
    let lines = match log.format {
        LogFormat::Json => lines.json().boxed(),
        LogFormat::Text => lines.with_ansi(false).boxed(),
    };
    let recorded = filter_fn(trace::is_span_of_trace).with_max_level_hint(Level::DEBUG);
    let logged = filter.and(filter_fn(|metadata| !trace::is_span_of_trace(metadata)));
    tracing_subscriber::registry()
        .with(lines.with_filter(logged))
        .with(trace::Recorder.with_filter(recorded))
        .try_init()
        .map_err(LoggingError::Install)
}

/// Prints an error to standard error, bypassing the logger.
pub fn print_error(why: impl Display) {
    let journal = stderr_is_journal();
    Output { journal }.print(ERROR, why);
}

/// Returns whether standard error is connected to the journal.
///
/// `$JOURNAL_STREAM` (systemd.exec(5)) is compared with the actual stream, because a parent process may have redirected
/// it.
#[must_use]
pub fn stderr_is_journal() -> bool {
    let Some(journal_stream) = std::env::var_os("JOURNAL_STREAM") else {
        return false;
    };
    std::fs::metadata("/proc/self/fd/2")
        .is_ok_and(|stream| *journal_stream == *format!("{}:{}", stream.dev(), stream.ino()))
}

/// Standard error. If it is the journal, each line gets a priority prefix.
#[derive(Clone, Copy)]
struct Output {
    journal: bool,
}

impl Output {
    fn print(self, priority: &'static str, text: impl Display) {
        let mut lines = self.lines(priority);
        // There is nowhere to report a failure.
        let _ = lines.write_all(format!("{text}\n").as_bytes());
    }

    fn lines(self, priority: &'static str) -> PriorityPrefix<Stderr> {
        PriorityPrefix {
            priority: if self.journal { priority } else { "" },
            to: std::io::stderr(),
        }
    }
}

impl MakeWriter<'_> for Output {
    type Writer = OneLine<PriorityPrefix<Stderr>>;

    fn make_writer(&self) -> Self::Writer {
        OneLine(self.lines(INFO))
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self::Writer {
        OneLine(self.lines(match *event.level() {
            Level::ERROR => ERROR,
            Level::WARN => WARNING,
            Level::INFO => INFO,
            _ => DEBUG,
        }))
    }
}

/// Keeps each log event on one line. The formatter writes an event in a single call.
struct OneLine<W>(W);

impl<W: Write> Write for OneLine<W> {
    fn write(&mut self, event: &[u8]) -> std::io::Result<usize> {
        let mut line = limits::one_line(String::from_utf8_lossy(event).trim_end_matches('\n'));
        crate::diagnostics::remember(&line);
        line.push('\n');
        self.0.write_all(line.as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.0.flush()
    }
}

/// A writer that prefixes each line with a priority. Each write must consist of complete lines.
struct PriorityPrefix<W> {
    priority: &'static str,
    to: W,
}

impl<W: Write> Write for PriorityPrefix<W> {
    fn write(&mut self, text: &[u8]) -> std::io::Result<usize> {
        if self.priority.is_empty() {
            return self.to.write(text);
        }
        // Use a single write, so that lines from other threads are not interleaved.
        let mut prefixed = Vec::with_capacity(text.len() + 8);
        for line in text.split_inclusive(|byte| *byte == b'\n') {
            prefixed.extend_from_slice(self.priority.as_bytes());
            prefixed.extend_from_slice(line);
        }
        self.to.write_all(&prefixed)?;
        Ok(text.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.to.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_log_targets_still_select_their_modules() {
        assert_eq!(
            with_current_targets("info,agent::postgres=debug,agent::lease=trace"),
            "info,agent_postgres=debug,agent::lease=trace"
        );
        assert_eq!(
            with_current_targets(
                "agent::neighbours::address=debug,agent::archive::push,agent::stopping_x=off"
            ),
            "agent::integrations::vip=debug,agent_archive::wal::push,agent::stopping_x=off"
        );
    }

    fn written(priority: &'static str, text: &str) -> String {
        let mut lines = PriorityPrefix {
            priority,
            to: Vec::new(),
        };
        lines
            .write_all(text.as_bytes())
            .expect("writing to a vector cannot fail");
        String::from_utf8(lines.to).expect("text")
    }

    #[test]
    fn prefixes_each_journal_line_with_priority() {
        assert_eq!(written(ERROR, "a\nb\n"), "<3>a\n<3>b\n");
    }

    #[test]
    fn a_log_event_is_one_line() {
        let mut log = OneLine(Vec::<u8>::new());
        log.write_all(b"paused: a\nb\n").expect("written");
        assert_eq!(log.0, b"paused: a\\nb\n");
    }

    #[test]
    fn omits_prefix_outside_the_journal() {
        assert_eq!(written("", "a\nb\n"), "a\nb\n");
    }
}
