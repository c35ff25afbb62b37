//! Builds the `archive_command` and `restore_command` values, which run `pgctl-wal`.

use agent_ports::WalCommands;
use std::path::{Path, PathBuf};

/// Why a program that is installed with the agent was not found.
#[derive(Debug, thiserror::Error)]
pub enum ProgramError {
    /// The agent's own executable, whose directory holds the program, is unknown.
    #[error("could not locate the agent executable: {0}")]
    NoAgentPath(#[source] std::io::Error),
    /// The program is not in that directory.
    #[error(
        "executable \"{program}\" is required for {purpose} but does not exist; install it in the same \
         directory as pgctl-agent"
    )]
    Missing { program: PathBuf, purpose: &'static str },
}

/// Returns the path of the socket for `pgctl-wal`. It is in the server's socket directory, which the server's user can
/// access.
#[must_use]
pub fn socket_path(socket_dir: &Path, port: u16) -> PathBuf {
    socket_dir.join(format!(".pgctl-wal.{port}"))
}

/// Builds the server's WAL commands. `pgctl-wal` must be in the same directory as the agent's executable.
///
/// # Errors
/// Fails if `pgctl-wal` is missing, because no WAL could be archived.
pub fn wal_commands(socket: &Path) -> Result<WalCommands, ProgramError> {
    let helper = installed_program("pgctl-wal", "WAL archiving")?;
    let command = |arguments: &str| format!("{} {} {arguments}", quoted(&helper), quoted(socket));
    // `push` is the `archive_command`. The others are the `restore_command` of a standby (`follow`), of a rewind
    // (`exact`), and of an in-place restore (`recover`).
    Ok(WalCommands {
        push: command("push %p"),
        follow: command("get-or-stream %f %p"),
        exact: command("get %f %p"),
        recover: command("get-or-wait %f %p"),
    })
}

/// The path of a program that is installed with the agent.
pub(crate) fn installed_program(name: &str, purpose: &'static str) -> Result<PathBuf, ProgramError> {
    let agent_path = std::env::current_exe().map_err(ProgramError::NoAgentPath)?;
    let program = agent_path.with_file_name(name);
    if !program.is_file() {
        return Err(ProgramError::Missing { program, purpose });
    }
    Ok(program)
}

/// Quotes a path for the shell, and escapes `%`, which PostgreSQL treats as a placeholder.
fn quoted(path: &Path) -> String {
    pg_quote::wal_command_word(&path.to_string_lossy())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_paths_for_shell_and_server() {
        assert_eq!(quoted(Path::new("/opt/a b")), "'/opt/a b'");
        assert_eq!(quoted(Path::new("/o'brien/%p")), r"'/o'\''brien/%%p'");
    }
}
