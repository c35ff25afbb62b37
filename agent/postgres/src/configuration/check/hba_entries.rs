//! Finds the `pg_hba.conf` entries that PostgreSQL rejects. It queries `pg_hba_file_rules` of an empty cluster in
//! single-user mode, which needs no authentication.

use super::Trial;
use crate::PgError;
use std::io::Write;
use std::process::{Command, Stdio};

/// A row with a type was accepted, and its error is only a warning.
const QUERY: &str = "SELECT line_number || ' ' || error AS refused FROM pg_hba_file_rules \
                     WHERE error IS NOT NULL AND type IS NULL\n";

/// Returns a message for each rejected entry.
pub(super) fn rejected(trial: &Trial, entries: &[String]) -> Result<Vec<String>, PgError> {
    let (data_dir, hba_file) = (trial.dir().join("data"), trial.dir().join("rules"));
    os_account::write(&hba_file, entries.join("\n") + "\n").map_err(PgError::file("write", &hba_file))?;
    let mut initdb = trial.command("initdb");
    initdb.args(["--no-sync", "--auth=peer", "--locale=C", "--encoding=UTF8"]);
    run(initdb.arg("--pgdata").arg(&data_dir), "")?;

    let mut server = trial.command("postgres");
    server.args(["--single", "-F", "-c", "lc_messages=C", "-c"]);
    server.arg(format!("hba_file={}", hba_file.display()));
    let output = run(server.arg("-D").arg(&data_dir).arg("template1"), QUERY)?;
    let messages = output.lines().filter_map(parse_row).filter_map(|(number, why)| {
        let (entry, why) = redact::rejected_line(entries.get(number.checked_sub(1)?)?, why);
        Some(format!("postgres.hba: line {number}, {entry:?}: {why}"))
    });
    Ok(messages.collect())
}

/// Returns the line number and the error in a line such as
/// `1: refused = "3 invalid connection type "hots"" (typeid = 25, ...)`.
fn parse_row(line: &str) -> Option<(usize, &str)> {
    let (_, rest) = line.split_once("refused = \"")?;
    let (text, _) = rest.rsplit_once("\"\t(")?;
    let (number, why) = text.split_once(' ')?;
    Some((number.parse().ok()?, why))
}

/// Runs a program with `input` as its standard input, and returns its standard output.
fn run(command: &mut Command, input: &str) -> Result<String, PgError> {
    let failed = |source| PgError::Process {
        action: "run the PostgreSQL binaries to validate the pg_hba.conf entries".to_owned(),
        source,
    };
    command.env("LC_ALL", "C");
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(failed)?;
    if let Some(mut stdin) = child.stdin.take() {
        // A program that has failed stops reading. Its exit status reports the failure.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output().map_err(failed)?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(failed(std::io::Error::other(
        String::from_utf8_lossy(&output.stderr).trim().to_owned(),
    )))
}
