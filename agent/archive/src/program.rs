//! Runs the PostgreSQL client programs whose whole output a drill or a dump needs.

use std::process::{Command, Stdio};

/// Runs a program, and returns whether it succeeded and its output. Returns `None` if the program is not installed.
pub(crate) async fn run_to_completion(mut command: Command) -> std::io::Result<Option<(bool, String)>> {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut command = tokio::process::Command::from(command);
    match command.kill_on_drop(true).output().await {
        Ok(output) => {
            let text = [output.stdout, output.stderr].concat();
            let text = String::from_utf8_lossy(&text).into_owned();
            // `nice` and `env` exit with these codes if they cannot run the program.
            if matches!(output.status.code(), Some(126 | 127)) {
                return Ok(None);
            }
            Ok(Some((output.status.success(), text)))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}
