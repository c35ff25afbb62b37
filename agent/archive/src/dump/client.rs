//! Builds the command lines of the PostgreSQL client programs that a dump runs against the local server.

use crate::Archive;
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
