//! Writes tables, JSON, progress lines and prompts.

pub use crate::escape::escape_control;
use crate::failure::Failure;
use clap::ValueEnum;
use comfy_table::{Table, presets};
use serde::Serialize;
use std::io::{ErrorKind, IsTerminal, Write};
use std::time::{Duration, Instant};

/// The minimum interval between redraws of a [`Meter`].
const METER_INTERVAL: Duration = Duration::from_millis(250);

/// The output format of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable text
    Table,
    /// JSON with stable field names
    Json,
}

/// Writes `text` and a newline to standard output, with terminal control characters escaped.
pub fn line(text: impl AsRef<str>) -> Result<(), Failure> {
    write(format_args!("{}\n", escape_control(text.as_ref())))
}

/// Writes each of `lines` with [`one_line`].
pub fn lines(lines: &[String]) -> Result<(), Failure> {
    lines.iter().try_for_each(one_line)
}

/// Writes `text` as exactly one line, escaping any line breaks in it.
pub fn one_line(text: impl AsRef<str>) -> Result<(), Failure> {
    line(limits::one_line(text.as_ref()))
}

/// Reports a completed step. With JSON output, the text goes to standard error.
pub fn step(format: Format, text: impl AsRef<str>) -> Result<(), Failure> {
    if format == Format::Table {
        return one_line(text);
    }
    eprintln!("{}", limits::one_line(text.as_ref()));
    Ok(())
}

/// Prints the JSON result of a command that reports through [`step`].
pub fn changed(format: Format, changed: bool) -> Result<(), Failure> {
    match format {
        Format::Json => json(&proto::control::Change { changed }),
        Format::Table => Ok(()),
    }
}

/// Clears the terminal.
pub fn clear_screen() -> Result<(), Failure> {
    // Move the cursor home, and clear to the end of the screen.
    write(format_args!("\x1b[H\x1b[J"))
}

fn write(text: std::fmt::Arguments<'_>) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    match out.write_fmt(text).and_then(|()| out.flush()) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Err(Failure::OutputClosed),
        Err(error) => Err(Failure::local(format!(
            "could not write to standard output: {error}"
        ))),
    }
}

/// Prints `value` as JSON over several lines.
pub fn json(value: &impl Serialize) -> Result<(), Failure> {
    line(serde_json::to_string_pretty(value).map_err(not_json)?)
}

/// Prints `value` as JSON on one line, for streams.
pub fn json_line(value: &impl Serialize) -> Result<(), Failure> {
    line(serde_json::to_string(value).map_err(not_json)?)
}

fn not_json(error: serde_json::Error) -> Failure {
    Failure::local(format!("could not format the response as JSON: {error}"))
}

/// Prints rows under their headings.
pub fn table(headings: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> Result<(), Failure> {
    line(format_table(headings, rows))
}

/// Returns the width of the terminal that standard output goes to.
pub fn terminal_width() -> Option<usize> {
    terminal_size::terminal_size_of(std::io::stdout()).map(|(width, _)| usize::from(width.0))
}

/// Like [`table`], but omits the `optional` columns, in this order, until the others fit a terminal.
pub fn fitted_table(
    headings: &[&str],
    optional: &[&str],
    rows: impl IntoIterator<Item = Vec<String>>,
) -> Result<(), Failure> {
    let (text, omitted) = fit(
        headings,
        optional,
        rows.into_iter().collect(),
        terminal_width().unwrap_or(usize::MAX),
    );
    line(text)?;
    if !omitted.is_empty() {
        eprintln!("(a wider terminal or -o json also shows {})", omitted.join(", "));
    }
    Ok(())
}

/// Returns the table, and the columns that it lacks.
fn fit<'a>(
    headings: &[&str],
    optional: &'a [&'a str],
    rows: Vec<Vec<String>>,
    width: usize,
) -> (String, &'a [&'a str]) {
    for count in 0..optional.len() {
        let omitted = &optional[..count];
        let text = format_without(headings, &rows, omitted);
        if headings_fit(&text, width) {
            return (text, omitted);
        }
    }
    (format_without(headings, &rows, optional), optional)
}

/// Formats a table without the columns whose headings are in `omitted`.
fn format_without(headings: &[&str], rows: &[Vec<String>], omitted: &[&str]) -> String {
    let kept = Vec::from_iter(headings.iter().copied().filter(|it| !omitted.contains(it)));
    let cells = |row: &Vec<String>| {
        row.iter()
            .zip(headings)
            .filter(|(_, it)| kept.contains(it))
            .map(|(cell, _)| cell.clone())
            .collect()
    };
    format_table(&kept, rows.iter().map(cells))
}

/// Measures only the line of headings, because the last column is free text, which may continue on the next line.
fn headings_fit(table: &str, width: usize) -> bool {
    const SPACE_FOR_LAST_COLUMN: usize = 12;
    let headings = table.lines().next();
    headings.is_none_or(|line| line.chars().count() + SPACE_FOR_LAST_COLUMN <= width)
}

