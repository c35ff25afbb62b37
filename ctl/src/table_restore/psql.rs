//! Runs the SQL of a table restore through `psql`, which connects exactly as `pg_dump` and `pg_restore` do. An `Entry`
//! is an object in a dump's table of contents (`Toc`).
//!
//! No program depends on the `client_encoding` of the server or of the user's environment. By default, text is not
//! converted, which is right for the names of databases and roles: a login compares them as bytes. Names within a
//! database are in its encoding, so queries for them use [`Psql::utf8_lines`]. A dump sets its own encoding.

use super::toc::{Entry, Toc};
use super::{could_not_run, succeeded};
use crate::failure::Failure;
use crate::pg_tools;
use pg_client::settings::{Group, OLDEST_MAJOR, options, overrides};
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};

/// The `psql` program and the connection string of the database that tables are restored into.
#[derive(Clone)]
pub struct Psql {
    pub program: PathBuf,
    pub connection: String,
    /// The environment of every client program that uses `connection`.
    pub environment: Vec<(&'static str, String)>,
}

impl Psql {
    /// Returns the same connection to another database, whose name needs no quoting.
    pub fn in_database(&self, name: &str) -> Psql {
        Psql {
            connection: with_dbname(&self.connection, name),
            ..self.clone()
        }
    }

    /// Returns this connection with `lc_monetary`, in which `money` values are written and parsed. Returns `None` if the
    /// server lacks that locale, or accepts no startup options.
    pub fn with_monetary_locale(&self, locale: &str) -> Option<Psql> {
        let mut psql = self.clone();
        let (_, given) = psql
            .environment
            .iter_mut()
            .find(|(name, _)| *name == "PGOPTIONS")?;
        given.push_str(&options(&[&format!("lc_monetary={locale}")]));
        let shown = psql
            .command()
            .args(["--command", "SHOW lc_monetary"])
            .output()
            .ok()?;
        (shown.stdout.trim_ascii_end() == locale.as_bytes()).then_some(psql)
    }

    /// Returns a command for `program`, which is next to `psql`, on this connection. `pg_dump` also needs
    /// `--encoding`.
    pub fn client(&self, program: &str) -> Command {
        let mut command = pg_tools::command(&self.program.with_file_name(program));
        command
            .arg("--no-password")
            .arg(format!("--dbname={}", self.connection));
        command.envs(self.environment.clone());
        command.env("PGCLIENTENCODING", "SQL_ASCII");
        command
    }

    /// Returns the environment of a client program that resolves the user's names, and so keeps the user's `search_path`.
    pub fn environment_for_names(&self) -> impl Iterator<Item = (&'static str, String)> {
        let kept = overrides(OLDEST_MAJOR, &[Group::SearchPath]);
        let mut omitted = overrides(OLDEST_MAJOR, &[]);
        omitted.retain(|setting| !kept.contains(setting));
        let variables = self.environment.iter();
        variables.map(move |(name, value)| (*name, value.replacen(&options(&omitted), "", 1)))
    }

    /// Returns a `psql` that prints bare rows without headers or messages, and ignores `.psqlrc`.
    pub fn command(&self) -> Command {
        let mut command = self.client("psql");
        command.args(["-AtXq", "--set=ON_ERROR_STOP=1"]);
        command
    }

    /// Starts a session that stops at the first error.
    pub fn start(&self, output: Stdio) -> Result<(Child, ChildStdin), Failure> {
        let failed = |error: std::io::Error| could_not_run("psql", &error);
        let mut child = self
            .command()
            .arg("--file=-")
            .stdin(Stdio::piped())
            .stdout(output)
            .spawn()
            .map_err(failed)?;
        let input = child.stdin.take();
        let input = input.ok_or_else(|| Failure::local("could not open a pipe to psql"))?;
        Ok((child, input))
    }

    /// Runs a script, and discards its output.
    pub fn run(&self, script: &[u8]) -> Result<(), Failure> {
        let (mut child, mut input) = self.start(Stdio::null())?;
        let written = input.write_all(script);
        drop(input);
        succeeded("psql", child.wait())?;
        written.map_err(|error| could_not_run("psql", &error))
    }

    /// The output lines of one query, whose text is not converted in either direction.
    pub fn lines(&self, query: &str) -> Result<Vec<String>, Failure> {
        let (child, mut input) = self.start(Stdio::piped())?;
        let written = writeln!(input, "{SETTINGS}{query}");
        drop(input);
        let output = child
            .wait_with_output()
            .map_err(|error| could_not_run("psql", &error))?;
        succeeded("psql", Ok(output.status))?;
        written.map_err(|error| could_not_run("psql", &error))?;
        Ok(String::from_utf8_lossy(&output.stdout)
            .lines()
            .map(str::to_owned)
            .collect())
    }

