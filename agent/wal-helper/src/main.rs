//! `pgctl-wal`, which PostgreSQL runs as `archive_command`, and as `restore_command` if an agent serves the WAL.
//!
//! ```text
//! pgctl-wal SOCKET push %p [--also COMMAND]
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

mod kept_command;

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

/// The agent limits its own work, so this timeout only matters if it hangs.
const REPLY_TIMEOUT: Duration = Duration::from_secs(75);
/// The timeout for a standby, whose requests the agent answers immediately.
const STANDBY_REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The agent refused or was unreachable. The server keeps the file and retries.
const FAILED: u8 = 1;
/// The command line is invalid.
const USAGE: u8 = 2;
/// The file is known not to exist.
const ABSENT: u8 = 1;
/// Stops recovery, which must not continue as if the file did not exist.
const STOP: u8 = 200;

/// The reason why a request to the agent failed.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("file name contains a line break")]
    LineBreak,
    #[error("could not communicate with the agent at \"{socket}\": {source}")]
    Socket { socket: PathBuf, source: io::Error },
    #[error("agent closed the connection without responding")]
    NoReply,
    /// The agent replied with an error message.
    #[error("{0}")]
    Rejected(String),
    #[error("could not copy to file \"{path}\": {source}")]
    Copy { path: PathBuf, source: io::Error },
    #[error("agent sent only {copied} of {length} bytes")]
    Truncated { copied: u64, length: u64 },
    #[error(transparent)]
    Rename(io::Error),
}

/// What the server does if a fetch fails.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnError {
    /// `get`
    Stop,
    /// `get-or-wait`
    Wait,
    /// `get-or-stream`
    Stream,
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args_os()
        .skip(1)
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let code = match words.as_slice() {
        ["--version" | "-V"] => print_version(),
        [socket, "push", path] => push(Path::new(socket), path),
        [socket, "push", path, "--also", command] => {
            kept_command::push_and_run(Path::new(socket), path, command)
        }
        [socket, "get", name, path] => get(Path::new(socket), name, Path::new(path), OnError::Stop),
        [socket, "get-or-wait", name, path] => get(Path::new(socket), name, Path::new(path), OnError::Wait),
        [socket, "get-or-stream", name, path] => {
            get(Path::new(socket), name, Path::new(path), OnError::Stream)
        }
        _ => {
            log_error(
                "usage: pgctl-wal SOCKET push %p [--also COMMAND] | get %f %p | get-or-stream %f %p | get-or-wait %f %p",
            );
            // A mistyped `get` must stop the server too, instead of ending its recovery.
            return ExitCode::from(if words.get(1) == Some(&"get") { STOP } else { USAGE });
        }
    };
    ExitCode::from(code)
}

fn print_version() -> u8 {
    let commit = option_env!("SOURCE_COMMIT").filter(|commit| !commit.is_empty());
    let commit = commit.map(|commit| format!(" ({commit})")).unwrap_or_default();
    writeln!(io::stdout(), "pgctl-wal {}{commit}", env!("CARGO_PKG_VERSION")).map_or(FAILED, |()| 0)
}

fn push(socket: &Path, path: &str) -> u8 {
    match send_request(socket, &format!("push {path}"), None, REPLY_TIMEOUT) {
        Ok((reply, _)) if reply == "ok" => 0,
        Ok((reply, _)) => {
            log_error(&format!("could not archive file \"{path}\": {reply}"));
            FAILED
        }
        Err(error) => {
            log_error(&format!("could not archive file \"{path}\": {error}"));
            FAILED
        }
    }
}

/// Fetches the WAL file `name` into `path`, and returns the exit code.
fn get(socket: &Path, name: &str, path: &Path, on_error: OnError) -> u8 {
    let (request, timeout) = match on_error {
        OnError::Stop | OnError::Wait => (format!("get {name}"), REPLY_TIMEOUT),
        OnError::Stream => (format!("follow {name}"), STANDBY_REPLY_TIMEOUT),
    };
    match fetch(socket, &request, path, timeout) {
        Ok(true) => 0,
        Ok(false) => ABSENT,
        // A standby asks several times a second, so its errors go to the agent's log and not to the server's.
        Err(_) if on_error != OnError::Stop => ABSENT,
        Err(error) => {
            log_error(&format!(
                "could not fetch WAL file (request \"{request}\"): {error}"
            ));
            STOP
        }
    }
}

/// Fetches a file into `path`. Returns `false` if it does not exist.
fn fetch(socket: &Path, request: &str, path: &Path, timeout: Duration) -> Result<bool, RequestError> {
    let (reply, mut rest) = send_request(socket, request, Some(path), timeout)?;
    if reply == "absent" {
        return Ok(false);
    }
    // The agent has put a prefetched file in place.
    if reply.starts_with("linked ")
        && path
            .metadata()
            .is_ok_and(|file| reply == format!("linked {}", file.len()))
    {
        return Ok(true);
    }
    let length = reply
        .strip_prefix("content ")
        .and_then(|length| length.parse::<u64>().ok());
    let length = length.ok_or(RequestError::Rejected(reply))?;
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(".pgctl");
    let temp_path = PathBuf::from(temp_path);
    let copied = copy_exactly(&mut rest, length, &temp_path)
        .and_then(|()| std::fs::rename(&temp_path, path).map_err(RequestError::Rename));
    if copied.is_err() {
        // A leftover temporary file is harmless if it cannot be removed.
        let _ = std::fs::remove_file(&temp_path);
    }
    copied.map(|()| true)
}

/// Writes the next `length` bytes of `reader` to a new file at `path`.
fn copy_exactly(reader: &mut BufReader<UnixStream>, length: u64, path: &Path) -> Result<(), RequestError> {
    let failed = |source| RequestError::Copy {
        path: path.to_owned(),
        source,
    };
    let mut file = File::create(path).map_err(failed)?;
    let copied = io::copy(&mut reader.take(length), &mut file).map_err(failed)?;
    if copied != length {
        return Err(RequestError::Truncated { copied, length });
    }
    Ok(())
}

/// Sends a request, with the destination of a fetch in a second line. Returns the first line of the reply, and a reader
/// for the rest.
fn send_request(
    socket: &Path,
    request: &str,
    into: Option<&Path>,
    timeout: Duration,
) -> Result<(String, BufReader<UnixStream>), RequestError> {
    if request.contains('\n') {
        return Err(RequestError::LineBreak);
    }
    let io_error = |source| RequestError::Socket {
        socket: socket.to_owned(),
        source,
    };
    // Connecting needs no timeout, because the socket is local.
    let mut stream = UnixStream::connect(socket).map_err(io_error)?;
    stream.set_read_timeout(Some(timeout)).map_err(io_error)?;
    stream.set_write_timeout(Some(timeout)).map_err(io_error)?;
    let into = into.and_then(|path| std::path::absolute(path).ok());
    let into = into
        .as_deref()
        .and_then(Path::to_str)
        .filter(|path| !path.contains('\n'));
    let second_line = into.map(|path| format!("into {path}\n")).unwrap_or_default();
    stream
        .write_all(format!("{request}\n{second_line}").as_bytes())
        .map_err(io_error)?;
    let mut rest = BufReader::with_capacity(64 << 10, stream);
    let mut reply = String::new();
    rest.read_line(&mut reply).map_err(io_error)?;
    if !reply.ends_with('\n') {
        return Err(RequestError::NoReply);
    }
    Ok((reply.trim_end().to_owned(), rest))
}

fn log_error(message: &str) {
    // Standard error is the server's log. A failure to write it cannot be reported.
    let _ = writeln!(io::stderr(), "pgctl-wal: {message}");
}
