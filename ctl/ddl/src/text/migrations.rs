//! Recognizes how migration tools order their files and mark down migrations, which revert a change. Covers goose,
//! dbmate, sql-migrate, node-pg-migrate, shmig, MyBatis, tern, golang-migrate, sqlx, Diesel, Flyway, yoyo and Sqitch.

use super::{blank, lines};
use std::borrow::Cow;
use std::cmp::Ordering;

/// Comments, in lowercase and without `--`, that start a down migration section.
const DOWN_MARKERS: [&str; 7] = [
    "+goose down",
    "migrate:down",
    "+migrate down",
    "down migration",
    "==== down ====",
    "//@undo",
    "create above / drop below",
];
/// Comments that start an up migration section.
const UP_MARKERS: [&str; 5] = [
    "+goose up",
    "migrate:up",
    "+migrate up",
    "up migration",
    "==== up ====",
];
/// Words that identify a down migration in a file or directory name.
const DOWN_NAMES: [&str; 4] = ["down", "undo", "rollback", "revert"];

/// Returns the script without its down migration sections, and the 1-based lines at which they start. Removed text is
/// replaced with spaces, so offsets and line numbers are preserved.
#[must_use]
pub fn strip_down_sections(script: &str) -> (Cow<'_, str>, Vec<usize>) {
    let mut kept = String::new();
    let mut down_lines = Vec::new();
    let mut in_down_section = false;
    for (number, line) in lines(script).enumerate() {
        if is_marker(line, &DOWN_MARKERS) {
            if !in_down_section {
                down_lines.push(number + 1);
            }
            in_down_section = true;
        } else if is_marker(line, &UP_MARKERS) {
            in_down_section = false;
        }
        if in_down_section {
            kept.push_str(&blank(line));
        } else {
            kept.push_str(line);
        }
    }
    if down_lines.is_empty() {
        (Cow::Borrowed(script), down_lines)
    } else {
        (Cow::Owned(kept), down_lines)
    }
}

/// Returns whether `line` is a comment that begins with one of `marks`, as whole words and in any case.
fn is_marker(line: &str, marks: &[&str]) -> bool {
    let Some(comment) = line.trim_start().strip_prefix("--") else {
        return false;
    };
    let words = comment.trim_matches(|c: char| c == '-' || c.is_whitespace());
    let words = words.split_whitespace().collect::<Vec<_>>().join(" ");
    marks.iter().any(|mark| {
        let starts_with_mark = words
            .get(..mark.len())
            .is_some_and(|begin| begin.eq_ignore_ascii_case(mark));
        // Options may follow: `-- migrate:down transaction:false`.
        starts_with_mark && !words[mark.len()..].starts_with(|c: char| !c.is_whitespace())
    })
}

/// Returns whether a file or directory name denotes a down migration.
///
/// `has_sibling` reports whether a name exists in the same directory. `x_down.sql` counts only if `x_up.sql` or `x.sql`
/// exists, because the name could be an ordinary one such as `shut_down.sql`.
#[must_use]
pub fn is_down_migration(name: &str, has_sibling: impl Fn(&str) -> bool) -> bool {
    let stem = stem(name);
    let lower = stem.to_ascii_lowercase();
    if DOWN_NAMES.contains(&lower.rsplit('.').next().unwrap_or_default()) {
        return true;
    }
    // Flyway names its undo migrations like `U2__name.sql`.
    let undo = stem.strip_prefix('U').unwrap_or_default();
    if undo.starts_with(|c: char| c.is_ascii_digit()) && undo.contains("__") {
        return true;
    }
    // For `x_down.sql`, look for `x_up.sql` (with the same separator) or `x.sql`.
    ["_down", "-down"].iter().any(|suffix| {
        let (base_len, extension) = (stem.len().saturating_sub(suffix.len()), &name[stem.len()..]);
        lower.ends_with(suffix)
            && (has_sibling(&format!("{}{}up{extension}", &stem[..base_len], &suffix[..1]))
                || has_sibling(&format!("{}{extension}", &stem[..base_len])))
    })
}

/// Returns the name without its `.sql` extension.
fn stem(name: &str) -> &str {
    match name.rsplit_once('.') {
        Some((stem, extension)) if extension.eq_ignore_ascii_case("sql") => stem,
        _ => name,
    }
}