    /// Like [`Psql::lines`], but the server converts the query and its result from and to UTF-8.
    pub fn utf8_lines(&self, query: &str) -> Result<Vec<String>, Failure> {
        self.lines(&format!("{USE_UTF8}{query}"))
    }

    /// The rows of one query, which has no final semicolon, by their column names. Its text is not converted.
    pub fn rows<T: DeserializeOwned>(&self, query: &str) -> Result<Vec<T>, Failure> {
        parse_rows(&self.lines(&as_json(query))?)
    }

    /// Like [`Psql::rows`], with the conversion of [`Psql::utf8_lines`].
    pub fn utf8_rows<T: DeserializeOwned>(&self, query: &str) -> Result<Vec<T>, Failure> {
        parse_rows(&self.utf8_lines(&as_json(query))?)
    }

    /// Has the server convert a name that the user has typed to `encoding`, which is that of a database or a dump.
    pub fn encode(&self, name: &str, encoding: &str) -> Result<Vec<u8>, Failure> {
        if name.is_ascii() || encoding == "UTF8" {
            return Ok(name.as_bytes().to_vec());
        }
        self.numbers(&format!(
            "SELECT get_byte(bytes, n) FROM convert(decode('{}', 'hex'), 'UTF8', {}) AS bytes, \
             generate_series(0, length(bytes) - 1) AS n ORDER BY n;",
            hex::encode(name.as_bytes()),
            pg_quote::literal(encoding)
        ))
    }

    fn numbers<T: std::str::FromStr>(&self, query: &str) -> Result<Vec<T>, Failure> {
        let parse = |line: String| {
            line.parse()
                .map_err(|_| Failure::local(format!("unexpected output from psql: {line:?}")))
        };
        self.lines(query)?.into_iter().map(parse).collect()
    }

    /// Counts the rows of each table.
    pub fn count<'a>(&self, toc: &Toc, tables: &[&'a Entry]) -> Result<Vec<(&'a Entry, u64)>, Failure> {
        // The query generates one `count(*)` statement for each table, and `\gexec` runs them in order.
        let counts = self.numbers(&format!(
            "SELECT format('SELECT count(*) FROM ONLY %I.%I', nsp, name) FROM {} ORDER BY n \\gexec",
            objects(toc, tables)
        ))?;
        if counts.len() != tables.len() {
            return Err(Failure::local("could not count the rows of all tables"));
        }
        Ok(tables.iter().copied().zip(counts).collect())
    }

    /// The IDs of the entries for which the database has no object of that name. Kinds that are not checked count as
    /// present: if one is absent, loading fails.
    pub(super) fn absent(&self, toc: &Toc, entries: &[&Entry]) -> Result<BTreeSet<u32>, Failure> {
        let ids = self.numbers(&format!(
            "SELECT id FROM {} LEFT JOIN pg_namespace s ON s.nspname = o.nsp WHERE NOT CASE \
             WHEN kind = 'SCHEMA' THEN EXISTS (SELECT FROM pg_namespace WHERE nspname = name) \
             WHEN kind = 'PUBLICATION' THEN EXISTS (SELECT FROM pg_publication WHERE pubname = name) \
             WHEN kind IN ('TYPE', 'DOMAIN') \
               THEN EXISTS (SELECT FROM pg_type WHERE typnamespace = s.oid AND typname = name) \
             WHEN kind = 'FUNCTION' \
               THEN EXISTS (SELECT FROM pg_proc WHERE pronamespace = s.oid AND starts_with(name, proname || '(')) \
             WHEN kind IN ('TABLE', 'FOREIGN TABLE', 'VIEW', 'MATERIALIZED VIEW', 'SEQUENCE') \
               THEN EXISTS (SELECT FROM pg_class WHERE relnamespace = s.oid AND relname = name::name) \
             ELSE true END;",
            objects(toc, entries)
        ))?;
        Ok(ids.into_iter().collect())
    }

    /// The names of the partitions of `tables` that are not among `tables`.
    pub(super) fn other_partitions(&self, toc: &Toc, tables: &[&Entry]) -> Result<Vec<String>, Failure> {
        self.utf8_lines(&format!(
            "WITH live AS (SELECT to_regclass(format('%I.%I', nsp, name)) AS rel FROM {}) \
             SELECT relid FROM live, pg_partition_tree(rel) EXCEPT SELECT rel FROM live ORDER BY 1;",
            objects(toc, tables)
        ))
    }

    /// Returns the existing tables among `relations` that neither are among `roots` nor descend from one here.
    pub(super) fn detached(
        &self,
        toc: &Toc,
        relations: &[&Entry],
        roots: &[&Entry],
    ) -> Result<Vec<String>, Failure> {
        let live = |entries| {
            format!(
                "SELECT to_regclass(format('%I.%I', nsp, name)) FROM {} WHERE kind ~ 'TABLE$'",
                objects(toc, entries)
            )
        };
        self.utf8_lines(&format!(
            "WITH RECURSIVE named (rel) AS ({} UNION SELECT inhrelid::regclass FROM named JOIN pg_inherits ON inhparent = rel) \
             SELECT rel FROM ({}) AS replaced (rel) WHERE rel IS NOT NULL EXCEPT TABLE named ORDER BY 1;",
            live(roots),
            live(relations)
        ))
    }
}

