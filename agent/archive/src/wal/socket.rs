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
    let listener = listen_with_retries(&path, owner).await;
    let handler = Handler {
        pusher,
        fetcher,
        restore_source,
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
                let handler = handler.clone();
                tokio::spawn(async move {
                    let handling = handler.handle_connection(stream);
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

async fn listen_with_retries(path: &Path, owner: (u32, u32)) -> UnixListener {
    let mut warned = false;
    let started = tokio::time::Instant::now();
    loop {
        let error = match listen(path, owner) {
            Ok(listener) => return listener,
            Err(error) => error,
        };
        let directory_may_still_appear =
            error.kind() == std::io::ErrorKind::NotFound && started.elapsed() < DIRECTORY_GRACE;
        if !warned && !directory_may_still_appear {
            warned = true;
            tracing::warn!(socket = %path.display(), %error, "could not listen on the WAL archiving socket; retrying");
        }
        tokio::time::sleep(RETRY_DELAY).await;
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

#[derive(Clone)]
struct Handler {
    pusher: Arc<Pusher>,
    fetcher: Arc<Fetcher>,
    restore_source: Arc<RecoveryWalSource>,
}

#[derive(Clone, Copy)]
enum FetchFor {
    Rewind,
    Standby,
}

impl Handler {
    async fn handle_connection(&self, stream: UnixStream) -> std::io::Result<()> {
        let (reader, mut writer) = stream.into_split();
        let mut line = String::new();
        let mut limited = BufReader::new(reader.take(MAX_REQUEST_BYTES));
        let read = tokio::time::timeout(REQUEST_TIMEOUT, limited.read_line(&mut line)).await;
        read.map_err(|_| std::io::Error::other("timed out waiting for a request"))??;
        let into = link_destination(limited.buffer());
        let reply = match line.trim_end_matches('\n').split_once(' ') {
            Some(("get", name)) => return self.send_file(&mut writer, name, FetchFor::Rewind, into).await,
            Some(("follow", name)) => {
                return self.send_file(&mut writer, name, FetchFor::Standby, into).await;
            }
            Some(("push", path)) => self.push(path).await,
            Some(("wrote", name)) => self.wrote(name).await?.to_owned(),
            Some(("sent", name)) => self.record_sent(name).await?,
            Some(("command-result", result)) => {
                let error = (result != "ok").then(|| redact::text(result));
                self.pusher.record_command_result(error);
                "ok".to_owned()
            }
            _ => "unrecognized request: pgctl-wal and pgctl-agent have different versions".to_owned(),
        };
        send_line(&mut writer, &reply).await
    }

    async fn push(&self, path: &str) -> String {
        if self.restore_source.is_active() {
            return "WAL archiving is suspended until the in-place restore on this node is committed"
                .to_owned();
        }
        match self.pusher.push(path).await {
            Ok(()) => "ok".to_owned(),
            Err(error) => error.to_string(),
        }
    }

    async fn wrote(&self, name: &str) -> std::io::Result<&'static str> {
        let name = WalName::parse(name).filter(|_| !self.restore_source.is_active());
        let pusher = Arc::clone(&self.pusher);
        let is_own = tokio::task::spawn_blocking(move || pusher.is_own_file(name?)).await?;
        Ok(match is_own {
            Some(true) => "yes",
            Some(false) => "no",
            None => "unknown",
        })
    }

    async fn record_sent(&self, name: &str) -> std::io::Result<String> {
        let (name, pusher) = (WalName::parse(name), Arc::clone(&self.pusher));
        let record = move || name.map_or(Ok(()), |name| pusher.record_sent(name));
        Ok(match tokio::task::spawn_blocking(record).await? {
            Ok(()) => "ok".to_owned(),
            Err(error) => error.to_string(),
        })
    }

    async fn send_file(
        &self,
        writer: &mut OwnedWriteHalf,
        name: &str,
        purpose: FetchFor,
        into: Option<&Path>,
    ) -> std::io::Result<()> {
        let Some(name) = WalName::parse(name) else {
            return send_line(writer, "absent").await;
        };
        // During an in-place restore, the recovery plan answers every fetch.
        if let Some(planned) = self.restore_source.fetch(name).await {
            return match planned {
                Ok(Some(file)) => match into.and_then(|path| file.link(path)) {
                    Some(size) => send_line(writer, &format!("linked {size}")).await,
                    None => send_content(writer, &file.read()?).await,
                },
                Ok(None) => send_line(writer, "absent").await,
                Err(error) => send_line(writer, &error.to_string()).await,
            };
        }
        let fetched = match purpose {
            FetchFor::Rewind => self.fetcher.fetch_for_rewind(name).await,
            FetchFor::Standby => self.fetcher.fetch_for_standby(name).await,
        };
        match fetched {
            Ok(Some(content)) => send_content(writer, &content).await,
            Ok(None) => send_line(writer, "absent").await,
            Err(error) => send_line(writer, &error.to_string()).await,
        }
    }
}

/// Parses `into PATH`.
fn link_destination(second_line: &[u8]) -> Option<&Path> {
    let line = std::str::from_utf8(second_line).ok()?;
    Some(Path::new(line.strip_prefix("into ")?.strip_suffix('\n')?))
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
