//! Splits a script into statements as psql does, so that a syntax error in one statement does not affect the next.

use super::{NEWLINE, line_breaks, lines};

/// One statement or psql meta-command of a script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment<'a> {
    /// The 1-based line of the first token.
    pub line: usize,
    /// The byte offset in the script.
    pub start: usize,
    /// The byte offset after the semicolon.
    pub end: usize,
    /// The text without the semicolon.
    pub text: &'a str,
    pub kind: SegmentKind,
    /// The comments before the statement, inside it, and after it on its last line.
    pub comments: Vec<Comment<'a>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SegmentKind {
    Sql,
    /// A psql meta-command, such as `\i`, `\connect` or `\gexec`.
    PsqlCommand,
    /// An unterminated string, identifier or comment, with a description of which.
    Unterminated(&'static str),
}

/// A comment without its delimiters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Comment<'a> {
    pub line: usize,
    pub text: &'a str,
}

/// Splits `script` into statements. The data rows after `COPY ... FROM STDIN` are skipped.
#[must_use]
pub fn split(script: &str) -> Vec<Segment<'_>> {
    Splitter {
        script,
        at: 0,
        line: 1,
        open: None,
        segments: Vec::new(),
        comments: Vec::new(),
    }
    .run()
}

struct Splitter<'a> {
    script: &'a str,
    /// The byte offset of the next character.
    at: usize,
    line: usize,
    open: Option<OpenStatement>,
    segments: Vec<Segment<'a>>,
    comments: Vec<Comment<'a>>,
}

