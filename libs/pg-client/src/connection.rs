//! Sends and receives messages of PostgreSQL's wire protocol. Callers set their own timeouts.

use crate::{Error, FromText, Row, Rows, ServerError};
use bytes::BytesMut;
use postgres_protocol::message::frontend;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

/// The maximum size of a received message in bytes. A WAL sender's messages have at most 128 KiB.
const MESSAGE_MAX: usize = 4 << 20;
/// The maximum length of an error that is not a protocol message.
const PLAIN_ERROR_MAX: u64 = 1_000;

/// A socket, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for T {}

/// An authenticated connection. Dropping it closes the socket. Do not use it after an error.
pub struct Connection {
    stream: BufReader<Box<dyn Stream>>,
    body: Vec<u8>,
    parameters: BTreeMap<String, String>,
}

impl Connection {
    pub(crate) fn new(stream: impl Stream + 'static) -> Connection {
        let stream: Box<dyn Stream> = Box::new(stream);
        Connection {
            stream: BufReader::new(stream),
            body: Vec::new(),
            parameters: BTreeMap::new(),
        }
    }

    /// The socket, for callers that read messages themselves.
    #[must_use]
    pub fn into_stream(self) -> Box<dyn Stream> {
        Box::new(self.stream)
    }

    /// The body of the last message received.
    #[must_use]
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// A Boolean setting, if the server has reported it.
    pub(crate) fn reported(&self, name: &str) -> Option<bool> {
        self.parameters.get(name).map(|value| value == "on")
    }

    /// Sends encoded messages.
    pub async fn send(&mut self, messages: &[u8]) -> Result<(), Error> {
        self.stream.write_all(messages).await?;
        Ok(self.stream.flush().await?)
    }

    /// Sends a simple query without reading the response.
    pub async fn send_query(&mut self, text: &str) -> Result<(), Error> {
        let mut message = BytesMut::new();
        frontend::query(text, &mut message)?;
        self.send(&message).await
    }

    /// Returns the type byte of the next message, skipping notices (N) and parameter reports (S). An error message (E)
    /// is returned as an error.
    pub async fn receive(&mut self) -> Result<u8, Error> {
        loop {
            match self.read().await.map_err(explain_eof)? {
                b'E' => return Err(Error::Server(ServerError::parse(&self.body))),
                b'N' => {}
                b'S' => {
                    let text = String::from_utf8_lossy(&self.body);
                    if let Some((name, value)) = text.split_once('\0') {
                        let value = value.trim_end_matches('\0');
                        self.parameters.insert(name.to_owned(), value.to_owned());
                    }
                }
                kind => return Ok(kind),
            }
        }
    }

    async fn read(&mut self) -> io::Result<u8> {
        let kind = self.stream.read_u8().await?;
        let length_field = self.stream.read_u32().await?;
        let length = usize::try_from(length_field).unwrap_or(usize::MAX);
        // A postmaster that cannot fork sends its error as plain text, without a length.
        if kind == b'E' && length_field.to_be_bytes().iter().all(|byte| *byte >= b' ') {
            let mut text = length_field.to_be_bytes().to_vec();
            // The connection can be reset after the text.
            let _ = (&mut self.stream)
                .take(PLAIN_ERROR_MAX)
                .read_to_end(&mut text)
                .await;
            return Err(io::Error::other(format!(
                "{}; check the server's memory, and its limit on processes (TasksMax, RLIMIT_NPROC)",
                String::from_utf8_lossy(&text).trim_end_matches(['\0', '\n'])
            )));
        }
        if !(4..=MESSAGE_MAX).contains(&length) {
            return Err(io::Error::other(
                "the server does not use the PostgreSQL protocol",
            ));
        }
        self.body.resize(length - 4, 0);
        self.stream.read_exact(&mut self.body).await?;
        Ok(kind)
    }

