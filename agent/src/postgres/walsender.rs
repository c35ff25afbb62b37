//! A connection to another server's walsender, as a walreceiver makes it: by the replication protocol, which the client library does not
//! speak. It asks and reads answers; nothing that it is sent is kept.

use agent_core::pg::{Lsn, TimelineId};
use bytes::BytesMut;
use pg_client::tls::Tls;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use postgres_protocol::message::frontend;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// How long a step may take: to connect, or to have an answer.
const STEP: Duration = Duration::from_secs(3);
/// Bytes of a message; a walsender's own are 128 KiB at most.
const MESSAGE_MAX: usize = 4 << 20;
/// What a server shows of us in `pg_stat_replication` meanwhile: no name of a standby, so that no commit waits for it.
const APPLICATION: &str = "pgctl-enquiry";

/// Why there was no good answer.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// Of the server, with its code.
    #[error("{why} (SQLSTATE {sqlstate})")]
    Answered { sqlstate: String, why: String },
    /// Nobody answered, or in no way that was understood.
    #[error("{0}")]
    Silent(String),
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Refusal {
        Refusal::Silent(error.to_string())
    }
}

/// A connection, encrypted or not.
trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

pub struct Walsender {
    stream: BufReader<Box<dyn Duplex>>,
    /// Of the message that came last.
    body: Vec<u8>,
}

impl Walsender {
    /// `tls`: the server has to show who it is. `login`: user and password.
    ///
    /// # Errors
    /// The server is not reached, or refuses the login.
    pub async fn connect(
        host: &str,
        port: u16,
        tls: Option<&Tls>,
        (user, password): (&str, &str),
    ) -> Result<Walsender, Refusal> {
        let stream = bounded("the server did not respond", TcpStream::connect((host, port))).await??;
        let stream: Box<dyn Duplex> = match tls {
            None => Box::new(stream),
            Some(tls) => {
                Box::new(bounded("the server did not respond", encrypted(host, tls, stream)).await??)
            }
        };
        let mut server = Walsender {
            stream: BufReader::new(stream),
            body: Vec::new(),
        };
        let mut startup = BytesMut::new();
        let parameters = [
            ("user", user),
            ("replication", "true"),
            ("application_name", APPLICATION),
        ];
        frontend::startup_message(parameters, &mut startup)?;
        server.send(&startup).await?;
        server.log_in(password).await?;
        Ok(server)
    }

    async fn log_in(&mut self, password: &str) -> Result<(), Refusal> {
        let mut scram = ScramSha256::new(password.as_bytes(), ChannelBinding::unsupported());
        loop {
            let kind = self.next().await?;
            let Some((code, data)) = (kind == b'R')
                .then(|| self.body.split_first_chunk::<4>())
                .flatten()
            else {
                match kind {
                    b'Z' => return Ok(()),
                    // Its settings, a key to cancel with, and older minor versions of the protocol.
                    b'S' | b'K' | b'v' => continue,
                    other => return Err(unknown(other)),
                }
            };
            let mut answer = BytesMut::new();
            match i32::from_be_bytes(*code) {
                0 => continue,
                10 => frontend::sasl_initial_response(SCRAM_SHA_256, scram.message(), &mut answer)?,
                11 => {
                    scram.update(data)?;
                    frontend::sasl_response(scram.message(), &mut answer)?;
                }
                12 => {
                    scram.finish(data)?;
                    continue;
                }
                other => {
                    return Err(Refusal::Silent(format!(
                        "the server requested authentication method {other}, but the agent uses \
                         scram-sha-256"
                    )));
                }
            }
            self.send(&answer).await?;
        }
    }

    /// The first row of a command's answer.
    ///
    /// # Errors
    /// The server refuses it, or does not answer.
    pub async fn row(&mut self, command: &str) -> Result<Vec<Option<String>>, Refusal> {
        self.query(command).await?;
        let mut row = None;
        loop {
            match self.next().await? {
                b'D' if row.is_none() => row = values(&self.body),
                b'Z' => return row.ok_or_else(|| Refusal::Silent(format!("no response to {command}"))),
                b'T' | b'D' | b'C' => {}
                other => return Err(unknown(other)),
            }
        }
    }

    /// Whether WAL comes from `start` on. `more`: the server has some there. The connection is used up by it.
    ///
    /// # Errors
    /// The server refuses, at once or when it is to read that WAL.
    pub async fn streams_from(mut self, start: Lsn, timeline: TimelineId, more: bool) -> Result<(), Refusal> {
        self.query(&format!("START_REPLICATION PHYSICAL {start} TIMELINE {timeline}"))
            .await?;
        loop {
            match self.next().await? {
                // It has begun; what is removed is noticed when it is read.
                b'W' if more => {}
                b'd' if self.body.first() != Some(&b'w') => {}
                // That, or the end of a timeline.
                b'W' | b'd' | b'T' | b'c' => break,
                other => return Err(unknown(other)),
            }
        }
        let mut end = BytesMut::new();
        frontend::terminate(&mut end);
        // It notices by the closed connection, if not by this.
        let _ = self.send(&end).await;
        Ok(())
    }

