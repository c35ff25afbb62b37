//! Takes a base backup directly over the replication protocol.
//!
//! `pg_basebackup` would add a process that copies every byte, and it can write tablespaces only to files.

use crate::backup::merged_archive::Merger;
use agent_ports::ArchiveStream;
use futures::future::BoxFuture;
use pg_client::{Stream, Target};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// How many chunks are buffered between the server and the reader.
const AHEAD: usize = 4;
/// The limit on a message's size. The server's messages are at most 64 KiB here.
const MESSAGE_MAX: usize = 64 << 20;
/// The minimum size of each chunk that is passed on, except the last.
const PIECE: usize = 256 << 10;

const DATA_CORRUPTED: &[u8] = b"XX001";
const MAX_WARNINGS: usize = 100;

/// The options of a `BASE_BACKUP` command.
pub struct Wanted {
    /// The local server, over its socket.
    pub target: Target,
    pub max_rate_kb: Option<u32>,
}

impl Wanted {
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
    pieces: mpsc::Receiver<Vec<u8>>,
    /// The task that reads from the server. `None` once its result was taken.
    copying: Option<JoinHandle<Result<Vec<String>, String>>>,
    checksum_failures: Vec<String>,
    /// A value that must live as long as the backup, such as a session.
    _kept: K,
}

impl<K> Drop for BaseBackupStream<K> {
    fn drop(&mut self) {
        if let Some(copying) = &self.copying {
            copying.abort();
        }
    }
}

impl<K> BaseBackupStream<K> {
    /// Starts the backup. `kept` is dropped with the stream.
    pub fn begin(wanted: Wanted, kept: K) -> BaseBackupStream<K> {
        let (into, pieces) = mpsc::channel(AHEAD);
        BaseBackupStream {
            pieces,
            copying: Some(tokio::spawn(copy(wanted, into))),
            checksum_failures: Vec::new(),
            _kept: kept,
        }
    }
}

impl<K: Send> ArchiveStream for BaseBackupStream<K> {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, String>> {
        Box::pin(async move {
            if let Some(piece) = self.pieces.recv().await {
                return Ok(Some(piece));
            }
            let Some(copying) = self.copying.take() else {
                return Ok(None);
            };
            let outcome = copying.await.map_err(|error| error.to_string())?;
            self.checksum_failures = outcome.map_err(|why| format!("base backup failed: {why}"))?;
            Ok(None)
        })
    }

    fn checksum_failures(&mut self) -> Vec<String> {
        std::mem::take(&mut self.checksum_failures)
    }
}

/// Runs the backup and sends the merged archive to `into`. Returns the checksum failures.
async fn copy(wanted: Wanted, into: mpsc::Sender<Vec<u8>>) -> Result<Vec<String>, String> {
    let mut server = Server::connect(wanted.target.clone()).await?;
    server.query(&wanted.command()).await?;
    let mut merger = Merger::default();
    let mut is_manifest = false;
    let mut complete = false;
    loop {
        let kind = match server.next().await {
            // The server reports checksum failures after it has sent the complete backup.
            Err(why) if complete && field(&server.body, b'C') == Some(DATA_CORRUPTED) => {
                server.warnings.extend(server.warnings.is_empty().then_some(why));
                return Ok(server.warnings);
            }
            kind => kind?,
        };
        match kind {
            b'D' => {
                if let Some((oid, location)) = tablespace(&server.body)? {
                    merger.tablespace(oid, &location)?;
                }
            }
            b'd' => match server.body.split_first() {
                Some((b'n', names)) => merger.begin(archive_of(names)?)?,
                Some((b'm', _)) => is_manifest = true,
                Some((b'd', piece)) if is_manifest => merger.manifest(piece),
                Some((b'd', piece)) => merger.feed(piece)?,
                // A progress report.
                Some((b'p', _)) => {}
                other => {
                    return Err(format!(
                        "unexpected message type \"{}\"",
                        other
                            .map(|(kind, _)| char::from(*kind).to_string())
                            .unwrap_or_default()
                    ));
                }
            },
            b'c' => {
                merger.end()?;
                complete = true;
            }
            b'Z' if complete => return Ok(Vec::new()),
            b'Z' => return Err("the server sent no data".to_owned()),
            // RowDescription, CommandComplete and CopyOutResponse need no action.
            b'T' | b'C' | b'H' => {}
            other => return Err(unknown(other)),
        }
        let enough = if complete { 1 } else { PIECE };
        if merger.made() >= enough && into.send(merger.take()).await.is_err() {
            return Err("the reader closed the backup stream".to_owned());
        }
    }
}

