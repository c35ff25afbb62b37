//! Sends replication commands to a WAL sender, as a WAL receiver does. Received WAL is discarded.

use agent_core::pg::{Lsn, TimelineId};
use bytes::BytesMut;
use pg_client::{Connection, Error, Target};
use postgres_protocol::message::frontend;
use std::io;
use std::time::Duration;

/// The timeout for connecting, and for each response.
const STEP: Duration = Duration::from_secs(3);
/// The name shown in `pg_stat_replication`. It matches no standby, so no commit waits for this connection.
const APPLICATION: &str = "pgctl-enquiry";

/// An error from a replication connection.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// The server reported an error.
    #[error("{why} (SQLSTATE {sqlstate})")]
    Answered { sqlstate: String, why: String },
    /// The server did not respond, or its response was invalid.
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

    /// Runs a command and returns the first row of its result.
    pub async fn row(&mut self, command: &str) -> Result<Vec<Option<String>>, Refusal> {
        let rows = bounded("the server did not respond", self.0.command(command)).await??;
        rows.into_iter()
            .next()
            .ok_or_else(|| Refusal::Silent(format!("no response to {command}")))
    }

    /// Checks that the server can stream from `start`. `more` means that it has WAL after that position.
    ///
    /// # Errors
    ///
    /// Fails if the server rejects the request, or fails to read that WAL.
    pub async fn streams_from(mut self, start: Lsn, timeline: TimelineId, more: bool) -> Result<(), Refusal> {
        self.query(&format!("START_REPLICATION PHYSICAL {start} TIMELINE {timeline}"))
            .await?;
        loop {
            match self.next().await? {
                // Streaming has started, but a removed segment is noticed only when the server reads it.
                b'W' if more => {}
                b'd' if self.0.body().first() != Some(&b'w') => {}
                // Streaming works, or the timeline has ended.
                b'W' | b'd' | b'T' | b'c' => break,
                other => return Err(unknown(other)),
            }
        }
        let mut end = BytesMut::new();
        frontend::terminate(&mut end);
        // If this fails, the server notices the closed connection.
        let _ = self.send(&end).await;
        Ok(())
    }

    /// Clears the `xmin` of `slot`, by sending empty hot standby feedback as its standby would.
    pub async fn needs_no_rows(mut self, slot: &str, start: Lsn) -> Result<(), Refusal> {
        self.query(&format!("START_REPLICATION SLOT {slot} PHYSICAL {start}"))
            .await?;
        while self.next().await? != b'W' {}
        let mut message = BytesMut::new();
        // Hot standby feedback with a zero timestamp, `xmin` and `catalog_xmin`, and their epochs.
        frontend::CopyData::new([&b"h"[..], &[0; 24]].concat().as_slice())?.write(&mut message);
        // A status update that confirms no WAL and requests a reply. The reply proves that the feedback was processed.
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

    /// Reads the next message and returns its type.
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
