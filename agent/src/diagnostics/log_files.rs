//! Finds PostgreSQL's recent log files, and converts `csvlog` and `jsonlog` to the text format.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Enough for the current file in two formats, the one before it, and the output of a failed start.
const FILES: usize = 4;

/// The fields that are kept: the time, process ID, severity, message, detail and hint. These are their `csvlog`
/// columns, which are the same in all supported versions.
const CSV_COLUMNS: [usize; 6] = [0, 3, 11, 13, 14, 15];
/// The `jsonlog` keys of the same fields.
const JSON_KEYS: [&str; 6] = ["timestamp", "pid", "error_severity", "message", "detail", "hint"];

/// Returns the most recently written files, oldest first.
pub(super) fn recent(data_dir: &Path) -> Vec<PathBuf> {
    let newest_of_all = os_account::server_log::newest(data_dir, |_| true);
    // The default log directory may be another one.
    let newest_in_default_dir = os_account::server_log::newest(data_dir, |_| false);
    let known: Vec<PathBuf> = newest_of_all.into_iter().chain(newest_in_default_dir).collect();
    let mut candidates: Vec<PathBuf> = known
        .iter()
        .filter_map(|path| path.parent())
        .flat_map(logs_in)
        .collect();
    candidates.extend(known);
    let by_time: BTreeSet<(SystemTime, PathBuf)> = candidates
        .into_iter()
        .filter_map(|path| Some((last_write(&path)?, path)))
        .collect();
    let older = by_time.len().saturating_sub(FILES);
    by_time.into_iter().skip(older).map(|(_, path)| path).collect()
}

/// Lists the log files in `directory`, as far as it is readable.
fn logs_in(directory: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(directory) else {
        return Vec::new();
    };
    let paths = entries.flatten().map(|entry| entry.path());
    paths
        .filter(|path| matches!(extension(path), Some("log" | "csv" | "json")))
        .collect()
}

/// Returns when `path` was last written, or `None` if it is empty or not a regular file.
fn last_write(path: &Path) -> Option<SystemTime> {
    let metadata = path.metadata().ok().filter(|it| it.is_file() && it.len() > 0)?;
    metadata.modified().ok()
}

fn extension(path: &Path) -> Option<&str> {
    path.extension()?.to_str()
}

/// Converts `log`, the content of the file `path`. Only the first line of each message, detail and hint remains.
pub(super) fn as_text(path: &Path, log: String) -> String {
    match extension(path) {
        Some("csv") => csv_rows(&log).iter().map(|row| csv_entry(row)).collect(),
        Some("json") => log.lines().map(json_entry).collect(),
        _ => log,
    }
}

fn csv_entry(row: &[String]) -> String {
    entry(CSV_COLUMNS.map(|column| row.get(column).cloned()))
}

fn json_entry(line: &str) -> String {
    let fields: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
    entry(JSON_KEYS.map(|key| match fields.get(key)? {
        serde_json::Value::String(text) => Some(text.clone()),
        other => Some(other.to_string()),
    }))
}

/// Formats the time, process ID, severity, message, detail and hint of one entry.
fn entry(fields: [Option<String>; 6]) -> String {
    let [time, pid, severity, message, detail, hint] = fields.each_ref().map(|field| {
        field
            .as_deref()
            .and_then(|it| it.lines().next())
            .unwrap_or_default()
    });
    let line = |label: &str, text: &str| format!("{time} [{pid}] {label}:  {text}\n");
    let mut lines = line(severity, message);
    for (label, text) in [("DETAIL", detail), ("HINT", hint)] {
        if !text.is_empty() {
            lines += &line(label, text);
        }
    }
    lines
}

/// Splits CSV into rows of fields. A last row without a line break is incomplete, and is omitted.
fn csv_rows(log: &str) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    let mut row = Vec::new();
    let mut field = String::new();
    let mut is_quoted = false;
    let mut characters = log.chars().peekable();
    while let Some(c) = characters.next() {
        match c {
            '"' if is_quoted && characters.next_if_eq(&'"').is_some() => field.push(c),
            '"' => is_quoted = !is_quoted,
            ',' if !is_quoted => row.push(std::mem::take(&mut field)),
            '\n' if !is_quoted => {
                row.push(std::mem::take(&mut field));
                rows.push(std::mem::take(&mut row));
            }
            _ => field.push(c),
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_format_yields_the_same_text() {
        let csv = "12:00,,,7,,,,,,,,FATAL,XX000,\"no \"\"a,b\"\"\nsecond line\",\"why\",,,,,\"SELECT 1\"\n";
        let json = r#"{"timestamp":"12:00","pid":7,"error_severity":"FATAL","message":"no \"a,b\"\nx","detail":"why"}"#;
        for (name, log) in [("a.csv", csv), ("a.json", json)] {
            assert_eq!(
                as_text(Path::new(name), log.to_owned()),
                "12:00 [7] FATAL:  no \"a,b\"\n12:00 [7] DETAIL:  why\n"
            );
        }
    }

    #[test]
    fn a_failed_start_does_not_hide_the_log_before_it() {
        let parent = tempfile::tempdir().unwrap();
        let logs = parent.path().join("data.log");
        std::fs::create_dir(&logs).unwrap();
        for name in ["postgresql-Tue.log", "startup.log", "notes.txt"] {
            std::fs::write(logs.join(name), "text").unwrap();
        }
        let expected = ["postgresql-Tue.log", "startup.log"].map(|name| logs.join(name));
        assert_eq!(recent(&parent.path().join("data")), expected);
    }
}