/// Compares file names in execution order. Versioned names sort by version (`V2__a`, `V2.1__b`, `V10__c`), and Flyway's
/// repeatable migrations (`R__views`) come last.
#[must_use]
pub fn order(left: &str, right: &str) -> Ordering {
    SortKey::parse(left)
        .cmp(&SortKey::parse(right))
        .then_with(|| left.cmp(right))
}

/// Returns the script names of a `sqitch.plan` in execution order. The earlier script of a reworked change is named
/// `name@tag`, after the last tag before the rework.
#[must_use]
pub fn sqitch_order(plan: &str) -> Vec<String> {
    let mut order: Vec<String> = Vec::new();
    let mut tag = "";
    for line in lines(plan).map(str::trim) {
        // `%` begins a pragma, `#` a comment, and `@` a tag. Any other line names a change.
        if line.is_empty() || line.starts_with(['%', '#']) {
            continue;
        }
        let word = line.split_whitespace().next().unwrap_or_default();
        if let Some(name) = word.strip_prefix('@') {
            tag = name;
            continue;
        }
        let name = word.trim_start_matches(['+', '-']);
        if let Some(earlier) = order.iter_mut().find(|other| *other == name) {
            *earlier = format!("{name}@{tag}");
        }
        order.push(name.to_owned());
    }
    order
}

/// A sortable number of any length: the digit count without leading zeros, then the digits.
type Number<'a> = (usize, Cow<'a, str>);

/// The parts of a file name, in the order in which they are compared.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SortKey<'a> {
    /// Whether this is a Flyway repeatable migration (`R__...`), which sorts last.
    repeatable: bool,
    /// The text before the first digit.
    prefix: &'a str,
    version: Vec<Number<'a>>,
    /// The remainder of the name, as pairs of text and the number that follows it.
    rest: Vec<(&'a str, Number<'a>)>,
}

