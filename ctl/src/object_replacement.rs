//! Replaces objects within a database in one transaction, for `--clean`.
//!
//! `pg_restore --clean` drops each key and index before its table, which the server refuses for those that a partition
//! inherits. So its script runs through `psql`, with those failures ignored. The script ends with `COMMIT`, so nothing
//! changes if it is cut short.

use crate::failure::Failure;
use crate::pg_tools;
use crate::table_restore::{Psql, succeeded};
use std::io::{self, BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::thread::JoinHandle;

/// The exit code of `psql` after an error in a statement, as opposed to a lost connection.
const SCRIPT_ERROR: i32 = 3;

/// A `psql` that runs what one `pg_restore` writes.
pub struct ObjectReplacement {
    psql: Child,
    relay: JoinHandle<io::Result<ChildStdin>>,
    /// The SQL that follows the script if `pg_restore` succeeds.
    ending: String,
}

impl ObjectReplacement {
    /// Also returns the `pg_restore` command, which the caller must run and drop before [`ObjectReplacement::finish`].
    pub fn begin(target: &Psql) -> Result<(ObjectReplacement, Command), Failure> {
        let (replacement, mut command) = ObjectReplacement::start(target, "", String::new())?;
        command.arg("--single-transaction");
        Ok((replacement, command))
    }

    /// Like [`ObjectReplacement::begin`], but commits only if the SQL `check` succeeds after the script. The script
    /// must have no large objects, because `pg_restore` would commit after those.
    pub fn begin_with_check(target: &Psql, check: &str) -> Result<(ObjectReplacement, Command), Failure> {
        ObjectReplacement::start(target, "BEGIN;\n", format!("{check}\nCOMMIT;\n"))
    }

    fn start(
        target: &Psql,
        opening: &'static str,
        ending: String,
    ) -> Result<(ObjectReplacement, Command), Failure> {
        let (script, output) =
            io::pipe().map_err(|error| Failure::local(format!("could not create a pipe: {error}")))?;
        let mut command = pg_tools::command(&target.program.with_file_name("pg_restore"));
        command
            .args(["--clean", "--if-exists", "--file=-"])
            .stdout(output);
        let (psql, mut input) = target.start(Stdio::null())?;
        let relay = std::thread::spawn(move || -> io::Result<ChildStdin> {
            input.write_all(opening.as_bytes())?;
            relay(BufReader::new(script), &mut input)?;
            Ok(input)
        });
        Ok((ObjectReplacement { psql, relay, ending }, command))
    }

    /// Waits for the transaction. `restored` is the result of `pg_restore`, which also fails if `psql` does.
    pub fn finish<T>(mut self, restored: Result<T, Failure>) -> Result<T, Failure> {
        let is_relayed = match self.relay.join() {
            Ok(Ok(mut input)) if restored.is_ok() => input.write_all(self.ending.as_bytes()).is_ok(),
            _ => false,
        };
        let status = self.psql.wait();
        let hint = match status.as_ref().ok().and_then(ExitStatus::code) {
            Some(SCRIPT_ERROR) => {
                "The database was not changed. If an object cannot be dropped, load into a new database without --clean."
            }
            _ => "Check whether the database has the restored data, or repeat the command.",
        };
        succeeded("psql", status).map_err(|failure| Failure::Refused {
            id: "local".to_owned(),
            message: match &restored {
                Ok(_) => failure.message().to_string(),
                Err(other) => format!("{}; {}", failure.message(), other.message()),
            },
            hint: hint.to_owned(),
        })?;
        let restored = restored?;
        match is_relayed {
            true => Ok(restored),
            false => Err(Failure::local("could not pass the script of pg_restore to psql")),
        }
    }
}

/// Copies the script, and makes its `DROP` statements for keys and indexes ignore the errors about inherited ones. All
/// `DROP` statements precede the script's first object, so the rest is copied unchanged.
fn relay(mut script: impl BufRead, mut psql: impl Write) -> io::Result<()> {
    let mut line = Vec::new();
    // A quoted identifier can contain line breaks, and text that looks like a statement.
    let mut ends_in_quotes = false;
    while script.read_until(b'\n', &mut line)? > 0 {
        let starts_in_quotes = ends_in_quotes;
        if !starts_in_quotes && introduces_object(&line) {
            psql.write_all(&line)?;
            break;
        }
        if has_unpaired_quote(&line) {
            ends_in_quotes = !starts_in_quotes;
        }
        let is_self_contained = !starts_in_quotes && !ends_in_quotes;
        if is_self_contained && drops_key_or_index(&String::from_utf8_lossy(&line)) {
            line = ignoring_dependency_errors(&line);
        }
        psql.write_all(&line)?;
        line.clear();
    }
    io::copy(&mut script, &mut psql).map(drop)
}

/// Returns whether `line` is the comment that `pg_restore` writes before an object's definition or data.
fn introduces_object(line: &[u8]) -> bool {
    line.starts_with(b"-- Name: ") || line.starts_with(b"-- Data for Name: ")
}

fn has_unpaired_quote(line: &[u8]) -> bool {
    line.iter().filter(|byte| **byte == b'"').count() % 2 == 1
}

/// Wraps a statement in a `DO` block. Ignoring the errors is safe, because anything that really depends on the object
/// also prevents the later `DROP TABLE`.
fn ignoring_dependency_errors(statement: &[u8]) -> Vec<u8> {
    let handler =
        "EXCEPTION WHEN invalid_table_definition OR dependent_objects_still_exist THEN END $pgctl$;\n";
    [b"DO $pgctl$ BEGIN ".as_slice(), statement, handler.as_bytes()].concat()
}

/// A line that contains the quote tag of the `DO` block does not count, because it cannot be wrapped.
fn drops_key_or_index(line: &str) -> bool {
    let drops_key = line.starts_with("ALTER TABLE ") && line.contains(" DROP CONSTRAINT IF EXISTS ");
    (drops_key || line.starts_with("DROP INDEX IF EXISTS ")) && !line.contains("$pgctl$")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_leading_statements_are_changed() {
        let drop = "DROP INDEX IF EXISTS public.i;\n";
        let rest = format!("DROP TABLE IF EXISTS public.\"a\n{drop}\";\n-- Name: t; Type: TABLE\n{drop}");
        let mut relayed = Vec::new();
        relay(format!("{drop}{rest}").as_bytes(), &mut relayed).expect("a vector accepts writes");
        let relayed = String::from_utf8_lossy(&relayed);
        assert!(
            relayed.starts_with(&format!("DO $pgctl$ BEGIN {drop}")),
            "{relayed}"
        );
        assert!(relayed.ends_with(&format!("$pgctl$;\n{rest}")), "{relayed}");
    }
}
