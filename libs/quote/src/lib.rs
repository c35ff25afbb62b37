//! One quoting function for each syntax that pgctl generates. For nested syntaxes, apply them from the inside out.

/// An SQL identifier, or a name in `pg_hba.conf` or `pg_ident.conf`. Always quoted, so it is never a keyword.
#[must_use]
pub fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// An SQL string literal that does not depend on `standard_conforming_strings`.
///
/// The result can start with `E`, so separate it from a preceding keyword.
#[must_use]
pub fn literal(value: &str) -> String {
    let doubled = value.replace('\'', "''");
    if doubled.contains('\\') {
        format!("E'{}'", doubled.replace('\\', r"\\"))
    } else {
        format!("'{doubled}'")
    }
}

/// A dollar-quoted function body. The tag is extended if `body` contains it, as a table or column name can.
#[must_use]
pub fn dollar_quoted(tag: &str, body: &str) -> String {
    let mut opening = format!("${tag}");
    while format!("{body}$").contains(&format!("{opening}$")) {
        opening.push('_');
    }
    format!("{opening}${body}{opening}$")
}

/// A `DO` statement with this PL/pgSQL block.
#[must_use]
pub fn do_block(block: &str) -> String {
    format!("DO {}", dollar_quoted("pgctl", &format!(" {block} ")))
}

/// A value in a libpq keyword/value connection string. Simple names, paths and lists stay unquoted.
#[must_use]
pub fn conninfo_value(value: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._-/:,".contains(c);
    if !value.is_empty() && value.chars().all(plain) {
        value.to_owned()
    } else {
        conninfo_quoted(value)
    }
}

/// A [`conninfo_value`] that is always quoted.
#[must_use]
pub fn conninfo_quoted(value: &str) -> String {
    format!("'{}'", value.replace('\\', r"\\").replace('\'', r"\'"))
}

/// One word of a POSIX shell command. Always quoted.
#[must_use]
pub fn shell_word(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// A [`shell_word`] in `archive_command` or `restore_command`, where PostgreSQL first expands `%`.
#[must_use]
pub fn wal_command_word(word: &str) -> String {
    shell_word(word).replace('%', "%%")
}

/// A value in `postgresql.conf`, on one line.
#[must_use]
pub fn setting(value: &str) -> String {
    let escaped = value
        .replace('\\', r"\\")
        .replace('\'', "''")
        .replace('\n', r"\n")
        .replace('\r', r"\r");
    format!("'{escaped}'")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_syntax_escapes_its_delimiters() {
        assert_eq!(identifier(r#"a"b"#), r#""a""b""#);
        assert_eq!(literal("o'clock"), "'o''clock'");
        assert_eq!(literal(r"\'"), r"E'\\'''");
        assert_eq!(conninfo_value("/run/a,::1"), "/run/a,::1");
        assert_eq!(do_block("BEGIN END"), "DO $pgctl$ BEGIN END $pgctl$");
        assert_eq!(dollar_quoted("a", "x$a$ $a_"), "$a__$x$a$ $a_$a__$");
        assert_eq!(conninfo_value(""), "''");
        assert_eq!(conninfo_value(r"it's host=x \"), r"'it\'s host=x \\'");
        assert_eq!(setting("it's\\\r\n"), r"'it''s\\\r\n'");
        assert_eq!(wal_command_word("it's %p"), r"'it'\''s %%p'");
    }

    #[test]
    fn the_shell_reads_one_unchanged_word() {
        for word in ["", "a b", "it's", "$HOME `pwd` *", "a\nb\\", "\"~"] {
            let output = std::process::Command::new("/bin/sh")
                .arg("-c")
                .arg(format!("printf '[%s]' {}", shell_word(word)))
                .output()
                .expect("the shell runs");
            assert_eq!(String::from_utf8_lossy(&output.stdout), format!("[{word}]"));
        }
    }
}
