//! Detects lookalikes: Unicode characters, usually pasted, that look like SQL whitespace or punctuation. The server
//! reads them as part of an identifier.

use super::SqlToken;
use crate::model::{Column, StatementKind};
use crate::text::line_breaks;
use squawk_lexer::{TokenKind, tokenize};

/// Returns the 0-based line and a description of the first lookalike outside of strings, quoted identifiers and
/// comments.
pub fn first_lookalike(sql: &str) -> Option<(usize, String)> {
    if sql.is_ascii() {
        return None;
    }
    let mut end = 0;
    tokenize(sql).find_map(|token| {
        let start = end;
        end += token.len as usize;
        let text = sql.get(start..end)?;
        let comment = matches!(
            token.kind,
            TokenKind::LineComment | TokenKind::BlockComment { .. }
        );
        if comment || text.starts_with('$') || text.contains(['\'', '"']) {
            return None;
        }
        let (c, (name, hint)) = text.chars().find_map(|c| Some((c, describe(c)?)))?;
        let message = format!(
            "PostgreSQL reads the {name} (U+{:04X}) as part of an identifier; {hint}",
            u32::from(c)
        );
        Some((line_breaks(sql.as_bytes(), 0..start), message))
    })
}

/// Returns whether a lookalike joined a column's name to its type. The parser accepts a column without a type, but the
/// server does so only in `CREATE TABLE ... AS`, `OF` and `PARTITION OF`.
pub fn hides_column_type(kind: &StatementKind, words: &[SqlToken<'_>]) -> bool {
    let StatementKind::CreateTable {
        columns,
        from_query: false,
        ..
    } = kind
    else {
        return false;
    };
    let mut head = words.iter().take_while(|word| !word.is("("));
    let joined =
        |column: &Column| column.ty.base.is_empty() && column.name.contains(|c| describe(c).is_some());
    !head.any(|word| word.is("of")) && columns.iter().any(joined)
}

/// Returns the name of a lookalike and how to correct it, or `None` for any other character.
fn describe(c: char) -> Option<(&'static str, &'static str)> {
    const USE_SPACE: &str = "replace it with an ordinary space";
    Some(match c {
        '\u{a0}' | '\u{2007}' | '\u{202f}' => ("no-break space", USE_SPACE),
        '\u{feff}' => ("byte order mark", "remove it"),
        '\u{200b}' => ("zero-width space", "remove it"),
        '\u{ad}' | '\u{200c}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' => {
            ("invisible character", "remove it")
        }
        '\u{2018}'..='\u{201f}' => ("typographic quotation mark", "replace it with ' or \""),
        '\u{2010}'..='\u{2015}' | '\u{2212}' => ("typographic dash", "replace it with - or --"),
        '\u{ff01}'..='\u{ff0f}' | '\u{ff1a}'..='\u{ff1e}' => {
            ("full-width punctuation mark", "replace it with its ASCII form")
        }
        c if c.is_whitespace() && !c.is_ascii() => ("Unicode space", USE_SPACE),
        _ => return None,
    })
}
