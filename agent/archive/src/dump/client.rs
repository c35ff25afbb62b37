//! Builds the command lines of the PostgreSQL client programs that a dump runs against the local server.
//!
//! Each program writes the encoding of its database. It would otherwise use `client_encoding`, which the server, a role
//! or a database can set to an encoding that lacks some of the stored characters.

use crate::Archive;
use crate::dump::catalog::Catalog;
use crate::dump::error::DumpError;
use crate::local_server::MAINTENANCE_DATABASE;
use std::path::PathBuf;
use std::process::Command;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::task::JoinHandle;

/// Builds a command for a PostgreSQL client program that connects to the local server. The archive's own socket is in
/// the server's socket directory and has the server's port as its extension, so both are taken from its path.
fn client_command(archive: &Archive, program: &str) -> Command {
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

/// Builds the `pg_dump` command for a database, without a format.
pub(crate) async fn pg_dump_command(
    archive: &Archive,
    catalog: &Catalog,
    database: &str,
) -> Result<Command, DumpError> {
    let encoding = encoding_option(catalog, database).await?;
    let mut command = client_command(archive, "pg_dump");
    command.arg(format!("--dbname={}", conninfo(database)));
    // The repository compresses the dump.
    command.arg("--compress=0").args(encoding);
    Ok(command)
}

/// Builds the command that dumps the global objects, which it reads in the maintenance database.
pub(crate) async fn globals_command(archive: &Archive, catalog: &Catalog) -> Result<Command, DumpError> {
    let encoding = encoding_option(catalog, MAINTENANCE_DATABASE).await?;
    let mut command = client_command(archive, "pg_dumpall");
    command.arg("--globals-only").args(encoding);
    Ok(command)
}

/// Returns `None` for a missing database, which the program then reports.
async fn encoding_option(catalog: &Catalog, database: &str) -> Result<Option<String>, DumpError> {
    let encoding = catalog.encoding(database).await?;
    Ok(encoding.map(|encoding| format!("--encoding={encoding}")))
}

/// Collects a program's messages, which are in the database's encoding.
pub(crate) fn collect_messages(mut stderr: impl AsyncRead + Send + Unpin + 'static) -> JoinHandle<String> {
    tokio::spawn(async move {
        let mut bytes = Vec::new();
        // A read error only loses part of the error message.
        let _ = stderr.read_to_end(&mut bytes).await;
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

/// Returns a connection string for a database, whatever characters its name contains.
fn conninfo(database: &str) -> String {
    format!("dbname={}", pg_quote::conninfo_value(database))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn keeps_a_message_that_is_not_utf8() {
        let message = collect_messages(&b"table \"caf\xe9\" is damaged"[..]).await;
        assert_eq!(message.expect("the task"), "table \"caf\u{fffd}\" is damaged");
    }

    #[test]
    fn quotes_database_name_in_conninfo() {
        assert_eq!(conninfo("shop"), "dbname=shop");
        assert_eq!(conninfo(r"it's host=x \"), r"dbname='it\'s host=x \\'");
    }
}