fn unknown(kind: u8) -> String {
    format!("unexpected message type {:?} from the server", char::from(kind))
}

/// Parses a row of the server's tablespace list. Returns `None` for the data directory, and for rows of other results.
fn tablespace(row: &[u8]) -> Result<Option<(u32, String)>, String> {
    let odd = || "could not parse the server's tablespace list".to_owned();
    let mut rest = row.get(2..).ok_or_else(odd)?;
    let columns = u16::from_be_bytes([row[0], row[1]]);
    let mut values = Vec::new();
    for _ in 0..columns {
        let (length, after) = rest.split_first_chunk::<4>().ok_or_else(odd)?;
        // -1 is NULL.
        let length = usize::try_from(i32::from_be_bytes(*length)).ok();
        let (value, after) = after.split_at_checked(length.unwrap_or(0)).ok_or_else(odd)?;
        values.push(length.map(|_| String::from_utf8_lossy(value).into_owned()));
        rest = after;
    }
    match values.as_slice() {
        [Some(oid), Some(location), _] => {
            let oid = oid.parse().map_err(|_| odd())?;
            Ok(Some((oid, location.clone())))
        }
        _ => Ok(None),
    }
}

/// Returns the tablespace OID for an archive named `OID.tar`, or `None` for `base.tar`.
fn archive_of(names: &[u8]) -> Result<Option<u32>, String> {
    let name = names.split(|byte| *byte == 0).next().unwrap_or_default();
    let name = String::from_utf8_lossy(name);
    match name.strip_suffix(".tar") {
        Some("base") => Ok(None),
        Some(oid) if oid.parse::<u32>().is_ok() => Ok(oid.parse().ok()),
        _ => Err(format!("unexpected archive {name:?} from the server")),
    }
}

/// A replication connection over the server's Unix socket.
struct Server {
    stream: BufReader<Box<dyn Stream>>,
    /// The body of the last message.
    body: Vec<u8>,
    warnings: Vec<String>,
}

impl Server {
    async fn connect(target: Target) -> Result<Server, String> {
        let target = target
            .with("replication", "true")
            .with("application_name", "pgctl-backup");
        let connection = tokio::time::timeout(CONNECT_WITHIN, target.connect())
            .await
            .map_err(|_| "connection to the server's socket timed out".to_owned())?
            .map_err(|error| format!("could not connect to socket {error}"))?;
        Ok(Server {
            stream: BufReader::with_capacity(PIECE, connection.into_stream()),
            body: Vec::new(),
            warnings: Vec::new(),
        })
    }

    async fn query(&mut self, text: &str) -> Result<(), String> {
        self.send(b'Q', &[text.as_bytes(), &[0]].concat()).await
    }

    async fn send(&mut self, kind: u8, body: &[u8]) -> Result<(), String> {
        let length = i32::try_from(body.len() + 4).map_err(|_| "a message is too long".to_owned())?;
        let mut message = vec![kind];
        message.extend_from_slice(&length.to_be_bytes());
        message.extend_from_slice(body);
        let sent = self.stream.get_mut().write_all(&message).await;
        sent.map_err(|error| error.to_string())
    }

