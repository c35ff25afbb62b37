//! Builds the command lines of the PostgreSQL client programs that a dump runs against the local server.

use crate::Archive;
use crate::dump::error::DumpError;
use crate::program::run_to_completion;
use std::path::PathBuf;
use std::process::Command;

/// Builds a command for a PostgreSQL client program that connects to the local server. The archive's own socket is in
/// the server's socket directory and has the server's port as its extension, so both are taken from its path.
pub(crate) fn client_command(archive: &Archive, program: &str) -> Command {
    let socket: &PathBuf = &archive.config.socket;
    let mut command = archive.source.low_priority_command(program);
    command
        .arg("--no-password")
        .arg(format!("--username={}", archive.source.superuser()));
    if let Some(dir) = socket.parent() {
        command.arg(format!("--host={}", dir.display()));
    }
    if let Some(port) = socket.extension().and_then(|port| port.to_str()) {
        command.arg(format!("--port={port}"));
    }
    command
}

/// Builds a `pg_dump` command that writes the database's own encoding, whatever `client_encoding` is set to.
pub(crate) async fn pg_dump_command(archive: &Archive, database: &str) -> Result<Command, DumpError> {
    let dbname = format!("--dbname={}", conninfo(database));
    let mut command = client_command(archive, "pg_dump");
    // The repository compresses the dump.
    command.args([&dbname, "--compress=0"]);
    // `pg_dump` reports a failure to connect.
    if let Some(encoding) = show(archive, database, "server_encoding").await? {
        command.arg(format!("--encoding={encoding}"));
    }
    Ok(command)
}

/// Returns the value that a parameter has for `pg_dump`, or `None` if the database accepts no connection.
pub(crate) async fn show(archive: &Archive, database: &str, name: &str) -> Result<Option<String>, DumpError> {
    let mut query = client_command(archive, "psql");
    query.args([
        "-AtX",
        "-c",
        &format!("SHOW {name}"),
        &format!("--dbname={}", conninfo(database)),
    ]);
    let output = run_to_completion(query)
        .await?
        .filter(|(succeeded, _)| *succeeded);
    // Any warnings follow the value.
    Ok(output.and_then(|(_, text)| Some(text.lines().next()?.to_owned())))
}

/// Returns a connection string for a database, whatever characters its name contains.
pub(crate) fn conninfo(database: &str) -> String {
    format!("dbname={}", pg_quote::conninfo_value(database))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_database_name_in_conninfo() {
        assert_eq!(conninfo("shop"), "dbname=shop");
        assert_eq!(conninfo(r"it's host=x \"), r"dbname='it\'s host=x \\'");
    }
}
