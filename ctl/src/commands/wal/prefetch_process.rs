//! A background process that prefetches WAL for a restored server.
//!
//! `pgctl wal get` starts it and queries it first. It is only a cache: if it does not deliver the segment, the command
//! reads the repository directly, so a failure here never ends a recovery.

use super::get::write_atomically;
use crate::failure::Failure;
use crate::repositories::{Repositories, repository_failure};
use repository::{RecoveryPlan, RecoveryReader, Repository, Segment, WalName};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The socket's path. It is relative to the data directory, because the length of socket paths is limited. Base backups
/// skip names that start with `pgsql_tmp`.
const SOCKET: &str = "pgsql_tmp.pgctl-wal";
/// The process exits after this long without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);
/// The maximum size of a request, in bytes.
const REQUEST_MAX: u64 = 4096;
/// The disk space, or else the memory, for segments that the server has not requested yet.
const READ_AHEAD_BYTES: u64 = 128 << 20;
/// The first byte of a reply: the segment is in place, or its content follows.
const LINKED: u8 = b'l';
const CONTENT: u8 = b'c';

/// Whether the caller is the `restore_command` of a server on `data`.
fn is_run_by_server(data_dir: &Path) -> bool {
    let is_here = std::env::current_dir()
        .is_ok_and(|here| data_dir.canonicalize().is_ok_and(|data_dir| data_dir == here));
    is_here && is_recovering(data_dir)
}

fn is_recovering(data_dir: &Path) -> bool {
    [pg_formats::lock_file::LOCK_FILE, "recovery.signal"]
        .iter()
        .all(|name| data_dir.join(name).exists())
}

/// Starts the background process unless it is running. Without it, the recovery is only slower.
pub(super) fn ensure_started(data_dir: &Path) {
    if !is_run_by_server(data_dir) || UnixStream::connect(SOCKET).is_ok() {
        return;
    }
    let _ = std::fs::remove_file(SOCKET);
    // Bind the socket before spawning, so that the next `restore_command` cannot start a second process in the
    // meantime.
    let started = UnixListener::bind(SOCKET).and_then(|listener| {
        Command::new(std::env::current_exe()?)
            .args(std::env::args_os().skip(1))
            .arg("--read-ahead")
            .stdin(std::os::fd::OwnedFd::from(listener))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
    });
    if let Err(error) = started {
        eprintln!("pgctl: could not start reading WAL ahead: {error}");
    }
}

/// Asks the background process for `segment`, which has `size` bytes, and returns whether it is now at `path`.
pub(super) fn request(segment: Segment, size: u64, path: &Path, data_dir: &Path) -> bool {
    let try_request = || -> io::Result<bool> {
        let mut stream = UnixStream::connect(SOCKET)?;
        stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
        let absolute = std::path::absolute(path)?;
        let absolute = absolute.to_str().ok_or(io::ErrorKind::InvalidFilename)?;
        stream.write_all(format!("{segment} {absolute}").as_bytes())?;
        stream.shutdown(std::net::Shutdown::Write)?;
        let mut answer = [0];
        stream.read_exact(&mut answer)?;
        match answer {
            [CONTENT] => write_atomically(path, &mut stream, size).map(|()| true),
            [LINKED] => Ok(path.metadata()?.len() == size),
            _ => Ok(false),
        }
    };
    is_run_by_server(data_dir) && try_request().unwrap_or(false)
}

/// Runs the background process: answers requests until the recovery ends. Its standard input is the listening socket.
pub(super) async fn serve(
    repositories: &Repositories,
    plan: RecoveryPlan,
    data_dir: &Path,
) -> Result<(), Failure> {
    let failed = |error: io::Error| Failure::local(format!("could not read WAL ahead: {error}"));
    let listener = std::os::fd::AsFd::as_fd(&io::stdin()).try_clone_to_owned();
    let listener = UnixListener::from(listener.map_err(failed)?);
    listener.set_nonblocking(true).map_err(failed)?;
    let listener = tokio::net::UnixListener::from_std(listener).map_err(failed)?;
    let (config, _) = repositories.read()?;
    // Leave the data directory, because a process whose working directory is there would be mistaken for a running
    // server.
    let data_dir = &data_dir.canonicalize().map_err(failed)?;
    std::env::set_current_dir("/").map_err(failed)?;
    let socket = data_dir.join(SOCKET);
    // Identifies the socket file, to detect that it was removed or replaced by another process.
    let identity = || {
        std::fs::metadata(&socket)
            .ok()
            .map(|it| (it.ino(), it.ctime(), it.ctime_nsec()))
    };
    let own_socket = identity();

    let repository = Repository::open(&config).await.map_err(repository_failure)?;
    let reader = RecoveryReader::new(plan, data_dir, READ_AHEAD_BYTES);
    let mut last_request = Instant::now();
    while last_request.elapsed() < IDLE_TIMEOUT && is_recovering(data_dir) && identity() == own_socket {
        if let Ok(accepted) = tokio::time::timeout(POLL, listener.accept()).await {
            // Ignore errors, because the client then reads the repository directly.
            let _ = answer(accepted.map_err(failed)?.0, &reader, &repository, data_dir).await;
            last_request = Instant::now();
        }
    }
    if identity() == own_socket {
        std::fs::remove_file(&socket).map_err(failed)?;
    }
    Ok(())
}

/// Serves one request, which is a segment name and a destination path separated by a space. Returns `None` on failure.
async fn answer(
    mut stream: tokio::net::UnixStream,
    reader: &RecoveryReader,
    repository: &Repository,
    data_dir: &Path,
) -> Option<()> {
    let mut request = String::new();
    (&mut stream)
        .take(REQUEST_MAX)
        .read_to_string(&mut request)
        .await
        .ok()?;
    let (segment, path) = request.split_once(' ')?;
    let name = WalName::Segment(Segment::parse(segment)?);
    let file = reader.serve(repository, name).await.ok()??;
    // The server may have stopped meanwhile, and its directory may be being deleted.
    if !is_recovering(data_dir) {
        return None;
    }
    if file.link(Path::new(path)).is_some() {
        return stream.write_all(&[LINKED]).await.ok();
    }
    stream.write_all(&[CONTENT]).await.ok()?;
    stream.write_all(&file.read().ok()?).await.ok()
}
