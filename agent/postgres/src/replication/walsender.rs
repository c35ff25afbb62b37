//! A minimal client for PostgreSQL's streaming replication protocol. The agent uses it to test whether an upstream
//! server can stream, and to change a slot's `xmin`. Received WAL is discarded.
//!
//! The byte literals are the protocol's message types: `W` is CopyBothResponse, `d` CopyData, `c` CopyDone and `T`
//! RowDescription. The first byte within CopyData is `w` for WAL data, `k` for a keepalive, `h` for hot standby
//! feedback and `r` for a status update.

use crate::ServerCause;
use bytes::BytesMut;
use pg_client::{Connection, Error, Row, RowError, Target};
use pg_formats::{Lsn, SystemId, TimelineId};
use postgres_protocol::message::frontend;
use std::io;
use std::time::Duration;

/// The timeout for connecting, and for each response.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// The name shown in `pg_stat_replication`. It matches no standby, so no commit waits for this connection.
pub(crate) const APPLICATION_NAME: &str = "pgctl-enquiry";

/// An error from a replication connection.
#[derive(Debug, thiserror::Error)]
pub enum WalSenderError {
    /// The server reported an error.
    #[error("{why} (SQLSTATE {sqlstate})")]
    Rejected { sqlstate: String, why: String },
    /// The server did not respond, or its response was invalid.
    #[error("{0}")]
    NoResponse(String),
}

impl WalSenderError {
    /// Returns the cause that the server reported, if any.
    pub(crate) fn cause(&self) -> Option<ServerCause> {
        match self {
            WalSenderError::Rejected { sqlstate, why } => Some(ServerCause::new(sqlstate, why)),
            WalSenderError::NoResponse(_) => None,
        }
    }
}

impl From<io::Error> for WalSenderError {
    fn from(error: io::Error) -> WalSenderError {
        WalSenderError::NoResponse(error.to_string())
    }
}

impl From<Error> for WalSenderError {
    fn from(error: Error) -> WalSenderError {
        match error {
            Error::Server(error) => WalSenderError::Rejected {
                why: format!("{}{}", error.message, error.details),
                sqlstate: error.sqlstate,
            },
            other => WalSenderError::NoResponse(other.to_string()),
        }
    }
}

impl From<RowError> for WalSenderError {
    fn from(error: RowError) -> WalSenderError {
        WalSenderError::NoResponse(format!("invalid response from the server: {error}"))
    }
}

/// The result of `IDENTIFY_SYSTEM`.
pub(crate) struct ServerIdentity {
    pub system_id: SystemId,
    pub timeline: TimelineId,
    /// The end of the flushed WAL.
    pub wal_end: Lsn,
}

impl ServerIdentity {
    pub(crate) fn from_row(row: &Row) -> Result<ServerIdentity, RowError> {
        Ok(ServerIdentity {
            system_id: row.get("systemid")?,
            timeline: row.get("timeline")?,
            wal_end: row.get("xlogpos")?,
        })
    }
}

/// A physical replication connection to a WAL sender.
pub struct Walsender(Connection);

impl Walsender {
    /// Opens a physical replication connection.
    ///
    /// # Errors
    /// Fails if the server is unreachable or rejects the login.
    pub async fn connect(target: Target, password: &str) -> Result<Walsender, WalSenderError> {
        let target = target
            .with("password", password)
            .with("replication", "true")
            .with("application_name", APPLICATION_NAME);
        let connection = with_timeout("the server did not respond", Box::pin(target.connect())).await?;
        Ok(Walsender(connection.map_err(|error| error.last)?))
    }

    /// Runs a command whose result has one row.
    pub async fn row(&mut self, command: &str) -> Result<Row, WalSenderError> {
        let rows = with_timeout("the server did not respond", self.0.command(command)).await??;
        Ok(rows.one()?)
    }

    /// Returns the value of a configuration parameter.
    pub(crate) async fn show(&mut self, parameter: &str) -> Result<String, WalSenderError> {
        let command = format!("SHOW {parameter}");
        Ok(with_timeout("the server did not respond", self.0.value::<String>(&command)).await??)
    }

    pub(crate) async fn identify(&mut self) -> Result<ServerIdentity, WalSenderError> {
        let row = self.row("IDENTIFY_SYSTEM").await?;
        Ok(ServerIdentity::from_row(&row)?)
    }

