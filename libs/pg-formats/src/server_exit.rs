//! Describes why a server stopped, from the postmaster's exit status, the control file and the end of the log.
//!
//! The log may be translated, in CSV or JSON format, or unavailable. The exit status and the control file always give
//! the kind of stop, and the log adds the signal or the `PANIC` message.
//!
//! Invariant: the description is stored in the cluster's history, so it never contains a statement. The only free text
//! that it takes from the log is the redacted message of a `PANIC`, or of the `FATAL` error of the process that failed.

use super::ControlState;
use units::Size;

/// Part of the version string that a server logs at startup. It is never translated.
const STARTUP_MARKER: &str = ", compiled by ";
/// The severity `PANIC` in PostgreSQL's translations. The others keep the English word.
const PANIC_SEVERITIES: [&str; 7] = [
    "PANIC",
    "PANIK",
    "PANICO",
    "PÂNICO",
    "ПАНИКА",
    "ПАНІКА",
    "比致命错误还过分的错误",
];
/// The severity `FATAL`, which most translations keep.
const FATAL_SEVERITIES: [&str; 2] = ["FATAL", "FATALE"];
/// What ends the severity of a record in the `stderr` format.
const SEVERITY_END: &str = ":  ";
/// The kinds of process that PostgreSQL names when one fails.
const PROCESS_KINDS: [&str; 14] = [
    "client backend",
    "server process",
    "checkpointer",
    "background writer",
    "WAL writer",
    "walwriter",
    "WAL receiver",
    "walsender",
    "autovacuum launcher",
    "autovacuum worker",
    "archiver",
    "startup process",
    "background worker",
    "io worker",
];
const MAX_MESSAGE_CHARS: usize = 200;
const SQLSTATE_LEN: usize = 5;
/// Less free space is mentioned, because a full volume also keeps the server from logging its error.
const LOW_SPACE_BYTES: u64 = 96 << 20;

/// How the postmaster ended, as far as the agent knows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PostmasterExit {
    /// It was running until the agent stopped it.
    #[default]
    StoppedByAgent,
    Exited(i32),
    Signaled(i32),
    /// It is gone, but was not a child of this agent.
    Unknown,
}

/// What is known about a server that has stopped.
#[derive(Debug, Clone, Default)]
pub struct ExitEvidence {
    pub exit: PostmasterExit,
    pub control: Option<ControlState>,
    /// The end of the server's log.
    pub log: String,
    /// The free space on the volume of `pg_wal`.
    pub free_bytes: Option<u64>,
}

impl ExitEvidence {
    /// Describes the cause of the stop. Returns `None` if nothing shows that the server had a problem of its own.
    #[must_use]
    pub fn describe(&self) -> Option<String> {
        let lines = self.lines_since_startup();
        let failure = || logged_failure(&lines);
        let request = || lines.iter().copied().find_map(shutdown_request);
        match self.exit {
            PostmasterExit::StoppedByAgent => failure().or_else(request),
            PostmasterExit::Signaled(signal) => Some(format!("the postmaster {}", terminated_by(signal))),
            PostmasterExit::Exited(0) => request().or_else(|| Some(self.unlogged_request())),
            PostmasterExit::Exited(code) => failure().or_else(|| Some(self.unlogged_failure(code))),
            PostmasterExit::Unknown => failure()
                .or_else(request)
                .or_else(|| self.cause_from_control_file()),
        }
    }

    /// Returns the log lines of the server's last run, without those that may quote a statement.
    fn lines_since_startup(&self) -> Vec<&str> {
        let log = self.log.rsplit(STARTUP_MARKER).next().unwrap_or_default();
        // A line that starts with a tab continues a statement.
        log.lines()
            .filter(|line| !line.starts_with('\t') && !quotes_statement(line))
            .collect()
    }

    fn unlogged_failure(&self, code: i32) -> String {
        format!(
            "the postmaster exited with status {code}, as it does after a crash or a fatal error{}",
            self.low_space()
        )
    }

    fn cause_from_control_file(&self) -> Option<String> {
        Some(match self.control? {
            ControlState::ShutDown => self.unlogged_request(),
            _ => format!(
                "the postmaster ended without logging a cause, as it does on SIGKILL{}",
                self.low_space()
            ),
        })
    }

    fn unlogged_request(&self) -> String {
        let mode = match self.control {
            Some(ControlState::ShutDown | ControlState::ShutDownInRecovery) => "a smart or fast",
            Some(_) => "an immediate",
            None => "a",
        };
        format!("{mode} shutdown was requested")
    }

