//! `pgctl-wal`, which PostgreSQL runs as `archive_command`, and as `restore_command` if an agent serves the WAL.
//!
//! ```text
//! pgctl-wal SOCKET push %p
//! pgctl-wal SOCKET get %f %p
//! pgctl-wal SOCKET get-or-stream %f %p
//! pgctl-wal SOCKET get-or-wait %f %p
//! ```
//!
//! It only relays the request to the agent's Unix socket, and has no configuration, TLS or store access. The exit codes
//! are:
//!
//! * `push` exits with 0 only after the agent has confirmed that the file is durable. It never exceeds 125, which would
//!   terminate the server's archiver.
//! * `get` exits with 0 when the whole file is in place, with 1 if it is known not to exist, and otherwise with 200.
//!   The server then stops, instead of mistaking an outage for the end of the WAL.
//! * `get-or-stream` is for a standby that follows a primary. It exits with 1 instead of 200, so that the server falls
//!   back to streaming. The agent answers it from memory, because a server that waits here can neither stream nor be
//!   promoted.
//! * `get-or-wait` is for a server that is restored as a standby. It also exits with 1 on errors, after which the
//!   server retries indefinitely.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

/// The agent limits its own work, so this timeout only matters if it hangs.
const ANSWER: Duration = Duration::from_secs(75);
/// The timeout for a standby, whose requests the agent answers immediately.
const ANSWER_TO_STANDBY: Duration = Duration::from_secs(10);
/// The agent refused or was unreachable. The server keeps the file and retries.
const FAILED: u8 = 1;
/// The command line is invalid.
const USAGE: u8 = 2;
/// The file is known not to exist.
const ABSENT: u8 = 1;
/// Stops recovery, which must not continue as if the file did not exist.
const STOP: u8 = 200;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args_os()
        .skip(1)
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let code = match words.as_slice() {
        ["--version" | "-V"] => {
            writeln!(std::io::stdout(), "pgctl-wal {}", env!("BUILD_VERSION")).map_or(FAILED, |()| 0)
        }
        [socket, "push", path] => push(Path::new(socket), path),
        [socket, "get", name, path] => get(
            Path::new(socket),
            &format!("get {name}"),
            Path::new(path),
            ANSWER,
            STOP,
        ),
        [socket, "get-or-wait", name, path] => get(
            Path::new(socket),
            &format!("get {name}"),
            Path::new(path),
            ANSWER,
            ABSENT,
        ),
        [socket, "get-or-stream", name, path] => {
            let question = format!("follow {name}");
            get(
                Path::new(socket),
                &question,
                Path::new(path),
                ANSWER_TO_STANDBY,
                ABSENT,
            )
        }
        _ => {
            complain("usage: pgctl-wal SOCKET push %p | get %f %p | get-or-stream %f %p | get-or-wait %f %p");
            // A mistyped `get` must stop the server too, instead of ending its recovery.
            return ExitCode::from(if words.get(1) == Some(&"get") { STOP } else { USAGE });
        }
    };
    ExitCode::from(code)
}

fn push(socket: &Path, path: &str) -> u8 {
    match ask(socket, &format!("push {path}"), ANSWER) {
        Ok((answer, _)) if answer == "ok" => 0,
        Ok((answer, _)) => {
            complain(&format!("could not archive file \"{path}\": {answer}"));
            FAILED
        }
        Err(error) => {
            complain(&format!("could not archive file \"{path}\": {error}"));
            FAILED
        }
    }
}

fn get(socket: &Path, question: &str, path: &Path, within: Duration, otherwise: u8) -> u8 {
    match fetch(socket, question, path, within) {
        Ok(true) => 0,
        Ok(false) => ABSENT,
        // A standby asks several times a second, so its errors go to the agent's log and not to the server's.
        Err(_) if otherwise == ABSENT => ABSENT,
        Err(error) => {
            complain(&format!(
                "could not fetch WAL file (request \"{question}\"): {error}"
            ));
            otherwise
        }
    }
}

/// Fetches a file into `path`. Returns `false` if it does not exist.
fn fetch(socket: &Path, question: &str, path: &Path, within: Duration) -> Result<bool, String> {
    let (answer, mut rest) = ask(socket, question, within)?;
    if answer == "absent" {
        return Ok(false);
    }
    let length = answer
        .strip_prefix("content ")
        .and_then(|length| length.parse::<u64>().ok());
    let length = length.ok_or(answer)?;
    let mut unfinished = path.as_os_str().to_owned();
    unfinished.push(".pgctl");
    let unfinished = PathBuf::from(unfinished);
    let copied = File::create(&unfinished)
        .and_then(|mut file| std::io::copy(&mut (&mut rest).take(length), &mut file))
        .map_err(|error| format!("could not copy to file \"{}\": {error}", unfinished.display()))
        .and_then(|copied| {
            (copied == length)
                .then_some(())
                .ok_or_else(|| format!("agent sent only {copied} of {length} bytes"))
        })
        .and_then(|()| std::fs::rename(&unfinished, path).map_err(|error| error.to_string()));
    if copied.is_err() {
        // A leftover temporary file is harmless if it cannot be removed.
        let _ = std::fs::remove_file(&unfinished);
    }
    copied.map(|()| true)
}

/// Sends a request. Returns the first line of the reply, and a reader for the rest.
fn ask(socket: &Path, question: &str, within: Duration) -> Result<(String, BufReader<UnixStream>), String> {
    if question.contains('\n') {
        return Err("file name contains a line break".to_owned());
    }
    let at = |error: std::io::Error| {
        format!(
            "could not communicate with the agent at \"{}\": {error}",
            socket.display()
        )
    };
    // Connecting needs no timeout, because the socket is local.
    let mut stream = UnixStream::connect(socket).map_err(at)?;
    stream.set_read_timeout(Some(within)).map_err(at)?;
    stream.set_write_timeout(Some(within)).map_err(at)?;
    stream.write_all(format!("{question}\n").as_bytes()).map_err(at)?;
    let mut rest = BufReader::with_capacity(64 << 10, stream);
    let mut answer = String::new();
    rest.read_line(&mut answer).map_err(at)?;
    if !answer.ends_with('\n') {
        return Err("agent closed the connection without responding".to_owned());
    }
    Ok((answer.trim_end().to_owned(), rest))
}

fn complain(what: &str) {
    // Standard error is the server's log. A failure to write it cannot be reported.
    let _ = writeln!(std::io::stderr(), "pgctl-wal: {what}");
}
