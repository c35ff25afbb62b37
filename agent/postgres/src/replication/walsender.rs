//! Replication commands to a WAL sender, as a WAL receiver sends them. Received WAL is discarded.

use agent_core::pg::{Lsn, TimelineId};
use bytes::BytesMut;
use pg_client::{Connection, Error, Target};
use postgres_protocol::message::frontend;
use std::io;
use std::time::Duration;

/// How long a step may take: to connect, or to have an answer.
const STEP: Duration = Duration::from_secs(3);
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

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        match error {
            Error::Server(error) => Refusal::Answered {
                why: format!("{}{}", error.message, error.details),
                sqlstate: error.sqlstate,
            },
            other => Refusal::Silent(other.to_string()),
        }
    }
}

pub struct Walsender(Connection);

impl Walsender {
    /// Opens a physical replication connection.
    ///
    /// # Errors
    /// If the server is unreachable or rejects the login.
    pub async fn connect(target: Target, password: &str) -> Result<Walsender, Refusal> {
        let target = target
            .with("password", password)
            .with("replication", "true")
            .with("application_name", APPLICATION);
        let connection = bounded("the server did not respond", Box::pin(target.connect())).await?;
        Ok(Walsender(connection.map_err(|error| error.last)?))
    }

    /// The first row of a command's answer.
    ///
    /// # Errors
    /// The server refuses it, or does not answer.
    pub async fn row(&mut self, command: &str) -> Result<Vec<Option<String>>, Refusal> {
        let rows = bounded("the server did not respond", self.0.command(command)).await??;
        rows.into_iter()
            .next()
            .ok_or_else(|| Refusal::Silent(format!("no response to {command}")))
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
                b'd' if self.0.body().first() != Some(&b'w') => {}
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
                b'd' if self.0.body().first() == Some(&b'k') => return Ok(()),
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
        Ok(bounded("could not send data to the server", self.0.send(message)).await??)
    }

    /// The type of the next message.
    async fn next(&mut self) -> Result<u8, Refusal> {
        Ok(bounded("the server sent no further data", self.0.receive()).await??)
    }
}

async fn bounded<T>(why: &str, step: impl Future<Output = T>) -> Result<T, Refusal> {
    let late = |_| Refusal::Silent(format!("{why} within {} s", STEP.as_secs()));
    tokio::time::timeout(STEP, step).await.map_err(late)
}

fn unknown(kind: u8) -> Refusal {
    Error::unexpected(kind).into()
}