/// Formats rows as aligned columns under their headings.
pub fn format_table(headings: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_header(headings.iter().copied());
    for row in rows {
        table.add_row(row.iter().map(|cell| limits::one_line(cell)).collect::<Vec<_>>());
    }
    // Remove the padding before the first column and after the last.
    let text = table.to_string();
    let lines: Vec<&str> = text
        .lines()
        .map(|line| line.strip_prefix(' ').unwrap_or(line).trim_end())
        .collect();
    lines.join("\n")
}

/// Formats a value, or `-` if it is unknown.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Returns the text, or `-` if it is empty.
pub fn text_or_dash(text: &str) -> String {
    if text.is_empty() {
        "-".to_owned()
    } else {
        text.to_owned()
    }
}

/// Formats a byte count in a suitable unit, with 1 kB = 1024 bytes.
pub fn bytes(count: u64) -> String {
    units::Size(count).to_string()
}

/// A progress line on standard error. It is shown only on a terminal.
pub struct Meter {
    name: String,
    /// The latest text, and the time of the last redraw.
    last: Option<(String, Instant)>,
}

impl Meter {
    pub fn new(name: &str) -> Meter {
        Meter {
            name: name.to_owned(),
            last: None,
        }
    }

    /// Updates the text. The line is redrawn at most once per `METER_INTERVAL`.
    pub fn update(&mut self, text: String) {
        let last_redraw = match &self.last {
            Some((_, at)) if at.elapsed() < METER_INTERVAL => *at,
            _ => {
                self.write(&text);
                Instant::now()
            }
        };
        self.last = Some((text, last_redraw));
    }

    fn write(&self, text: &str) {
        if std::io::stderr().is_terminal() {
            eprint!("\r\x1b[K{}: {}", escape_control(&self.name), escape_control(text));
        }
    }
}

impl Drop for Meter {
    /// Draws the latest text and ends the line, so that later output starts below it.
    fn drop(&mut self) {
        if let Some((text, _)) = &self.last
            && std::io::stderr().is_terminal()
        {
            self.write(text);
            eprintln!();
        }
    }
}

/// Warns on standard error that `operation` empties unlogged tables. Call it before [`confirm`].
///
/// The warning is unconditional: the primary may be unreachable, and a scheduled operation affects future tables too.
pub fn warn_unlogged(operation: &str) {
    eprintln!("warning: any unlogged tables will be empty after {operation}");
}

/// Prompts for confirmation on standard error, unless `yes` is set.
///
/// # Errors
/// Fails if the user declines, or if standard input is not a terminal.
pub fn confirm(question: &str, yes: bool) -> Result<(), Failure> {
    if yes {
        return Ok(());
    }
    if !std::io::stdin().is_terminal() {
        return Err(Failure::usage(format!(
            "cannot prompt for confirmation without a terminal; use --yes to confirm:\n  {question}"
        )));
    }
    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    match std::io::stdin().read_line(&mut answer) {
        Ok(_) if matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes") => Ok(()),
        Ok(_) | Err(_) => Err(Failure::Declined),
    }
}

/// Quotes `text` for a command that the user will paste into a shell, unless it needs no quotes.
pub fn shell_word(text: &str) -> String {
    match text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "/._-:,".contains(c))
    {
        true => text.to_owned(),
        false => pg_quote::shell_word(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn formats_bytes_with_suitable_unit() {
        for (count, text) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1.0 kB"),
            (1_600_000, "1.5 MB"),
            (16 << 30, "16.0 GB"),
            (u64::MAX, "16383.9 PB"),
        ] {
            assert_eq!(bytes(count), text);
        }
    }

    #[test]
    fn a_line_break_in_a_cell_adds_no_row() {
        let table = format_table(&["TAGS"], [vec!["a\nb".to_owned()]]);
        assert_eq!(table.lines().count(), 2, "{table}");
    }

    #[test]
    fn optional_columns_are_omitted_in_order_until_the_table_fits() {
        let (headings, optional) = (["ID", "FIRST", "SECOND", "NOTE"], ["SECOND", "FIRST"]);
        let row = ["a", "b", "c", "d"].map(|letter| letter.repeat(30));
        for (width, expected) in [(200, "abcd"), (100, "abd"), (60, "ad"), (10, "ad")] {
            let (text, omitted) = fit(&headings, &optional, vec![row.to_vec()], width);
            let shown = String::from_iter("abcd".chars().filter(|letter| text.contains(*letter)));
            assert_eq!(shown, expected, "{width}:\n{text}");
            assert_eq!(omitted, &optional[..headings.len() - expected.len()]);
        }
    }

    proptest! {
        #[test]
        fn output_contains_no_terminal_control_characters(text in mangled::any_text(0..60)) {
            let escaped = escape_control(&text);
            prop_assert!(!escaped.chars().any(|c| c.is_control() && !matches!(c, '\n' | '\t')));
            let json = serde_json::to_string(&text).expect("a string should serialize");
            prop_assert_eq!(serde_json::from_str::<String>(&escape_control(&json)).expect("invalid JSON"), text);
        }

        #[test]
        fn any_number_of_bytes_has_a_unit(count in any::<u64>()) {
            prop_assert!(bytes(count).ends_with('B'));
        }
    }
}
