//! Adapts a dump of global objects to a server that already has some of them, as every server has its superuser.
//!
//! An existing role keeps its attributes and its password. That includes the roles with which agents log in.

/// Lists the beginning of each statement that would create or redefine an existing object.
pub const EXISTING: &str = "SELECT format(statement, rolname) FROM pg_roles, \
    unnest(ARRAY['CREATE ROLE %I;', 'ALTER ROLE %I WITH ']) statement \
    UNION ALL SELECT format('CREATE TABLESPACE %I OWNER ', spcname) FROM pg_tablespace;";

/// Removes the statements that begin with one of `existing`. Returns the rest of the script, and the kind and name of
/// each object whose creation was removed.
pub fn without_existing(script: &[u8], existing: &[String]) -> (Vec<u8>, Vec<String>) {
    let (mut kept, mut skipped) = (Vec::new(), Vec::new());
    // A string or a name can span lines, which may look like statements.
    let mut open_quote = None;
    for line in script.split_inclusive(|byte| *byte == b'\n') {
        let begins_statement = open_quote.is_none();
        let is_comment = begins_statement && line.starts_with(b"--");
        if !is_comment {
            open_quote = open_quote_after(line, open_quote);
        }
        let is_whole_statement = begins_statement && open_quote.is_none();
        match existing.iter().find(|start| line.starts_with(start.as_bytes())) {
            Some(start) if is_whole_statement => skipped.extend(created_object(start)),
            _ => kept.extend(line),
        }
    }
    (kept, skipped)
}

/// Returns the quote character that is open at the end of `line`, given the one that is `open` at its start.
fn open_quote_after(line: &[u8], mut open: Option<u8>) -> Option<u8> {
    for &byte in line {
        if open == Some(byte) {
            open = None;
        } else if open.is_none() && matches!(byte, b'\'' | b'"') {
            open = Some(byte);
        }
    }
    open
}

/// Returns the object that a row of [`EXISTING`] creates, such as `ROLE app`, or `None` for an `ALTER` statement.
fn created_object(statement_start: &str) -> Option<String> {
    let object = statement_start.strip_prefix("CREATE ")?;
    Some(
        object
            .trim_end_matches(';')
            .trim_end_matches(" OWNER ")
            .to_owned(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_only_whole_statements_about_existing_objects() {
        let existing = ["CREATE ROLE app;", "ALTER ROLE app WITH "].map(str::to_owned);
        let rest =
            "-- it's a comment\nCREATE ROLE app2;\nALTER ROLE app2 SET a TO 'x\nALTER ROLE app WITH ';\n";
        let script = format!("{rest}CREATE ROLE app;\nALTER ROLE app WITH PASSWORD 'p';\n");
        let (kept, skipped) = without_existing(script.as_bytes(), &existing);
        assert_eq!(String::from_utf8_lossy(&kept), rest);
        assert_eq!(skipped, ["ROLE app"]);
    }
}