impl<'a> SortKey<'a> {
    fn parse(name: &'a str) -> SortKey<'a> {
        let (prefix, mut rest) = split_text(stem(name));
        // Read the version: numbers that are separated by `.`, `_` or `-`.
        let mut version = Vec::new();
        if let Some((timestamp, after)) = split_diesel_timestamp(rest) {
            version.push((timestamp.len(), Cow::Owned(timestamp)));
            rest = after;
        }
        while rest.starts_with(|c: char| c.is_ascii_digit()) {
            let (number, after) = split_digits(rest);
            version.push(number);
            rest = after;
            let after_separator = after.strip_prefix(['.', '_', '-']).unwrap_or_default();
            let after_next_number = after_separator.trim_start_matches(|c: char| c.is_ascii_digit());
            // The version ends if no further number follows. In `1_2fa`, the 2 is part of a word, not of the version.
            if after_next_number.len() == after_separator.len()
                || after_next_number.starts_with(char::is_alphanumeric)
            {
                break;
            }
            rest = after_separator;
        }
        // Split the remainder, so that its numbers also sort by value.
        let mut parts = Vec::new();
        while !rest.is_empty() {
            let (word, after) = split_text(rest);
            let (number, after) = split_digits(after);
            parts.push((word, number));
            rest = after;
        }
        SortKey {
            repeatable: name.starts_with("R__"),
            prefix,
            version,
            rest: parts,
        }
    }
}

/// Parses a leading Diesel timestamp. `2017-08-31-230457` becomes `20170831230457`. Also returns the rest of the name.
fn split_diesel_timestamp(name: &str) -> Option<(String, &str)> {
    const LENGTH: usize = "2017-08-31-230457".len();
    let (stamp, after) = name.split_at_checked(LENGTH)?;
    let dash_positions = [4, 7, 10];
    let has_timestamp_format = stamp.bytes().enumerate().all(|(at, byte)| {
        if dash_positions.contains(&at) {
            byte == b'-'
        } else {
            byte.is_ascii_digit()
        }
    });
    let ends_at_separator = after.starts_with(['_', '-']) || after.is_empty();
    (has_timestamp_format && ends_at_separator)
        .then(|| (stamp.replace('-', ""), after.trim_start_matches('-')))
}

/// Splits before the first digit.
fn split_text(from: &str) -> (&str, &str) {
    from.split_at(from.find(|c: char| c.is_ascii_digit()).unwrap_or(from.len()))
}

/// Splits off the leading digits as a `Number`.
fn split_digits(from: &str) -> (Number<'_>, &str) {
    let end = from.find(|c: char| !c.is_ascii_digit()).unwrap_or(from.len());
    let number = from[..end].trim_start_matches('0');
    ((number.len(), Cow::Borrowed(number)), &from[end..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sorts_migrations_in_execution_order() {
        for sorted in [
            vec!["V1__a.sql", "V2__a.sql", "V10__b.sql"],
            vec![
                "V1__b.sql",
                "V1_1__a.sql",
                "V1.2__a.sql",
                "V2__a.sql",
                "R__views.sql",
            ],
            vec!["1_first.sql", "2_2fa.sql", "2_codes.sql", "10_third.sql"],
            vec!["0001_z.sql", "0002_a.sql"],
            vec![
                "20240105093000_b.sql",
                "20240105093001_a.sql",
                "20241231000000_c.sql",
            ],
            vec!["2024_01_31_b", "2024_02_01_a"],
            vec!["part2.sql", "part10.sql", "tables.sql"],
            vec!["a.sql", "a_b.sql"],
            vec![
                "20170305100000_tokens",
                "2017-08-31-230457_index",
                "2017-08-31-230457-0001_more",
                "20180101000000_last",
            ],
        ] {
            let mut mixed = sorted.clone();
            mixed.reverse();
            mixed.sort_by(|left, right| order(left, right));
            assert_eq!(mixed, sorted);
        }
    }

    #[test]
    fn orders_scripts_by_sqitch_plan() {
        let plan = "%syntax-version=1.0.0\n%project=x\n\nusers 2020-01-01T00:00:00Z A <a@b> # users\n\
                    app/flips [users @v0] 2020-01-02T00:00:00Z A <a@b>\n@v1 2020-01-03T00:00:00Z A <a@b>\n\n\
                    users [users@v1] 2020-01-04T00:00:00Z A <a@b> # again\n";
        assert_eq!(sqitch_order(plan), ["users@v1", "app/flips", "users"]);
    }

    #[test]
    fn recognizes_down_migrations_by_name() {
        for (name, sibling, expected) in [
            ("down.sql", "", true),
            ("001_a.down.sql", "", true),
            ("001_a.DOWN.SQL", "", true),
            ("0001.rollback.sql", "", true),
            ("U2__a.sql", "", true),
            ("revert", "", true),
            ("001_a_down.sql", "001_a_up.sql", true),
            ("001-a-down.sql", "001-a.sql", true),
            ("001_shut_down.sql", "", false),
            ("001_a.up.sql", "", false),
            ("up.sql", "down.sql", false),
            ("Users__all.sql", "", false),
            ("markdown.sql", "", false),
            ("003_drop_undo.log.sql", "", false),
        ] {
            assert_eq!(
                is_down_migration(name, |other| other == sibling),
                expected,
                "{name}"
            );
        }
    }

    #[test]
    fn blanks_down_sections_and_preserves_offsets() {
        for (script, expected, marks) in [
            (
                "-- +goose Up\nSELECT 1;\n-- +goose Down\nDROP TABLE ü;\n",
                "-- +goose Up\nSELECT 1;",
                vec![3],
            ),
            ("A;\n--migrate:down transaction:false\nX", "A;", vec![2]),
            (
                "-- +migrate Down\nX;\n-- +migrate Up\nY;",
                "-- +migrate Up\nY;",
                vec![1],
            ),
            ("A;\n--//@UNDO\r\nX;", "A;", vec![2]),
            ("A;\n---- create above / drop below ----\nX", "A;", vec![2]),
            ("-- migrate:downtown\nX;", "-- migrate:downtown\nX;", vec![]),
            ("A;\n-- Down Migration\nX", "A;", vec![2]),
            ("-- we go down\nX;", "-- we go down\nX;", vec![]),
        ] {
            let (kept, lines) = strip_down_sections(script);
            assert_eq!((kept.trim(), lines), (expected, marks), "{script}");
            let line_ends = |text: &str| text.match_indices('\n').map(|(at, _)| at).collect::<Vec<_>>();
            assert_eq!((kept.len(), line_ends(&kept)), (script.len(), line_ends(script)));
        }
    }
}