/// The session settings that precede every script. The encoding is repeated, because a connection string overrides
/// `PGCLIENTENCODING`.
pub(super) const SETTINGS: &str = "SET client_encoding = SQL_ASCII; SET search_path = pg_catalog, pg_temp; \
    SET statement_timeout = 0; SET client_min_messages = warning;\n";

/// Switches to UTF-8, unless the server cannot convert the database's text. `\gset` keeps the result out of the output.
const USE_UTF8: &str = "SELECT set_config('client_encoding', CASE WHEN getdatabaseencoding() IN ('SQL_ASCII', 'MULE_INTERNAL') \
    THEN 'SQL_ASCII' ELSE 'UTF8' END, false) AS pgctl_encoding \\gset\n";

/// Makes the connection string `given` select the database `name`. In libpq, the last value counts.
fn with_dbname(given: &str, name: &str) -> String {
    if given.starts_with("postgresql://") || given.starts_with("postgres://") {
        let separator = if given.contains('?') { '&' } else { '?' };
        return format!("{given}{separator}dbname={name}");
    }
    let is_bare_name = !given.contains('=');
    if is_bare_name {
        return name.to_owned();
    }
    let last_word = given.split_whitespace().last();
    let lacks_last_value = last_word.is_some_and(|word| word.find('=') == Some(word.len() - 1));
    if lacks_last_value {
        // libpq would take the addition for the missing value.
        return format!("{given}'' dbname={name}");
    }
    format!("{given} dbname={name}")
}

fn as_json(query: &str) -> String {
    format!("SELECT row_to_json(q) FROM ({query}) q;")
}

fn parse_rows<T: DeserializeOwned>(lines: &[String]) -> Result<Vec<T>, Failure> {
    let parse = |line: &String| {
        serde_json::from_str::<T>(line)
            .map_err(|_| Failure::local(format!("unexpected output from psql: {line:?}")))
    };
    lines.iter().map(parse).collect()
}

/// A `FROM` item `o` with one row for each entry: `id`, `kind`, `nsp`, `name`, and its position `n`, from 1.
///
/// Names are written in hexadecimal, which is safe in any encoding.
pub(super) fn objects(toc: &Toc, entries: &[&Entry]) -> String {
    let ids: Vec<String> = entries.iter().map(|entry| entry.id.to_string()).collect();
    // Formats one field of all entries as an SQL array of hexadecimal strings, such as `'{"6162","63"}'::text[]`.
    let hex_array = |field: fn(&Entry) -> &[u8]| {
        let values: Vec<String> = entries
            .iter()
            .map(|entry| format!("\"{}\"", hex::encode(field(entry))))
            .collect();
        format!("'{{{}}}'::text[]", values.join(","))
    };
    // The select list converts each column back to text, from the dump's encoding.
    let decoded_columns = ["kind", "nsp", "name"].map(|column| {
        format!(
            "convert_from(decode({column}, 'hex'), '{}') AS {column}",
            toc.encoding
        )
    });
    format!(
        "(SELECT id, {}, n FROM unnest('{{{}}}'::bigint[], {}, {}, {}) WITH ORDINALITY u (id, kind, nsp, name, n)) o",
        decoded_columns.join(", "),
        ids.join(","),
        hex_array(|entry| entry.kind.as_bytes()),
        hex_array(|entry| &entry.schema),
        hex_array(|entry| &entry.name)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_program_inherits_an_encoding() {
        let psql = Psql {
            program: "psql".into(),
            connection: "shop".to_owned(),
            environment: Vec::new(),
        };
        for command in [psql.command(), psql.client("pg_restore")] {
            let encoding = command.get_envs().find(|(name, _)| *name == "PGCLIENTENCODING");
            assert_eq!(encoding.and_then(|(_, value)| value?.to_str()), Some("SQL_ASCII"));
        }
    }
}