    /// Checks that the server can stream from `start`. `expects_reply` is false at its end of WAL.
    ///
    /// # Errors
    ///
    /// Fails if the server rejects the request, or fails to read that WAL.
    pub async fn try_streaming(
        mut self,
        start: Lsn,
        timeline: TimelineId,
        expects_reply: bool,
    ) -> Result<(), WalSenderError> {
        self.query(&format!("START_REPLICATION PHYSICAL {start} TIMELINE {timeline}"))
            .await?;
        loop {
            match self.next().await? {
                // Streaming has started, but the server checks the position and reads the segment only afterward.
                b'W' if expects_reply => {}
                b'd' if self.0.body().first() != Some(&b'w') => {}
                // Streaming works, or the timeline has ended.
                b'W' | b'd' | b'T' | b'c' => break,
                other => return Err(unexpected_message(other)),
            }
        }
        let mut terminate = BytesMut::new();
        frontend::terminate(&mut terminate);
        // If this fails, the server notices the closed connection.
        let _ = self.send(&terminate).await;
        Ok(())
    }

    /// Clears the `xmin` of `slot`, by sending empty hot standby feedback as its standby would.
    pub async fn clear_xmin(mut self, slot: &str, start: Lsn) -> Result<(), WalSenderError> {
        self.send_feedback(slot, start, &[0], None).await?;
        self.close().await;
        Ok(())
    }

    pub async fn close(self) {
        self.0.close().await;
    }

    /// Sets the `catalog_xmin` of `slot` to a 64-bit transaction ID, and its `restart_lsn` if one is given.
    pub async fn retain(
        &mut self,
        slot: &str,
        catalog_xmin: u64,
        restart_lsn: Option<Lsn>,
    ) -> Result<(), WalSenderError> {
        let end = self.identify().await?.wal_end;
        // The server never lowers the value, so clear it first.
        self.send_feedback(slot, end, &[0, catalog_xmin], restart_lsn)
            .await
    }

    /// Sends hot standby feedback without an `xmin` for each of `catalog_xmins`. Returns once the server has processed it
    /// and released the slot.
    async fn send_feedback(
        &mut self,
        slot: &str,
        start: Lsn,
        catalog_xmins: &[u64],
        flushed: Option<Lsn>,
    ) -> Result<(), WalSenderError> {
        self.query(&format!("START_REPLICATION SLOT {slot} PHYSICAL {start}"))
            .await?;
        while self.next().await? != b'W' {}
        let mut message = BytesMut::new();
        for catalog_xmin in catalog_xmins {
            let feedback = feedback_message(*catalog_xmin);
            frontend::CopyData::new(feedback.as_slice())?.write(&mut message);
        }
        if let Some(flushed) = flushed {
            let status = status_update(flushed);
            frontend::CopyData::new(status.as_slice())?.write(&mut message);
        }
        frontend::copy_done(&mut message);
        self.send(&message).await?;
        // `Z` is ReadyForQuery.
        while self.next().await? != b'Z' {}
        Ok(())
    }

    async fn query(&mut self, text: &str) -> Result<(), WalSenderError> {
        let mut message = BytesMut::new();
        frontend::query(text, &mut message)?;
        self.send(&message).await
    }

    async fn send(&mut self, message: &[u8]) -> Result<(), WalSenderError> {
        Ok(with_timeout("could not send data to the server", self.0.send(message)).await??)
    }

    /// Reads the next message and returns its type.
    async fn next(&mut self) -> Result<u8, WalSenderError> {
        Ok(with_timeout("the server sent no further data", self.0.receive()).await??)
    }
}

/// Encodes hot standby feedback with only a `catalog_xmin`. The value 0 clears it.
fn feedback_message(catalog_xmin: u64) -> Vec<u8> {
    let mut message = vec![b'h'];
    // The timestamp (8 bytes), `xmin` and its epoch (4 bytes each).
    message.extend([0_u8; 16]);
    // The 32-bit transaction ID precedes its epoch, so the halves of the 64-bit ID are swapped.
    message.extend(catalog_xmin.rotate_left(32).to_be_bytes());
    message
}

/// Encodes a standby status update that reports `lsn` as written, flushed and applied.
fn status_update(lsn: Lsn) -> Vec<u8> {
    let mut message = vec![b'r'];
    message.extend(lsn.0.to_be_bytes().repeat(3));
    // The timestamp (8 bytes), and the flag that requests a reply.
    message.extend([0_u8; 9]);
    message
}

async fn with_timeout<T>(why: &str, step: impl Future<Output = T>) -> Result<T, WalSenderError> {
    let timed_out = |_| WalSenderError::NoResponse(format!("{why} within {} s", STEP_TIMEOUT.as_secs()));
    tokio::time::timeout(STEP_TIMEOUT, step).await.map_err(timed_out)
}

fn unexpected_message(kind: u8) -> WalSenderError {
    Error::unexpected(kind).into()
}