    /// Tells the server, as the standby that `slot` belongs to, that no row is needed any more. The connection is used up by it.
    ///
    /// # Errors
    /// The server refuses, or does not answer.
    pub async fn needs_no_rows(mut self, slot: &str, start: Lsn) -> Result<(), Refusal> {
        self.query(&format!("START_REPLICATION SLOT {slot} PHYSICAL {start}"))
            .await?;
        while self.next().await? != b'W' {}
        let mut message = BytesMut::new();
        // Hot standby feedback without a transaction: its time, and twice an id and its epoch.
        frontend::CopyData::new([&b"h"[..], &[0; 24]].concat().as_slice())?.write(&mut message);
        // A status update that confirms no WAL, and asks for an answer: when that comes, the one before was read.
        frontend::CopyData::new([&b"r"[..], &[0; 32], &[1]].concat().as_slice())?.write(&mut message);
        self.send(&message).await?;
        loop {
            match self.next().await? {
                b'd' if self.body.first() == Some(&b'k') => return Ok(()),
                b'd' => {}
                other => return Err(unknown(other)),
            }
        }
    }

    async fn query(&mut self, text: &str) -> Result<(), Refusal> {
        let mut message = BytesMut::new();
        frontend::query(text, &mut message)?;
        self.send(&message).await
    }

    async fn send(&mut self, message: &[u8]) -> Result<(), Refusal> {
        Ok(bounded(
            "could not send data to the server",
            self.stream.get_mut().write_all(message),
        )
        .await??)
    }

    /// The kind of the next message. Notices are passed over.
    async fn next(&mut self) -> Result<u8, Refusal> {
        loop {
            let kind = bounded("the server sent no further data", self.read()).await??;
            match kind {
                b'E' => return Err(refusal(&self.body)),
                b'N' => {}
                other => return Ok(other),
            }
        }
    }

    async fn read(&mut self) -> io::Result<u8> {
        let kind = self.stream.read_u8().await?;
        let length = self.stream.read_u32().await?;
        let length = usize::try_from(length).unwrap_or(usize::MAX).saturating_sub(4);
        if length > MESSAGE_MAX {
            return Err(io::Error::other(
                "the server does not use the PostgreSQL protocol",
            ));
        }
        self.body.resize(length, 0);
        self.stream.read_exact(&mut self.body).await?;
        Ok(kind)
    }
}

/// Asks for TLS, as a client has to before anything else.
async fn encrypted(host: &str, tls: &Tls, mut stream: TcpStream) -> io::Result<impl Duplex + 'static> {
    let mut request = BytesMut::new();
    frontend::ssl_request(&mut request);
    stream.write_all(&request).await?;
    match stream.read_u8().await? {
        b'S' => tls.begin(host, stream).await,
        _ => Err(io::Error::other("the server does not support TLS")),
    }
}

async fn bounded<T>(why: &str, step: impl Future<Output = T>) -> Result<T, Refusal> {
    let late = |_| Refusal::Silent(format!("{why} within {} s", STEP.as_secs()));
    tokio::time::timeout(STEP, step).await.map_err(late)
}

fn unknown(kind: u8) -> Refusal {
    Refusal::Silent(format!(
        "unexpected message type {:?} from the server",
        char::from(kind)
    ))
}

/// The columns of a row; `None` if it is cut off.
fn values(row: &[u8]) -> Option<Vec<Option<String>>> {
    let (columns, mut rest) = row.split_first_chunk::<2>()?;
    let mut values = Vec::new();
    for _ in 0..u16::from_be_bytes(*columns) {
        let (length, after) = rest.split_first_chunk::<4>()?;
        // -1 is NULL.
        let length = usize::try_from(i32::from_be_bytes(*length)).ok();
        let (value, after) = after.split_at_checked(length.unwrap_or(0))?;
        values.push(length.map(|_| String::from_utf8_lossy(value).into_owned()));
        rest = after;
    }
    Some(values)
}

/// An error's code, and its text with detail and hint.
fn refusal(body: &[u8]) -> Refusal {
    let field = |wanted: u8| {
        let fields = body.split(|byte| *byte == 0).filter_map(<[u8]>::split_first);
        let mut found = fields.filter(|(kind, _)| **kind == wanted);
        found
            .next()
            .map(|(_, text)| String::from_utf8_lossy(text).into_owned())
    };
    let texts: Vec<String> = [b'M', b'D', b'H'].into_iter().filter_map(field).collect();
    Refusal::Answered {
        sqlstate: field(b'C').unwrap_or_default(),
        why: texts.join("; "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_refusal_has_its_code_and_its_words() {
        let body = b"SFATAL\0VFATAL\0C28P01\0Mno\0Dbecause\0Fauth.c\0\0";
        let Refusal::Answered { sqlstate, why } = refusal(body) else {
            panic!("an answer");
        };
        assert_eq!((sqlstate.as_str(), why.as_str()), ("28P01", "no; because"));
    }

    #[test]
    fn a_row_is_read_with_its_nulls() {
        let row = b"\0\x02\0\0\0\x01a\xff\xff\xff\xff";
        assert_eq!(values(row), Some(vec![Some("a".to_owned()), None]));
        assert_eq!(values(&row[..6]), None);
    }

    proptest! {
        #[test]
        fn mangled_answers_are_answers_or_none(bytes in mangled::bytes(b"\0\x02\0\0\0\x01a\xff\xff\xff\xff")) {
            let _ = (values(&bytes), refusal(&bytes));
        }
    }
}