/// Describes a token or comment that the script does not close.
struct Unterminated(&'static str);

/// The state of the statement that is being scanned.
#[derive(Default)]
struct OpenStatement {
    start: usize,
    line: usize,
    /// The number of open parentheses.
    parens: usize,
    /// The first four words, which psql uses to detect function definitions with a `BEGIN ATOMIC` body.
    words: Vec<String>,
    /// The number of open `BEGIN` and `CASE` blocks in a function body.
    block_depth: usize,
    /// The words of a `COPY` statement outside parentheses, used to detect `FROM STDIN`.
    copy_words: Vec<String>,
}

impl<'a> Splitter<'a> {
    /// Returns the byte that is `ahead` bytes after the current offset, or 0 beyond the end of the script.
    fn byte(&self, ahead: usize) -> u8 {
        self.script.as_bytes().get(self.at + ahead).copied().unwrap_or(0)
    }

    fn rest(&self) -> &'a str {
        self.script.get(self.at..).unwrap_or_default()
    }

    /// Advances to offset `to`, counting lines.
    fn advance_to(&mut self, to: usize) {
        let to = to.min(self.script.len());
        self.line += line_breaks(self.script.as_bytes(), self.at..to);
        self.at = to;
    }

    fn line_end(&self) -> usize {
        self.rest()
            .find(NEWLINE)
            .map_or(self.script.len(), |end| self.at + end)
    }

    fn run(mut self) -> Vec<Segment<'a>> {
        while self.at < self.script.len() {
            if let Err(Unterminated(what)) = self.consume_next() {
                return self.finish_unterminated(what);
            }
        }
        self.finish_without_semicolon();
        self.segments
    }

    fn consume_next(&mut self) -> Result<(), Unterminated> {
        match (self.byte(0), self.byte(1)) {
            (byte, _) if is_space(char::from(byte)) => self.advance_to(self.at + 1),
            (b'-', b'-') => {
                let end = self.line_end();
                self.comment(self.at + 2, end);
                self.advance_to(end);
            }
            (b'/', b'*') => {
                let end = self.block_comment_end().ok_or(Unterminated("comment"))?;
                self.comment(self.at + 2, end - 2);
                self.advance_to(end);
            }
            (b'\\', _) => {
                self.finish_without_semicolon();
                self.consume_meta_command();
            }
            (b';', _) => self.consume_semicolon(),
            _ => self.consume_token()?,
        }
        Ok(())
    }

    /// Ends the open statement, unless the semicolon is inside parentheses or a function body.
    fn consume_semicolon(&mut self) {
        let semicolon = self.at;
        self.advance_to(semicolon + 1);
        let Some(done) = self
            .open
            .take_if(|open| open.parens == 0 && open.block_depth == 0)
        else {
            return;
        };
        let has_data_rows = copies_from_stdin(&done.copy_words);
        self.finish_statement(done, semicolon, semicolon + 1);
        if has_data_rows {
            self.skip_rows();
        }
    }

    /// Consumes a token that starts or continues a statement.
    fn consume_token(&mut self) -> Result<(), Unterminated> {
        let length = self.token_len()?;
        let (first_byte, rest) = (self.byte(0), self.rest());
        let open = self.open.get_or_insert_with(|| OpenStatement {
            start: self.at,
            line: self.line,
            ..OpenStatement::default()
        });
        match first_byte {
            b'(' => open.parens += 1,
            b')' => open.parens = open.parens.saturating_sub(1),
            byte if is_word_byte(byte) => track_word(open, &rest[..length]),
            _ => {}
        }
        self.advance_to(self.at + length);
        Ok(())
    }

    fn token_len(&self) -> Result<usize, Unterminated> {
        let rest = self.rest();
        match self.byte(0) {
            b'\'' => {
                quoted_len(rest, b'\'', self.has_backslash_escapes()).ok_or(Unterminated("quoted string"))
            }
            // Backslash escapes never apply in an identifier.
            b'"' => quoted_len(rest, b'"', false).ok_or(Unterminated("quoted identifier")),
            b'$' if !self.follows_word() => match dollar_quoted(rest) {
                Dollar::Quoted(length) => Ok(length),
                Dollar::Unterminated => Err(Unterminated("dollar-quoted string")),
                Dollar::None => Ok(1),
            },
            byte if is_word_byte(byte) => {
                let word = rest
                    .bytes()
                    .take_while(|byte| is_word_byte(*byte) || *byte == b'$');
                Ok(word.count())
            }
            _ => Ok(1),
        }
    }

    /// Returns whether the string that starts here is an `E'...'` string, with backslash escapes.
    fn has_backslash_escapes(&self) -> bool {
        let before = &self.script.as_bytes()[..self.at];
        matches!(before.last(), Some(b'e' | b'E'))
            && !before
                .len()
                .checked_sub(2)
                .is_some_and(|at| is_word_byte(before[at]))
    }

    /// Returns whether the previous byte belongs to a word. A `$` there is part of an identifier and starts no string.
    fn follows_word(&self) -> bool {
        self.at > 0 && is_word_byte(self.script.as_bytes()[self.at - 1])
    }

    /// Records the comment whose text is between the offsets `from` and `to`.
    fn comment(&mut self, from: usize, to: usize) {
        let comment = Comment {
            line: self.line,
            text: self.script.get(from..to).unwrap_or_default().trim(),
        };
        // A comment on the same line as the end of a statement belongs to that statement.
        if self.open.is_none()
            && self.comments.is_empty()
            && let Some(last) = self.segments.last_mut()
            && !self.script[last.end.min(self.at)..self.at].contains(NEWLINE)
        {
            last.comments.push(comment);
            return;
        }
        self.comments.push(comment);
    }

    /// Returns the offset after the possibly nested block comment that starts here, or `None` if it is unterminated.
    fn block_comment_end(&self) -> Option<usize> {
        let bytes = self.script.as_bytes();
        let (mut at, mut depth) = (self.at, 0_usize);
        while at + 1 < bytes.len() {
            match (bytes[at], bytes[at + 1]) {
                (b'/', b'*') => {
                    depth += 1;
                    at += 2;
                }
                (b'*', b'/') => {
                    depth -= 1;
                    at += 2;
                    if depth == 0 {
                        return Some(at);
                    }
                }
                _ => at += 1,
            }
        }
        None
    }

    fn finish_without_semicolon(&mut self) {
        if let Some(done) = self.open.take() {
            self.finish_statement(done, self.at, self.at);
        }
    }

    /// Adds a completed statement. Its text stops at `text_end`, and `end` also includes the semicolon, if any.
    fn finish_statement(&mut self, current: OpenStatement, text_end: usize, end: usize) {
        let text = self.script[current.start..text_end].trim_end_matches(is_space);
        self.segments.push(Segment {
            line: current.line,
            start: current.start,
            end,
            text,
            kind: SegmentKind::Sql,
            comments: std::mem::take(&mut self.comments),
        });
    }

    /// Consumes a psql meta-command, and the data rows of a `\copy ... from stdin`.
    fn consume_meta_command(&mut self) {
        let (start, line, end) = (self.at, self.line, self.line_end());
        self.segments.push(Segment {
            line,
            start,
            end,
            text: self.script[start..end].trim_end(),
            kind: SegmentKind::PsqlCommand,
            comments: std::mem::take(&mut self.comments),
        });
        self.advance_to(end);
        let command = self.script[start..end].to_ascii_lowercase();
        let words: Vec<String> = command
            .split([' ', '\t', ';'])
            .filter(|word| !word.is_empty())
            .map(str::to_owned)
            .collect();
        if command.starts_with("\\copy") && copies_from_stdin(&words) {
            self.skip_rows();
        }
    }

    /// Skips the data rows of a COPY, which end with `\.` on its own line.
    fn skip_rows(&mut self) {
        self.advance_to(self.line_end());
        for row in lines(self.rest()) {
            if row.trim_end() == "\\." {
                self.advance_to(self.line_end());
                break;
            }
            self.advance_to(self.at + row.len());
        }
    }

    /// Adds the rest of the script as one unterminated segment, and returns all segments.
    fn finish_unterminated(mut self, what: &'static str) -> Vec<Segment<'a>> {
        let line = self.line;
        let start = self.open.as_ref().map_or(self.at, |open| open.start);
        self.segments.push(Segment {
            line,
            start,
            end: self.script.len(),
            text: self.script[start..].trim_end(),
            kind: SegmentKind::Unterminated(what),
            comments: std::mem::take(&mut self.comments),
        });
        self.segments
    }
}

