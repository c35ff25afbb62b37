//! Serves `pgctl-wal`, the server's `archive_command` and `restore_command`, on a Unix socket. Each connection carries
//! a one-line request and a one-line reply, followed by the content if a file is returned.
//!
//! The requests are `push PATH` (archive a file), `get NAME` (fetch a file and wait for it) and `follow NAME` (fetch
//! for a standby, without a long wait). The reply is `ok`, `absent`, `content LENGTH` or an error message.
//!
//! For the operator's own archive command, `wrote NAME` asks whether it must run, `sent NAME` records that it has, and
//! `command-result` reports `ok` or its error.
//!
//! A fetch may have a second line, `into PATH`, in the same write. The agent can then put the file there itself, and
//! reply `linked LENGTH`. Earlier releases neither send nor read that line.

use crate::restore::recovery_wal::RecoveryWalSource;
use crate::wal::fetch::Fetcher;
use crate::wal::push::Pusher;
use repository::WalName;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{UnixListener, UnixStream};

const MAX_REQUEST_BYTES: u64 = 4096;
/// How long a client may take to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for a reply, which is shorter than the timeout of `pgctl-wal`.
const REPLY_TIMEOUT: Duration = Duration::from_secs(70);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long the socket's directory may be missing after startup before a warning is logged.
const DIRECTORY_GRACE: Duration = Duration::from_secs(60);

/// Serves requests forever. Binding is retried, because the socket's directory may be created later. `owner` is the
/// user ID and group ID of the server's account. `restore_source` supplies the WAL while an in-place restore runs.
pub(crate) async fn serve(
    path: PathBuf,
    owner: (u32, u32),
    pusher: Arc<Pusher>,
    fetcher: Arc<Fetcher>,
    restore_source: Arc<RecoveryWalSource>,
) {
    let mut warned = false;
    let started = tokio::time::Instant::now();
    let listener = loop {
        match listen(&path, owner) {
            Ok(listener) => break listener,
            Err(error) => {
                let directory_may_still_appear =
                    error.kind() == std::io::ErrorKind::NotFound && started.elapsed() < DIRECTORY_GRACE;
                if !warned && !directory_may_still_appear {
                    warned = true;
                    tracing::warn!(socket = %path.display(), %error, "could not listen on the WAL archiving socket; retrying");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    };
    // Only root, the server's user (`owner`) and the agent's own user may connect.
    let allowed_uids = [0, owner.0, nix::unistd::Uid::effective().as_raw()];
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let whose = stream.peer_cred().map(|peer| peer.uid());
                if !whose.as_ref().is_ok_and(|uid| allowed_uids.contains(uid)) {
                    tracing::warn!(
                        whose = whose.ok(),
                        "rejected WAL request from an unauthorized user"
                    );
                    continue;
                }
                let (pusher, fetcher) = (Arc::clone(&pusher), Arc::clone(&fetcher));
                let restore_source = Arc::clone(&restore_source);
                tokio::spawn(async move {
                    let handling = handle_connection(stream, &pusher, &fetcher, &restore_source);
                    let result = tokio::time::timeout(REPLY_TIMEOUT, handling).await;
                    if let Ok(Err(error)) = result {
                        tracing::debug!(%error, "lost connection to pgctl-wal");
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "could not accept connection from pgctl-wal");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

fn listen(path: &Path, owner: (u32, u32)) -> std::io::Result<UnixListener> {
    // Remove the socket of a previous agent. If that agent were still running, this one could not have bound its ports.
    match os_account::managed::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(path)?;
    os_account::managed::transfer_socket(path, owner)?;
    Ok(listener)
}

async fn handle_connection(
    stream: UnixStream,
    pusher: &Arc<Pusher>,
    fetcher: &Arc<Fetcher>,
    restore_source: &RecoveryWalSource,
) -> std::io::Result<()> {
    let (reader, mut writer) = stream.into_split();
    let mut line = String::new();
    let mut limited = BufReader::new(reader.take(MAX_REQUEST_BYTES));
    let read = tokio::time::timeout(REQUEST_TIMEOUT, limited.read_line(&mut line)).await;
    read.map_err(|_| std::io::Error::other("timed out waiting for a request"))??;
    let request = line.trim_end_matches('\n');
    let reply = match request.split_once(' ') {
        Some(("push", _)) if restore_source.is_active() => {
            "WAL archiving is suspended until the in-place restore on this node is committed".to_owned()
        }
        Some(("push", path)) => match pusher.push(path).await {
            Ok(()) => "ok".to_owned(),
            Err(error) => error.to_string(),
        },
        Some(("wrote", name)) => {
            let name = WalName::parse(name).filter(|_| !restore_source.is_active());
            let pusher = Arc::clone(pusher);
            let is_own = tokio::task::spawn_blocking(move || pusher.is_own_file(name?)).await?;
            is_own
                .map_or("unknown", |is_own| if is_own { "yes" } else { "no" })
                .to_owned()
        }
        Some(("sent", name)) => {
            let (name, pusher) = (WalName::parse(name), Arc::clone(pusher));
            let record = move || name.map_or(Ok(()), |name| pusher.record_sent(name));
            let recorded = tokio::task::spawn_blocking(record).await?;
            recorded.map_or_else(|error| error.to_string(), |()| "ok".to_owned())
        }
        Some(("command-result", result)) => {
            pusher.record_command_result((result != "ok").then(|| redact::text(result)));
            "ok".to_owned()
        }
        Some((verb @ ("get" | "follow"), name)) => {
            let Some(name) = WalName::parse(name) else {
                return send_line(&mut writer, "absent").await;
            };
            let second_line = std::str::from_utf8(limited.buffer()).ok();
            let into = second_line.and_then(|line| line.strip_prefix("into ")?.strip_suffix('\n'));
            // During an in-place restore, the recovery plan answers every fetch.
            let outcome = match restore_source.fetch(name).await {
                Some(Ok(Some(file))) => {
                    return match into.and_then(|path| file.link(Path::new(path))) {
                        Some(size) => send_line(&mut writer, &format!("linked {size}")).await,
                        None => send_content(&mut writer, &file.read()?).await,
                    };
                }
                Some(Ok(None)) => Ok(None),
                Some(Err(error)) => return send_line(&mut writer, &error.to_string()).await,
                None if verb == "get" => fetcher.fetch_for_rewind(name).await,
                None => fetcher.fetch_for_standby(name).await,
            };
            match outcome {
                Ok(None) => "absent".to_owned(),
                Err(error) => error.to_string(),
                Ok(Some(content)) => return send_content(&mut writer, &content).await,
            }
        }
        _ => "unrecognized request: pgctl-wal and pgctl-agent have different versions".to_owned(),
    };
    send_line(&mut writer, &reply).await
}

async fn send_content(writer: &mut OwnedWriteHalf, content: &[u8]) -> std::io::Result<()> {
    let head = format!("content {}\n", content.len());
    writer.write_all(head.as_bytes()).await?;
    writer.write_all(content).await?;
    writer.shutdown().await
}

async fn send_line(writer: &mut OwnedWriteHalf, reply: &str) -> std::io::Result<()> {
    let one_line = reply.replace(['\n', '\r'], " ");
    writer.write_all(format!("{one_line}\n").as_bytes()).await?;
    writer.shutdown().await
}
