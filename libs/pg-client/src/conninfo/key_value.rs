//! Parser for connection strings of whitespace-separated `keyword = value` pairs.

use crate::conninfo::error::ConninfoError;
use crate::conninfo::options::Options;
use std::iter::Peekable;
use std::str::Chars;

/// Equivalent to C's `isspace`.
pub(crate) fn is_blank(c: char) -> bool {
    matches!(c, ' ' | '\t'..='\r')
}

pub(crate) fn parse(text: &str) -> Result<Options, ConninfoError> {
    let mut options = Options::default();
    let mut rest = text.chars().peekable();
    loop {
        skip_blanks(&mut rest);
        if rest.peek().is_none() {
            return Ok(options);
        }
        let mut name = String::new();
        while let Some(c) = rest.next_if(|c| *c != '=' && !is_blank(*c)) {
            name.push(c);
        }
        skip_blanks(&mut rest);
        if rest.next().is_none_or(|c| c != '=') {
            return Err(ConninfoError::NoEqualSign(name));
        }
        skip_blanks(&mut rest);
        let value = match rest.next_if_eq(&'\'') {
            Some(_) => quoted(&mut rest)?,
            None => plain(&mut rest),
        };
        options.set(&name, value)?;
    }
}

fn skip_blanks(rest: &mut Peekable<Chars<'_>>) {
    while rest.next_if(|c| is_blank(*c)).is_some() {}
}

/// Reads an unquoted value up to the next whitespace. A backslash escapes the next character.
fn plain(rest: &mut Peekable<Chars<'_>>) -> String {
    let mut value = String::new();
    while let Some(c) = rest.next() {
        match c {
            '\\' => value.extend(rest.next()),
            c if is_blank(c) => break,
            c => value.push(c),
        }
    }
    value
}

fn quoted(rest: &mut Peekable<Chars<'_>>) -> Result<String, ConninfoError> {
    let mut value = String::new();
    loop {
        match rest.next().ok_or(ConninfoError::UnterminatedQuote)? {
            '\'' => return Ok(value),
            '\\' => value.extend(rest.next()),
            c => value.push(c),
        }
    }
}
