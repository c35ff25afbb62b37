//! Takes a base backup directly over the replication protocol. `pg_basebackup` would add a process that copies every
//! byte, and it can write tablespaces only to files.
//!
//! The server sends one tar archive for the data directory and one for each tablespace, and then the manifest. A
//! background task combines them into one archive (`Merger`), and passes that to the reader in chunks.

use crate::backup::merged_archive::Merger;
use agent_ports::{ArchiveStream, PortError};
use futures::future::BoxFuture;
use pg_client::{Stream, Target};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How many chunks are buffered between the server and the reader.
const BUFFERED_CHUNKS: usize = 4;
/// The limit on a message's size. The server's messages are at most 64 KiB here.
const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// The minimum size of each chunk that is passed on, except the last.
const CHUNK_BYTES: usize = 256 << 10;

/// The SQLSTATE `data_corrupted`, which the server reports for checksum failures.
const DATA_CORRUPTED: &str = "XX001";
const MAX_WARNINGS: usize = 100;

/// Why a base backup could not be read from the server.
#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error("connection to the server's socket timed out")]
    ConnectTimeout,
    #[error("could not connect to socket {0}")]
    Connect(#[source] pg_client::ConnectError),
    #[error("a message is too long")]
    MessageTooLong,
    #[error(transparent)]
    Send(std::io::Error),
    #[error("lost the connection to the server: {0}")]
    ConnectionLost(#[source] std::io::Error),
    #[error("{message}")]
    Server { sqlstate: String, message: String },
    #[error("unexpected message type {kind:?} from the server")]
    UnexpectedMessage { kind: char },
    #[error("unexpected message type \"{}\"", .kind.map(String::from).unwrap_or_default())]
    UnexpectedCopyData { kind: Option<char> },
    #[error("unexpected archive {name:?} from the server")]
    UnexpectedArchive { name: String },
    #[error("could not parse the server's tablespace list")]
    InvalidTablespaceList,
    #[error("the server sent no data")]
    NoData,
    #[error(transparent)]
    Merge(#[from] super::merged_archive::MergeError),
    #[error("the reader closed the backup stream")]
    ReaderClosed,
}

#[derive(Debug, thiserror::Error)]
#[error("base backup failed: {0}")]
struct BackupFailed(#[source] StreamError);

/// The options of a `BASE_BACKUP` command.
pub struct BaseBackupOptions {
    /// The local server, over its socket.
    pub target: Target,
    /// The transfer rate limit, in kilobytes per second.
    pub max_rate_kb: Option<u32>,
}

impl BaseBackupOptions {
    fn command(&self) -> String {
        let mut command = "BASE_BACKUP ( LABEL 'pgctl', CHECKPOINT 'fast', WAIT 0, MANIFEST 'yes'".to_owned();
        if let Some(rate) = self.max_rate_kb {
            command.push_str(&format!(", MAX_RATE {rate}"));
        }
        command.push(')');
        command
    }
}

/// A base backup in progress. Dropping it cancels the backup.
pub struct BaseBackupStream<K> {
    chunks: mpsc::Receiver<Vec<u8>>,
    /// The task that reads from the server. `None` once its result was taken.
    task: Option<JoinHandle<Result<Vec<String>, StreamError>>>,
    checksum_failures: Vec<String>,
    /// A value that must live as long as the backup, such as a session.
    _resource: K,
}

impl<K> Drop for BaseBackupStream<K> {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

impl<K> BaseBackupStream<K> {
    /// Starts the backup. `resource` is dropped with the stream.
    pub fn begin(options: BaseBackupOptions, resource: K) -> BaseBackupStream<K> {
        let (sender, chunks) = mpsc::channel(BUFFERED_CHUNKS);
        BaseBackupStream {
            chunks,
            task: Some(tokio::spawn(run_backup(options, sender))),
            checksum_failures: Vec::new(),
            _resource: resource,
        }
    }
}

impl<K: Send> ArchiveStream for BaseBackupStream<K> {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, PortError>> {
        Box::pin(async move {
            if let Some(chunk) = self.chunks.recv().await {
                return Ok(Some(chunk));
            }
            let Some(task) = self.task.take() else {
                return Ok(None);
            };
            let outcome = task.await.map_err(PortError::retry)?;
            self.checksum_failures = outcome.map_err(|error| PortError::retry(BackupFailed(error)))?;
            Ok(None)
        })
    }

    fn checksum_failures(&mut self) -> Vec<String> {
        std::mem::take(&mut self.checksum_failures)
    }
}

/// Runs the backup and sends the merged archive to `sender`. Returns the checksum failures.
async fn run_backup(
    options: BaseBackupOptions,
    sender: mpsc::Sender<Vec<u8>>,
) -> Result<Vec<String>, StreamError> {
    let mut server = ReplicationConnection::connect(options.target.clone()).await?;
    server.query(&options.command()).await?;
    let mut merger = Merger::default();
    let mut receiving_manifest = false;
    let mut complete = false;
    loop {
        let kind = match server.next().await {
            // The server reports checksum failures after it has sent the complete backup. Its warnings have the
            // details; without any, the error's own message is used.
            Err(StreamError::Server { sqlstate, message }) if complete && sqlstate == DATA_CORRUPTED => {
                server
                    .warnings
                    .extend(server.warnings.is_empty().then_some(message));
                return Ok(server.warnings);
            }
            kind => kind?,
        };
        match kind {
            // DataRow: one tablespace, or a WAL position.
            b'D' => {
                if let Some((oid, location)) = parse_tablespace_row(&server.body)? {
                    merger.add_tablespace(oid, &location)?;
                }
            }
            // CopyData. Its first byte announces a new archive (`n`) or the manifest (`m`), or marks content (`d`).
            b'd' => match server.body.split_first() {
                Some((b'n', names)) => merger.begin(parse_archive_name(names)?)?,
                Some((b'm', _)) => receiving_manifest = true,
                Some((b'd', chunk)) if receiving_manifest => merger.feed_manifest(chunk),
                Some((b'd', chunk)) => merger.feed(chunk)?,
                // A progress report.
                Some((b'p', _)) => {}
                other => {
                    let kind = other.map(|(kind, _)| char::from(*kind));
                    return Err(StreamError::UnexpectedCopyData { kind });
                }
            },
            // CopyDone: all archives and the manifest have been sent.
            b'c' => {
                merger.finish()?;
                complete = true;
            }
            // ReadyForQuery: the command has ended.
            b'Z' if complete => return Ok(Vec::new()),
            b'Z' => return Err(StreamError::NoData),
            // RowDescription, CommandComplete and CopyOutResponse need no action.
            b'T' | b'C' | b'H' => {}
            other => {
                return Err(StreamError::UnexpectedMessage {
                    kind: char::from(other),
                });
            }
        }
        // Pass on full chunks, and at the end whatever remains.
        let min_bytes = if complete { 1 } else { CHUNK_BYTES };
        if merger.buffered_len() >= min_bytes && sender.send(merger.take()).await.is_err() {
            return Err(StreamError::ReaderClosed);
        }
    }
}

/// Parses a row of the server's tablespace list. Returns `None` for the data directory, and for rows of other results.
fn parse_tablespace_row(row: &[u8]) -> Result<Option<(u32, String)>, StreamError> {
    // A DataRow has a 16-bit column count, and then each value with a 32-bit length before it.
    let mut rest = row.get(2..).ok_or(StreamError::InvalidTablespaceList)?;
    let columns = u16::from_be_bytes([row[0], row[1]]);
    let mut values = Vec::new();
    for _ in 0..columns {
        let (length, after) = rest
            .split_first_chunk::<4>()
            .ok_or(StreamError::InvalidTablespaceList)?;
        // -1 is NULL.
        let length = usize::try_from(i32::from_be_bytes(*length)).ok();
        let (value, after) = after
            .split_at_checked(length.unwrap_or(0))
            .ok_or(StreamError::InvalidTablespaceList)?;
        values.push(length.map(|_| String::from_utf8_lossy(value).into_owned()));
        rest = after;
    }
    match values.as_slice() {
        // The columns are the OID, the location and the size.
        [Some(oid), Some(location), _] => {
            let oid = oid.parse().map_err(|_| StreamError::InvalidTablespaceList)?;
            Ok(Some((oid, location.clone())))
        }
        _ => Ok(None),
    }
}

/// Returns the tablespace OID for an archive named `OID.tar`, or `None` for `base.tar`.
fn parse_archive_name(names: &[u8]) -> Result<Option<u32>, StreamError> {
    let name = names.split(|byte| *byte == 0).next().unwrap_or_default();
    let name = String::from_utf8_lossy(name);
    match name.strip_suffix(".tar") {
        Some("base") => Ok(None),
        Some(oid) if oid.parse::<u32>().is_ok() => Ok(oid.parse().ok()),
        _ => Err(StreamError::UnexpectedArchive {
            name: name.into_owned(),
        }),
    }
}

/// A replication connection over the server's Unix socket.
struct ReplicationConnection {
    stream: BufReader<Box<dyn Stream>>,
    /// The body of the last message.
    body: Vec<u8>,
    warnings: Vec<String>,
}

impl ReplicationConnection {
    async fn connect(target: Target) -> Result<ReplicationConnection, StreamError> {
        let target = target
            .with("replication", "true")
            .with("application_name", "pgctl-backup");
        let connection = tokio::time::timeout(CONNECT_TIMEOUT, target.connect())
            .await
            .map_err(|_| StreamError::ConnectTimeout)?
            .map_err(StreamError::Connect)?;
        Ok(ReplicationConnection {
            stream: BufReader::with_capacity(CHUNK_BYTES, connection.into_stream()),
            body: Vec::new(),
            warnings: Vec::new(),
        })
    }

    async fn query(&mut self, text: &str) -> Result<(), StreamError> {
        self.send(b'Q', &[text.as_bytes(), &[0]].concat()).await
    }

    /// Sends a message of type `kind`. Its length field counts its own four bytes.
    async fn send(&mut self, kind: u8, body: &[u8]) -> Result<(), StreamError> {
        let length = i32::try_from(body.len() + 4).map_err(|_| StreamError::MessageTooLong)?;
        let mut message = vec![kind];
        message.extend_from_slice(&length.to_be_bytes());
        message.extend_from_slice(body);
        let sent = self.stream.get_mut().write_all(&message).await;
        sent.map_err(StreamError::Send)
    }

    /// Reads the next message and returns its type. Skips notices and parameter status messages.
    async fn next(&mut self) -> Result<u8, StreamError> {
        let lost = StreamError::ConnectionLost;
        loop {
            let kind = self.stream.read_u8().await.map_err(lost)?;
            let length = self.stream.read_u32().await.map_err(lost)?;
            let length = usize::try_from(length).unwrap_or(usize::MAX).saturating_sub(4);
            if length > MAX_MESSAGE_BYTES {
                return Err(StreamError::UnexpectedMessage {
                    kind: char::from(kind),
                });
            }
            self.body.resize(length, 0);
            self.stream.read_exact(&mut self.body).await.map_err(lost)?;
            match kind {
                // ErrorResponse. Its field `C` is the SQLSTATE.
                b'E' => {
                    let sqlstate = field(&self.body, b'C').unwrap_or_default();
                    return Err(StreamError::Server {
                        sqlstate: String::from_utf8_lossy(sqlstate).into_owned(),
                        message: error_message(&self.body),
                    });
                }
                // NoticeResponse. Its field `V` is the severity.
                b'N' => {
                    let notice = error_message(&self.body);
                    tracing::info!(said = notice, "received a server notice during the base backup");
                    if field(&self.body, b'V') == Some(b"WARNING") && self.warnings.len() < MAX_WARNINGS {
                        self.warnings.push(notice);
                    }
                }
                // ParameterStatus.
                b'S' => {}
                other => return Ok(other),
            }
        }
    }
}

/// Returns the field of type `kind` from the body of an `ErrorResponse` or `NoticeResponse`.
fn field(body: &[u8], kind: u8) -> Option<&[u8]> {
    body.split(|byte| *byte == 0)
        .find_map(|field| field.strip_prefix(&[kind]))
}

/// Formats an error or a notice, with its detail and hint.
fn error_message(body: &[u8]) -> String {
    let fields = body.split(|byte| *byte == 0).filter_map(<[u8]>::split_first);
    let relevant = fields.filter(|(kind, _)| matches!(kind, b'M' | b'D' | b'H'));
    let texts: Vec<String> = relevant
        .map(|(_, text)| String::from_utf8_lossy(text).into_owned())
        .collect();
    texts.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(values: &[Option<&str>]) -> Vec<u8> {
        let mut row = u16::try_from(values.len())
            .expect("the column count fits in 16 bits")
            .to_be_bytes()
            .to_vec();
        for value in values {
            let length = value.map_or(-1, |value| {
                i32::try_from(value.len()).expect("the value's length fits in 32 bits")
            });
            row.extend(length.to_be_bytes());
            row.extend(value.unwrap_or_default().as_bytes());
        }
        row
    }

    #[test]
    fn distinguishes_tablespace_rows_from_others() {
        let parse = |values: &[Option<&str>]| parse_tablespace_row(&row(values)).ok();
        let fast = Some((16_384, "/srv/fast".to_owned()));
        assert_eq!(parse(&[Some("16384"), Some("/srv/fast"), None]), Some(fast));
        assert_eq!(parse(&[None, None, Some("1")]), Some(None), "the data directory");
        assert_eq!(
            parse(&[Some("0/2000028"), Some("1")]),
            Some(None),
            "the start position"
        );
        assert!(parse(&[Some("x"), Some("/a"), None]).is_none());
        let complete = row(&[Some("16384"), Some("/srv/fast"), None]);
        for length in 0..complete.len() {
            assert!(
                parse_tablespace_row(&complete[..length]).is_err(),
                "a row truncated to {length} bytes was accepted"
            );
        }
    }

    #[test]
    fn parses_archive_names() {
        assert_eq!(parse_archive_name(b"base.tar\0\0").ok(), Some(None));
        assert_eq!(
            parse_archive_name(b"16384.tar\0/srv/fast\0").ok(),
            Some(Some(16_384))
        );
        assert!(parse_archive_name(b"16384.tar.gz\0\0").is_err() && parse_archive_name(b"").is_err());
    }

    #[test]
    fn formats_message_detail_and_hint() {
        let body = b"SERROR\0C42501\0Mno\0Dbecause\0Htry\0Fx.c\0\0";
        assert_eq!(error_message(body), "no; because; try");
    }

    #[test]
    fn command_includes_requested_options() {
        let mut options = BaseBackupOptions {
            target: Target::socket("/nowhere", 5432, "postgres"),
            max_rate_kb: None,
        };
        assert!(!options.command().contains("MAX_RATE"));
        options.max_rate_kb = Some(1024);
        assert!(options.command().ends_with("MAX_RATE 1024)"));
    }
}
