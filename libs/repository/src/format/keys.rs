//! Loads the repository key, which the operator provides, and wraps (encrypts) data keys with it. Data keys are the
//! random keys under which objects are encrypted.

use crate::config::RepositoryConfig;
use crate::error::{EncodeError, FileError, KeyError};
use crate::format::cipher::Secret;
use serde::{Deserialize, Serialize};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::process::Command;

/// The length of the suffix after the backup ID in a data key's name: a dash and 16 hexadecimal digits.
const KEY_SUFFIX_LEN: usize = 17;

const KEY_COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// A data key as stored in the repository.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WrappedKey {
    /// The ID of the repository key that wraps this data key.
    pub by: String,
    /// Nonce, key and tag, in hexadecimal.
    pub wrapped: String,
}

/// Wraps a data key with the repository key, and serializes it for storage under `name`.
pub(crate) fn wrap(repository_key: &Secret, data_key: &Secret, name: &str) -> Result<Vec<u8>, EncodeError> {
    let wrapped = WrappedKey {
        by: repository_key.id(),
        wrapped: repository_key.wrap(data_key, name).ok_or(EncodeError::WrapKey)?,
    };
    Ok(serde_json::to_vec(&wrapped)?)
}

/// Loads the repository key from its configured source. Returns `None` if the repository is not encrypted.
pub(crate) async fn load_repository_key(config: &RepositoryConfig) -> Result<Option<Secret>, KeyError> {
    let text = if let Some(file) = &config.key_file {
        let path = file.clone();
        tokio::task::spawn_blocking(move || limits::read_to_string(path))
            .await
            .unwrap_or_else(|error| Err(std::io::Error::other(error)))
            .map_err(FileError::of("read key_file", file))?
    } else if let Some(variable) = &config.key_variable {
        std::env::var(variable).map_err(|_| KeyError::VariableUnset(variable.clone()))?
    } else if let Some((program, arguments)) = config.key_command.split_first() {
        key_command_output(program, arguments, KEY_COMMAND_TIMEOUT).await?
    } else {
        return Ok(None);
    };
    // Do not quote the input in the error: it may be most of a key.
    Secret::parse(&text).map(Some).ok_or(KeyError::Malformed)
}

/// Runs the key command and returns its output. Kills it after the timeout, because the key service may hang and must
/// not block other repositories.
async fn key_command_output(
    program: &str,
    arguments: &[String],
    timeout: Duration,
) -> Result<String, KeyError> {
    let running = run_key_command(program, arguments);
    let output = tokio::time::timeout(timeout, running)
        .await
        .map_err(|_| KeyError::CommandTimeout {
            program: program.to_owned(),
            after: timeout,
        })?;
    let (status, stdout) = output.map_err(|source| KeyError::CommandIo {
        program: program.to_owned(),
        source,
    })?;
    if !status.success() {
        return Err(KeyError::CommandFailed {
            program: program.to_owned(),
            status,
        });
    }
    Ok(String::from_utf8_lossy(&stdout).into_owned())
}

async fn run_key_command(program: &str, arguments: &[String]) -> std::io::Result<(ExitStatus, Vec<u8>)> {
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let mut stdout = Vec::new();
    if let Some(pipe) = child.stdout.take() {
        pipe.take(limits::TEXT_BYTES as u64 + 1)
            .read_to_end(&mut stdout)
            .await?;
    }
    if stdout.len() > limits::TEXT_BYTES {
        let message = format!("output exceeds the size limit of {} kB", limits::TEXT_BYTES >> 10);
        return Err(std::io::Error::new(std::io::ErrorKind::FileTooLarge, message));
    }
    Ok((child.wait().await?, stdout))
}

/// Whether `key` is the data key of the backup, dump or drill `id`.
pub(crate) fn is_key_of(key: &str, id: &str) -> bool {
    let name = key.rsplit('/').next().unwrap_or_default();
    name.strip_prefix(id).is_some_and(|rest| {
        rest.len() == KEY_SUFFIX_LEN
            && rest.starts_with('-')
            && rest[1..].bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    #[tokio::test]
    async fn endless_output_is_refused() {
        let error = key_command_output("yes", &[], KEY_COMMAND_TIMEOUT)
            .await
            .expect_err("endless output must be rejected");
        assert!(
            matches!(&error, KeyError::CommandIo { source, .. } if source.kind() == std::io::ErrorKind::FileTooLarge),
            "{error}"
        );
    }

    #[tokio::test]
    async fn hung_key_command_times_out_without_blocking_runtime() {
        let arguments = ["600".to_owned()];
        // Both futures run on the runtime's only thread.
        let hangs = async {
            let output = key_command_output("sleep", &arguments, Duration::from_secs(1)).await;
            (output, Instant::now())
        };
        let other = async {
            tokio::time::sleep(Duration::from_millis(10)).await;
            Instant::now()
        };
        let ((output, ended), other) = tokio::join!(hangs, other);
        assert!(other < ended, "the command blocked the runtime");
        let why = output.expect_err("the command must time out");
        assert!(matches!(why, KeyError::CommandTimeout { .. }), "{why}");
        let echo = key_command_output("echo", &["0f".to_owned()], Duration::from_secs(60)).await;
        assert_eq!(echo.expect("run the command"), "0f\n");
    }
}
