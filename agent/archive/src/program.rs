//! Runs the PostgreSQL programs whose whole output a drill needs.

use std::process::{Command, Stdio};

pub(crate) enum Outcome {
    NotInstalled,
    Succeeded,
    /// Has the program's standard output, followed by its standard error.
    Failed(String),
}

pub(crate) async fn run_to_completion(mut command: Command) -> std::io::Result<Outcome> {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut command = tokio::process::Command::from(command);
    match command.kill_on_drop(true).output().await {
        Ok(output) if output.status.success() => Ok(Outcome::Succeeded),
        // `nice` and `env` exit with these codes if they cannot run the program.
        Ok(output) if matches!(output.status.code(), Some(126 | 127)) => Ok(Outcome::NotInstalled),
        Ok(output) => {
            let text = [output.stdout, output.stderr].concat();
            Ok(Outcome::Failed(String::from_utf8_lossy(&text).into_owned()))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Outcome::NotInstalled),
        Err(error) => Err(error),
    }
}