    fn low_space(&self) -> String {
        let free = self.free_bytes.filter(|free| *free < LOW_SPACE_BYTES);
        free.map(|free| format!("; the WAL volume has only {} free", Size(free)))
            .unwrap_or_default()
    }
}

/// Describes the first `PANIC`, or else the process whose failure stopped the server, with its last `FATAL` error.
fn logged_failure(lines: &[&str]) -> Option<String> {
    if let Some(panic) = lines
        .iter()
        .find_map(|line| error_message(line, &PANIC_SEVERITIES))
    {
        return Some(panic);
    }
    // The postmaster logs no further failures after the one that stops it.
    let FailedProcess { pid, description } = lines.iter().copied().rev().find_map(failed_process)?;
    let mut own_lines = lines.iter().rev().filter(|line| has_pid(line, pid));
    match own_lines.find_map(|line| error_message(line, &FATAL_SEVERITIES)) {
        Some(error) => Some(format!("{description} after {error}")),
        None => Some(description),
    }
}

fn quotes_statement(line: &str) -> bool {
    ["STATEMENT:  ", "statement: ", "DETAIL:  "]
        .iter()
        .any(|label| line.contains(label))
}

fn terminated_by(signal: i32) -> String {
    let name = match signal {
        4 => " (SIGILL)",
        6 => " (SIGABRT)",
        7 => " (SIGBUS)",
        9 => " (SIGKILL, which the OOM killer also sends)",
        11 => " (SIGSEGV)",
        _ => "",
    };
    format!("was terminated by signal {signal}{name}")
}

/// A child process whose failure makes the postmaster stop the server.
struct FailedProcess {
    pid: u32,
    description: String,
}

/// Parses the postmaster's message `KIND (PID N) exited with exit code N`, or `KIND (PID N) was terminated by signal N:
/// NAME`. Every translation keeps `(PID N)`.
fn failed_process(line: &str) -> Option<FailedProcess> {
    let (before, rest) = line.split_once("(PID ")?;
    let (pid, rest) = rest.split_once(')')?;
    let pid: u32 = pid.parse().ok()?;
    // In the CSV and JSON formats, a quotation mark ends the message.
    let message = rest.split('"').next()?;
    let kind = PROCESS_KINDS
        .into_iter()
        .find(|kind| before.contains(kind))
        .unwrap_or("server process");
    let how = match message.strip_prefix(" exited with exit code ") {
        Some(code) => describe_exit(kind, code.trim().parse().ok()?)?,
        None => terminated_by(signal_number(message)?),
    };
    Some(FailedProcess {
        pid,
        description: format!("{kind} (PID {pid}) {how}"),
    })
}

/// Describes the exit of a process of this `kind`. Returns `None` if the server keeps running after it.
fn describe_exit(kind: &str, code: u8) -> Option<String> {
    let is_routine = code == 1 && matches!(kind, "background worker" | "archiver");
    (!is_routine).then(|| format!("exited with code {code}"))
}

/// Finds the number in `was terminated by signal N: NAME`. Every translation has it before the colon.
fn signal_number(message: &str) -> Option<i32> {
    let (before_colon, _) = message.split_once([':', '：'])?;
    let mut numbers = before_colon.split(|c: char| !c.is_ascii_digit());
    numbers.find(|digits| !digits.is_empty())?.parse().ok()
}

/// Returns whether `line` has `pid` as a field of its own: as `[PID]` or `[PID-LINE]`, in CSV or in JSON.
fn has_pid(line: &str, pid: u32) -> bool {
    let fields = [("[", "]"), ("[", "-"), (",", ","), ("\"pid\":", ",")];
    fields
        .iter()
        .any(|(before, after)| line.contains(&format!("{before}{pid}{after}")))
}

/// Returns the message of a record in any log format, if it has one of `severities`. The first is the English one.
fn error_message(line: &str, severities: &[&str]) -> Option<String> {
    let has_severity = |text: &str| severities.iter().any(|severity| text.ends_with(severity));
    let message = if line.starts_with('{') {
        let record: serde_json::Value = serde_json::from_str(line).ok()?;
        if !has_severity(record["error_severity"].as_str()?) {
            return None;
        }
        record["message"].as_str()?.to_owned()
    } else if let Some((prefix, message)) = line.split_once(SEVERITY_END)
        && has_severity(prefix)
    {
        message.to_owned()
    } else {
        csv_message(line, severities)?
    };
    let message: String = redact::server_log(&message)
        .chars()
        .take(MAX_MESSAGE_CHARS)
        .collect();
    Some(format!("{}: {message}", severities.first()?))
}

