//! Implements `pgctl-wal SOCKET push %p --also COMMAND`, which archives a WAL file to two destinations: it *pushes* the
//! file to the agent for the repositories, and *sends* it with the operator's own archive command.
//!
//! The server repeats a file until both destinations have it, and many commands fail on a file that they already have.
//! A marker next to the file's `.ready` file therefore records that the command has succeeded.

use super::{FAILED, REPLY_TIMEOUT, log_error, push, send_request};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const STATUS_DIR: &str = "pg_wal/archive_status";
/// How long one call keeps the operator's archive current while a repository fails.
const DRAIN_TIME: Duration = Duration::from_secs(10);
const MAX_ERROR_CHARS: usize = 500;

/// Archives the file at `path` to both destinations, and returns the exit code.
pub fn push_and_run(socket: &Path, path: &str, template: &str) -> u8 {
    let name = path.rsplit('/').next().unwrap_or(path);
    let (is_pushed, is_sent) = std::thread::scope(|scope| {
        let pushing = scope.spawn(|| push(socket, path));
        let is_sent = send(socket, name, template);
        (pushing.join().is_ok_and(|code| code == 0), is_sent)
    });
    if is_pushed && is_sent {
        // A leftover marker is harmless.
        let _ = fs::remove_file(status_file(name, "sent"));
        return 0;
    }
    if is_sent {
        drain(socket, template);
    }
    FAILED
}

fn status_file(name: &str, suffix: &str) -> PathBuf {
    Path::new(STATUS_DIR).join(format!("{name}.{suffix}"))
}

/// Runs the command for the later files, which the server does not request while this one fails.
fn drain(socket: &Path, template: &str) {
    let entries = fs::read_dir(STATUS_DIR).into_iter().flatten().flatten();
    let mut names = Vec::from_iter(
        entries.filter_map(|it| Some(it.file_name().to_str()?.strip_suffix(".ready")?.to_owned())),
    );
    names.sort();
    let started = Instant::now();
    for name in names {
        if started.elapsed() > DRAIN_TIME || !send(socket, &name, template) {
            return;
        }
    }
}

/// Runs the command for the file `name` if that is still needed. Returns whether the file is done.
fn send(socket: &Path, name: &str, template: &str) -> bool {
    if status_file(name, "sent").exists() {
        return true;
    }
    let ask = |request: &str| send_request(socket, request, None, REPLY_TIMEOUT).map(|(reply, _)| reply);
    // The agent answers `wrote` with whether the command must run for this file, and records `sent`.
    let result = match ask(&format!("wrote {name}")).as_deref() {
        // Without the agent's record, the file may be sent again after a rewind.
        Ok("yes") => run(name, template).inspect(|()| drop(ask(&format!("sent {name}")))),
        Ok("no") => Ok(()),
        _ => return false,
    };
    if let Err(error) = &result {
        log_error(error);
    }
    // The server's log has the error in any case.
    let _ = ask(&format!(
        "command-result {}",
        result.as_ref().err().map_or("ok", String::as_str)
    ));
    result.is_ok()
}

/// Runs the operator's command for the file `name`. On success, the file with its output becomes the marker.
fn run(name: &str, template: &str) -> Result<(), String> {
    let mut command = Command::new("/bin/sh");
    command.arg("-c").arg(expand(template, name)).stdin(Stdio::null());
    // A pipe would stay open in a daemon that the command starts. On a full volume, the output goes to the server's log.
    let output = status_file(name, "sending");
    if let Ok((first, second)) = File::create(&output).and_then(|file| Ok((file.try_clone()?, file))) {
        command.stdout(first).stderr(second);
    }
    let status = command.status();
    let text = fs::read(&output).unwrap_or_default();
    let _ = std::io::stderr().write_all(&text);
    let failure = match status {
        Ok(status) if status.success() => {
            let _ = fs::rename(&output, status_file(name, "sent"));
            return Ok(());
        }
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    let _ = fs::remove_file(&output);
    let line = error_line(&String::from_utf8_lossy(&text));
    Err(format!(
        "pgctl.archive_command failed for \"{name}\" ({failure}): {line}"
    ))
}

/// Replaces the placeholders of `archive_command` for the file `name`.
fn expand(template: &str, name: &str) -> String {
    let path = format!("pg_wal/{name}");
    let parts = template
        .split("%%")
        .map(|part| part.replace("%p", &path).replace("%f", name));
    parts.collect::<Vec<_>>().join("%")
}

/// Returns the likely cause in a failed command's output: the first error, or else the last line.
fn error_line(output: &str) -> String {
    let first_error = output.lines().find(|line| line.contains("ERROR"));
    let line = first_error.or_else(|| output.trim().lines().next_back());
    line.unwrap_or("no output")
        .trim()
        .chars()
        .take(MAX_ERROR_CHARS)
        .collect()
}