    /// Reads the next message and returns its type. Skips notices and parameter status messages.
    async fn next(&mut self) -> Result<u8, String> {
        let lost = |error: std::io::Error| format!("lost the connection to the server: {error}");
        loop {
            let kind = self.stream.read_u8().await.map_err(lost)?;
            let length = self.stream.read_u32().await.map_err(lost)?;
            let length = usize::try_from(length).unwrap_or(usize::MAX).saturating_sub(4);
            if length > MESSAGE_MAX {
                return Err(unknown(kind));
            }
            self.body.resize(length, 0);
            self.stream.read_exact(&mut self.body).await.map_err(lost)?;
            match kind {
                b'E' => return Err(said(&self.body)),
                b'N' => {
                    let said = said(&self.body);
                    tracing::info!(said, "received a server notice during the base backup");
                    if field(&self.body, b'V') == Some(b"WARNING") && self.warnings.len() < MAX_WARNINGS {
                        self.warnings.push(said);
                    }
                }
                b'S' => {}
                other => return Ok(other),
            }
        }
    }
}

fn field(body: &[u8], kind: u8) -> Option<&[u8]> {
    body.split(|byte| *byte == 0)
        .find_map(|field| field.strip_prefix(&[kind]))
}

/// Formats an error or a notice, with its detail and hint.
fn said(body: &[u8]) -> String {
    let fields = body.split(|byte| *byte == 0).filter_map(<[u8]>::split_first);
    let wanted = fields.filter(|(kind, _)| matches!(kind, b'M' | b'D' | b'H'));
    let texts: Vec<String> = wanted
        .map(|(_, text)| String::from_utf8_lossy(text).into_owned())
        .collect();
    texts.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(values: &[Option<&str>]) -> Vec<u8> {
        let mut row = u16::try_from(values.len()).expect("few").to_be_bytes().to_vec();
        for value in values {
            let length = value.map_or(-1, |value| i32::try_from(value.len()).expect("short"));
            row.extend(length.to_be_bytes());
            row.extend(value.unwrap_or_default().as_bytes());
        }
        row
    }

    #[test]
    fn rows_of_tablespaces_are_told_from_others() {
        let of = |values: &[Option<&str>]| tablespace(&row(values));
        let fast = Some((16_384, "/srv/fast".to_owned()));
        assert_eq!(of(&[Some("16384"), Some("/srv/fast"), None]), Ok(fast));
        assert_eq!(of(&[None, None, Some("1")]), Ok(None), "the data directory");
        assert_eq!(of(&[Some("0/2000028"), Some("1")]), Ok(None), "the start position");
        assert!(of(&[Some("x"), Some("/a"), None]).is_err());
        let whole = row(&[Some("16384"), Some("/srv/fast"), None]);
        for length in 0..whole.len() {
            assert!(tablespace(&whole[..length]).is_err(), "cut off at {length}");
        }
    }

    #[test]
    fn archives_are_told_by_their_names() {
        assert_eq!(archive_of(b"base.tar\0\0"), Ok(None));
        assert_eq!(archive_of(b"16384.tar\0/srv/fast\0"), Ok(Some(16_384)));
        assert!(archive_of(b"16384.tar.gz\0\0").is_err() && archive_of(b"").is_err());
    }

    #[test]
    fn what_the_server_says_is_passed_on() {
        let body = b"SERROR\0C42501\0Mno\0Dbecause\0Htry\0Fx.c\0\0";
        assert_eq!(said(body), "no; because; try");
    }

    #[test]
    fn the_order_says_what_is_wanted() {
        let mut wanted = Wanted {
            target: Target::socket("/nowhere", 5432, "postgres"),
            max_rate_kb: None,
        };
        assert!(!wanted.command().contains("MAX_RATE"));
        wanted.max_rate_kb = Some(1024);
        assert!(wanted.command().ends_with("MAX_RATE 1024)"));
    }
}