    /// Runs `command` exactly as given. The message types are `DataRow` (D), `RowDescription` (T), `CommandComplete`
    /// (C) and `ReadyForQuery` (Z).
    pub async fn command(&mut self, command: &str) -> Result<Rows, Error> {
        self.send_query(command).await?;
        let (mut names, mut rows) = (Arc::default(), Vec::new());
        loop {
            match self.receive().await? {
                b'D' => {
                    let row = columns(&self.body).and_then(|values| Row::new(Arc::clone(&names), values));
                    rows.push(row.ok_or_else(|| Error::unexpected(b'D'))?);
                }
                b'T' => {
                    names = column_names(&self.body)
                        .ok_or_else(|| Error::unexpected(b'T'))?
                        .into()
                }
                b'C' => {}
                b'Z' => return Ok(rows.into_iter().collect()),
                other => return Err(Error::unexpected(other)),
            }
        }
    }

    /// Runs `command`, which must return one row with one column.
    pub async fn value<T: FromText>(&mut self, command: &str) -> Result<T, Error> {
        Ok(self.command(command).await?.value()?)
    }

    /// Disconnects without causing a message in the server log.
    pub async fn close(mut self) {
        let mut message = BytesMut::new();
        frontend::terminate(&mut message);
        // The server may have disconnected first.
        let _ = self.send(&message).await;
    }
}

/// Replaces an unexpected end of file with libpq's message for it.
pub(crate) fn explain_eof(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => io::Error::other("server closed the connection unexpectedly"),
        _ => error,
    }
}

/// The names in a `RowDescription`; `None` if it is truncated.
fn column_names(description: &[u8]) -> Option<Vec<String>> {
    /// The bytes after a column's name: its terminator, followed by the table, column number, type, size, modifier and
    /// format.
    const AFTER_NAME: usize = 1 + 18;
    let (count, mut rest) = description.split_first_chunk::<2>()?;
    let mut names = Vec::new();
    for _ in 0..u16::from_be_bytes(*count) {
        let end = rest.iter().position(|byte| *byte == 0)?;
        names.push(String::from_utf8_lossy(&rest[..end]).into_owned());
        rest = rest.get(end + AFTER_NAME..)?;
    }
    Some(names)
}

/// The columns of a `DataRow`; `None` if it is truncated.
fn columns(row: &[u8]) -> Option<Vec<Option<String>>> {
    let (count, mut rest) = row.split_first_chunk::<2>()?;
    let mut values = Vec::new();
    for _ in 0..u16::from_be_bytes(*count) {
        let (length, after) = rest.split_first_chunk::<4>()?;
        // A length of -1 means NULL.
        let length = usize::try_from(i32::from_be_bytes(*length)).ok();
        let (value, after) = after.split_at_checked(length.unwrap_or(0))?;
        values.push(length.map(|_| String::from_utf8_lossy(value).into_owned()));
        rest = after;
    }
    Some(values)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn an_error_has_its_sqlstate_and_detail() {
        let error = ServerError::parse(b"SFATAL\0VFATAL\0C28P01\0Mno\0Dbecause\0Fauth.c\0\0");
        assert_eq!(error.to_string(), "no (SQLSTATE 28P01); because");
    }

    #[tokio::test]
    async fn the_plain_text_of_a_failed_fork_is_the_error() {
        let (client, mut server) = tokio::io::duplex(100);
        server
            .write_all(b"Ecould not fork new process\n\0")
            .await
            .unwrap();
        drop(server);
        let error = Connection::new(client).receive().await.unwrap_err();
        assert!(
            error.to_string().contains("could not fork new process; "),
            "{error}"
        );
    }

    #[test]
    fn a_row_is_read_with_its_nulls() {
        // A `DataRow` with two columns: `a`, and NULL (a length of -1).
        let row = b"\0\x02\0\0\0\x01a\xff\xff\xff\xff";
        assert_eq!(columns(row), Some(vec![Some("a".to_owned()), None]));
        assert_eq!(columns(&row[..6]), None);
    }

    proptest! {
        #[test]
        fn corrupt_messages_cause_no_panic(bytes in mangled::bytes(b"\0\x02\0\0\0\x01a\xff\xff\xff\xff")) {
            let _ = (columns(&bytes), ServerError::parse(&bytes));
        }
    }
}