/// Parses `...,SEVERITY,SQLSTATE,"MESSAGE",...`.
fn csv_message(line: &str, severities: &[&str]) -> Option<String> {
    // The same text within a quoted field, or in a record of the `stderr` format, is not a severity.
    let (before, rest) = severities
        .iter()
        .find_map(|it| line.split_once(&format!(",{it},")))?;
    let is_in_quoted_field = before.matches('"').count() % 2 == 1;
    if is_in_quoted_field || before.contains(SEVERITY_END) {
        return None;
    }
    let message = rest.get(SQLSTATE_LEN..)?.strip_prefix(",\"")?;
    // A quotation mark within the field is doubled. NUL stands in for it while the closing one is sought.
    let message = message.replace("\"\"", "\0");
    Some(message.split('"').next()?.replace('\0', "\""))
}

fn shutdown_request(line: &str) -> Option<String> {
    if line.contains("because data directory lock file is invalid") {
        return Some("PostgreSQL shut down because \"postmaster.pid\" was removed or changed".to_owned());
    }
    let modes = [("a", "smart"), ("a", "fast"), ("an", "immediate")];
    let (article, mode) = modes
        .into_iter()
        .find(|(_, mode)| line.contains(&format!("received {mode} shutdown request")))?;
    Some(format!("{article} {mode} shutdown was requested"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use PostmasterExit::{Exited, Signaled, StoppedByAgent, Unknown};

    fn describe(exit: PostmasterExit, log: &str) -> String {
        let evidence = ExitEvidence {
            exit,
            control: Some(ControlState::InProduction),
            log: log.to_owned(),
            free_bytes: None,
        };
        evidence.describe().unwrap_or_default()
    }

    #[test]
    fn names_the_signal_in_any_format_or_language_without_the_statement() {
        for log in [
            "[1] LOG:  server process (PID 7) was terminated by signal 9: Killed\n\
             [1] DETAIL:  Failed process was running: select 'private'",
            "[1] LOG:  Serverprozess (PID 7) wurde von Signal 9 beendet: Getötet",
            r#"t,,,1,,LOG,00000,"client backend (PID 7) was terminated by signal 9: Killed","private",,"#,
            r#"{"message":"client backend (PID 7) was terminated by signal 9: Killed","detail":"private"}"#,
        ] {
            let text = describe(Exited(1), log);
            assert!(
                text.contains("(PID 7) was terminated by signal 9") && !text.contains("private"),
                "{text}"
            );
        }
    }

    #[test]
    fn panic_takes_precedence_over_the_signal_that_follows_it() {
        for record in [
            "[7] PANIC:  could not write \"f\": No space left\n[7] STATEMENT:  private",
            r#"t,"u","d",7,PANIC,53100,"could not write ""f"": No space left",,,"private""#,
            r#"{"error_severity":"PANIC","message":"could not write \"f\": No space left","statement":"private"}"#,
        ] {
            let log =
                format!("{record}\n[1] LOG:  server process (PID 7) was terminated by signal 6: Aborted");
            assert_eq!(
                describe(Exited(1), &log),
                "PANIC: could not write \"f\": No space left"
            );
        }
    }

    #[test]
    fn names_the_last_failed_process_and_its_own_error() {
        let log = "[1] LOG:  background worker \"w\" (PID 5) was terminated by signal 15: Terminated\n\
            [7] FATAL:  could not open file \"f\"\n\
            [77] FATAL:  password authentication failed\n\
            [1] LOG:  checkpointer process (PID 7) exited with exit code 1";
        assert_eq!(
            describe(Exited(1), log),
            "checkpointer (PID 7) exited with code 1 after FATAL: could not open file \"f\""
        );
    }

    #[test]
    fn ignores_earlier_servers_statements_and_routine_exits() {
        for log in [
            "LOG:  server process (PID 7) was terminated by signal 9: Killed\nLOG:  starting 15, compiled by gcc",
            "LOG:  statement: select 'PANIC:  private'",
            "ERROR:  invalid input \"PANIC:  private\"",
            "LOG:  archiver process (PID 7) exited with exit code 1",
            "LOG:  background worker \"launcher\" (PID 7) exited with exit code 1",
        ] {
            assert_eq!(describe(StoppedByAgent, log), "", "{log}");
        }
    }

    #[test]
    fn exit_status_gives_the_kind_of_stop_without_a_log() {
        for (exit, expected) in [
            (Signaled(9), "signal 9"),
            (Exited(0), "immediate shutdown"),
            (Exited(1), "status 1"),
            (Unknown, "without logging"),
        ] {
            assert!(describe(exit, "").contains(expected), "{exit:?}");
        }
        assert!(describe(Exited(0), "LOG:  received fast shutdown request").contains("a fast shutdown"));
    }
}
