//! Reduces PostgreSQL's log to the messages about the server's own operation.
//!
//! The log can contain statements, row values and passwords in any message, so searching it for secrets is not enough.
//! Only messages with a known beginning are kept. Of any other, just the time and the severity remain.

/// The beginnings of the messages about startup, recovery, replication, archiving, storage and logins.
const KEPT: &str = include_str!("server_messages.txt");

/// One entry of the log in text format: `PREFIX SEVERITY:  MESSAGE`.
struct Entry<'a> {
    prefix: &'a str,
    severity: &'a str,
    message: &'a str,
}

impl Entry<'_> {
    /// Returns `None` for a continuation line, and for the output of programs such as `archive_command`.
    fn parse(line: &str) -> Option<Entry<'_>> {
        let (head, message) = line.split_once(":  ").filter(|_| !line.starts_with('\t'))?;
        let prefix = head.trim_end_matches(|c: char| c.is_ascii_uppercase());
        // With `log_error_verbosity = verbose`, the message begins with its SQLSTATE.
        let is_sqlstate = |code: &str| code.len() == 5 && code.contains(|c: char| c.is_ascii_digit());
        let message = match message.split_once(": ") {
            Some((code, rest)) if is_sqlstate(code) => rest,
            _ => message,
        };
        Some(Entry {
            prefix,
            severity: &head[prefix.len()..],
            message,
        })
    }

    /// Returns the time and the process ID. `log_line_prefix` can also include text that a client has chosen.
    fn time_and_process(&self) -> String {
        let is_numeric = |word: &str| word.chars().all(|c| c.is_ascii_digit() || "-+:.[]".contains(c));
        let is_zone = |word: &str| word.len() <= 4 && word.chars().all(|c| c.is_ascii_uppercase());
        let words = self.prefix.split_whitespace();
        let words = words.take_while(|word| is_numeric(word) || is_zone(word));
        words.collect::<Vec<_>>().join(" ")
    }
}

/// Returns whether the lines that follow a message say that PL/pgSQL's `RAISE` wrote it.
fn is_raised_by_function(following: &[&str]) -> bool {
    following
        .iter()
        .filter_map(|line| Entry::parse(line))
        .find(|entry| !matches!(entry.severity, "DETAIL" | "HINT"))
        .is_some_and(|entry| entry.severity == "CONTEXT" && entry.message.ends_with(" at RAISE"))
}

/// Returns the entries of `log` that may be shared, followed by the number of omitted lines.
pub(super) fn filter(log: &str) -> String {
    let mut output = String::new();
    let mut omitted = 0_u64;
    // Whether a following DETAIL or HINT belongs to a message that was kept.
    let mut explains_kept = false;
    let lines: Vec<&str> = log.lines().collect();
    for (at, line) in lines.iter().enumerate() {
        let Some(entry) = Entry::parse(line) else {
            omitted += 1;
            continue;
        };
        let is_known = KEPT.lines().any(|start| entry.message.starts_with(start));
        let is_kept = match entry.severity {
            // A client cannot raise a PANIC.
            "PANIC" => true,
            "LOG" | "WARNING" | "ERROR" | "FATAL" => is_known && !is_raised_by_function(&lines[at + 1..]),
            "DETAIL" | "HINT" => explains_kept,
            _ => false,
        };
        // The detail of a failed login quotes the `pg_hba.conf` entry.
        explains_kept = is_kept && !entry.message.contains("authentication failed");
        let message = match entry.severity {
            _ if is_kept => redact::server_log(entry.message),
            "WARNING" | "ERROR" | "FATAL" => redact::MASK.to_owned(),
            _ => {
                omitted += 1;
                continue;
            }
        };
        output += &format!("{} {}:  {message}\n", entry.time_and_process(), entry.severity);
    }
    output + &format!("# {omitted} lines were omitted because they may contain statements or data.\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: &str = "2026-11-20 18:04:05.123 UTC [42]";

    #[test]
    fn keeps_operational_messages_with_their_details() {
        let log = format!(
            "{TIME} LOG:  replication terminated by primary server\n\
             {TIME} DETAIL:  End of WAL reached on timeline 3 at 0/6001C80.\n\
             {TIME} FATAL:  could not write to file \"pg_wal/xlogtemp.7\": No space left on device\n"
        );
        assert!(filter(&log).starts_with(&log), "{}", filter(&log));
    }

    #[test]
    fn hides_whatever_a_client_or_a_command_has_written() {
        for text in [
            "LOG:  statement: ALTER ROLE a\n\tPASSWORD\n\t'MARKER'\n\tLOG:  checkpoint starting: MARKER",
            "LOG:  duration: 1 ms  execute <unnamed>: SELECT $1\nDETAIL:  parameters: $1 = 'MARKER'",
            "ERROR:  invalid input syntax for type integer: \"MARKER\"",
            "ERROR:  duplicate key value violates unique constraint \"k\"\nDETAIL:  Key (a)=(MARKER) already exists.",
            "ERROR:  MARKER\nHINT:  MARKER\nCONTEXT:  COPY t, line 1: \"MARKER\"\nSTATEMENT:  MARKER",
            "ERROR:  could not remove MARKER\nDETAIL:  MARKER\nCONTEXT:  PL/pgSQL function f() line 3 at RAISE",
            "MARKER@db LOG:  checkpoint starting: time",
            "LOG:  parameter \"primary_conninfo\" changed to \"host=a MARKER\"",
            "LOG:  archive command failed with exit code 1\nDETAIL:  The failed archive command was: put MARKER\nMARKER",
            "LOG:  server process (PID 7) was terminated by signal 9\nDETAIL:  Failed process was running: MARKER",
            "FATAL:  password authentication failed for user \"a\"\nDETAIL:  Connection matched line 3: \"x MARKER\"",
        ] {
            let filtered = filter(&format!("{TIME} {text}\n"));
            assert!(!filtered.contains("MARKER"), "{filtered}");
        }
    }
}
