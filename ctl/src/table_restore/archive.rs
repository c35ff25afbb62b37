//! Turns entries of a `pg_dump` archive into an SQL script by running `pg_restore`, for restoring single tables. An
//! entry is one item of the archive's table of contents (`Toc`).

use super::toc::{Entry, Toc};
use super::{could_not_run, succeeded};
use crate::failure::Failure;
use crate::pg_tools;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

pub struct Archive {
    pub toc: Toc,
    location: Location,
    pg_restore: PathBuf,
    /// The file for `--use-list`.
    list: PathBuf,
}

enum Location {
    /// Passed as standard input, because `pg_restore` may run under another account.
    File(File),
    Directory(PathBuf),
}

impl Archive {
    /// An archive in custom format. `work` is a private directory.
    pub fn in_file(mut file: File, pg_restore: PathBuf, work_dir: &Path) -> Result<Archive, Failure> {
        file.rewind().map_err(unreadable)?;
        Ok(Archive {
            toc: Toc::read(BufReader::new(&file)).map_err(unreadable)?,
            location: Location::File(file),
            pg_restore,
            list: work_dir.join("pgctl.list"),
        })
    }

    /// An archive in directory format, in a private directory.
    pub fn in_directory(directory: &Path, pg_restore: PathBuf) -> Result<Archive, Failure> {
        let file = os_account::open(directory.join("toc.dat")).map_err(unreadable)?;
        Ok(Archive {
            toc: Toc::read(BufReader::new(file)).map_err(unreadable)?,
            location: Location::Directory(directory.to_owned()),
            pg_restore,
            list: directory.join("pgctl.list"),
        })
    }

    /// Writes the file for `pg_restore --use-list`, and returns that option.
    pub fn use_list(&self, entries: &[&Entry]) -> Result<String, Failure> {
        let list: String = entries.iter().map(|entry| format!("{};\n", entry.id)).collect();
        let path = self.list.display();
        os_account::write(&self.list, list)
            .map_err(|error| Failure::local(format!("could not write file \"{path}\": {error}")))?;
        Ok(format!("--use-list={path}"))
    }

    /// A command that prints the script for `entries`.
    pub(super) fn script(&self, entries: &[&Entry]) -> Result<Command, Failure> {
        let mut command = pg_tools::command(&self.pg_restore);
        command.arg("--file=-").arg(self.use_list(entries)?);
        match &self.location {
            Location::Directory(path) => command.arg(path).stdin(Stdio::null()),
            Location::File(file) => {
                let mut input = file.try_clone().map_err(unreadable)?;
                input.rewind().map_err(unreadable)?;
                command.stdin(input)
            }
        };
        Ok(command)
    }

    /// Writes the script for the data `entries` to `output`. Returns the number of rows of each `TABLE DATA` entry.
    pub fn copy_data<'a>(
        &self,
        entries: &[&'a Entry],
        output: &mut impl Write,
    ) -> Result<Vec<(&'a Entry, u64)>, Failure> {
        let child = self.script(entries)?.stdout(Stdio::piped()).spawn();
        let mut child = child.map_err(|error| could_not_run("pg_restore", &error))?;
        let script = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe.into());
        let counts = script.and_then(|script| count_rows(BufReader::new(script), output));
        let exit_status = child.wait();
        let counts = counts.map_err(|error| Failure::local(format!("could not copy the rows: {error}")))?;
        succeeded("pg_restore", exit_status)?;
        let tables = entries.iter().copied().filter(|entry| entry.kind == "TABLE DATA");
        let tables: Vec<&Entry> = tables.collect();
        if tables.len() != counts.len() {
            return Err(Failure::local(format!(
                "pg_restore returned the rows of {} tables instead of {}",
                counts.len(),
                tables.len()
            )));
        }
        Ok(tables.into_iter().zip(counts).collect())
    }
}

fn unreadable(error: io::Error) -> Failure {
    Failure::local(format!("could not read the dump's table of contents: {error}"))
}

/// Copies a script, and counts the rows of each complete `COPY` statement. The text format has one line for each row.
fn count_rows(mut script: impl BufRead, output: &mut impl Write) -> io::Result<Vec<u64>> {
    let mut counts = Vec::new();
    // `rows` is the count so far inside a `COPY` block, and `None` outside one.
    let mut rows = None;
    let mut line = Vec::new();
    while script.read_until(b'\n', &mut line)? > 0 {
        output.write_all(&line)?;
        rows = match rows {
            None => (line.ends_with(b" FROM stdin;\n") && !line.starts_with(b"--")).then_some(0),
            Some(count) if line == b"\\.\n" => {
                counts.push(count);
                None
            }
            Some(count) => Some(count + 1),
        };
        line.clear();
    }
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_rows_that_resemble_statements_and_ignores_an_unfinished_copy() {
        // Table `a` has three rows: one that resembles a `COPY`, an empty one and an escaped terminator. Table `b` has
        // none, and the `COPY` of `c` is unfinished.
        let script = "-- Data for Name: a FROM stdin;\nCOPY a (x) FROM stdin;\nCOPY b FROM stdin;\n\n\\\\.\n\\.\n\n\
                      COPY b  FROM stdin;\n\\.\nCOPY c (x) FROM stdin;\n1\n";
        let mut copied = Vec::new();
        assert_eq!(count_rows(script.as_bytes(), &mut copied).unwrap(), [3, 0]);
        assert_eq!(copied, script.as_bytes());
    }

    #[test]
    fn rejects_unknown_and_truncated_archives() {
        // The cases are an unsupported version (1.17), a truncated header and a plain SQL script.
        for bytes in [
            &b"PGDMP\x01\x11\0\x04\x08\x01"[..],
            b"PGDMP\x01\x0e\0\x04\x08\x01\0",
            b"-- SQL script",
        ] {
            assert!(Toc::read(bytes).is_err());
        }
    }
}