/// Only ASCII whitespace separates tokens.
fn is_space(c: char) -> bool {
    c.is_ascii() && c.is_whitespace()
}

fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || byte >= 0x80
}

/// Records a word to determine where the statement ends. Like psql, it counts `BEGIN`, `CASE` and `END` in function
/// bodies.
fn track_word(current: &mut OpenStatement, word: &str) {
    let word = word.to_ascii_lowercase();
    let creates_function = {
        let words: Vec<&str> = current.words.iter().map(String::as_str).collect();
        matches!(
            words.as_slice(),
            ["create", "function" | "procedure", ..]
                | ["create", "or", "replace", "function" | "procedure", ..]
        )
    };
    if creates_function && current.parens == 0 {
        match word.as_str() {
            "begin" => current.block_depth += 1,
            "case" if current.block_depth > 0 => current.block_depth += 1,
            "end" => current.block_depth = current.block_depth.saturating_sub(1),
            _ => {}
        }
    }
    if current.words.len() < 4 {
        current.words.push(word.clone());
    }
    if current.words.first().is_some_and(|first| first == "copy") && current.parens == 0 {
        current.copy_words.push(word);
    }
}

fn copies_from_stdin(words: &[String]) -> bool {
    words
        .windows(2)
        .any(|pair| pair[0] == "from" && pair[1] == "stdin")
}

/// Returns the length of the quoted token at the start of `text`, or `None` if it is unterminated. A doubled `quote`
/// does not end the token.
fn quoted_len(text: &str, quote: u8, has_backslash_escapes: bool) -> Option<usize> {
    let bytes = text.as_bytes();
    let mut at = 1;
    while at < bytes.len() {
        if has_backslash_escapes && bytes[at] == b'\\' {
            at += 2;
        } else if bytes[at] != quote {
            at += 1;
        } else if bytes.get(at + 1) == Some(&quote) {
            at += 2;
        } else {
            return Some(at + 1);
        }
    }
    None
}

/// The result of scanning text that starts with `$`.
enum Dollar {
    /// A dollar-quoted string of this length in bytes.
    Quoted(usize),
    Unterminated,
    /// The `$` does not start a string.
    None,
}

fn dollar_quoted(text: &str) -> Dollar {
    // `tag` is the opening delimiter with both dollar signs, such as `$body$`.
    let Some(tag) = text[1..].find('$').map(|end| &text[..end + 2]) else {
        return Dollar::None;
    };
    let inner = &tag[1..tag.len() - 1];
    if !inner.bytes().all(is_word_byte) || inner.as_bytes().first().is_some_and(u8::is_ascii_digit) {
        return Dollar::None;
    }
    match text[tag.len()..].find(tag) {
        Some(end) => Dollar::Quoted(tag.len() + end + tag.len()),
        None => Dollar::Unterminated,
    }
}
