//! Runs SQL through `tokio-postgres`, on a connection that is already authenticated.

use crate::settings::{Group, set_local};
use crate::{Connection, Error, Row, Rows, Stream};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::config::SslMode;
use tokio_postgres::tls::NoTlsStream;
use tokio_postgres::{Config, NoTls, SimpleQueryMessage};

/// Performs the I/O of a `tokio_postgres::Client`, and must be polled.
pub type Driver = tokio_postgres::Connection<Box<dyn Stream>, NoTlsStream>;

impl Connection {
    /// Hands the connection to `tokio-postgres`, without any network traffic.
    #[allow(clippy::disallowed_methods, reason = "the stream is already authenticated")]
    pub async fn into_driver(self) -> Result<(tokio_postgres::Client, Driver), Error> {
        let stream: Box<dyn Stream> = Box::new(Authenticated {
            greeting: GREETING,
            stream: self.into_stream(),
        });
        let mut config = Config::new();
        config.user("unused").ssl_mode(SslMode::Disable);
        let started = Box::pin(config.connect_raw(stream, NoTls)).await;
        started.map_err(|error| io::Error::other(error).into())
    }
}

/// An SQL session that overrides `search_path` and other settings for each query, instead of once per session.
///
/// PgBouncer rejects the setting in a startup packet. With transaction pooling, a plain `SET` would not reach the next
/// query, and would leak into the sessions of applications.
#[derive(Debug)]
pub struct Client(tokio_postgres::Client);

impl Client {
    /// Starts a task that serves `connection` until the client is dropped.
    pub async fn new(connection: Connection) -> Result<Client, Error> {
        let (client, driver) = connection.into_driver().await?;
        // The next query reports a failure of the driver.
        tokio::spawn(async move { drop(driver.await) });
        Ok(Client(client))
    }

    /// Runs pgctl's own SQL in a transaction block, where unqualified names refer only to the system catalog.
    pub async fn rows(&self, sql: &str) -> Result<Rows, tokio_postgres::Error> {
        let overrides = set_local(&[Group::Timeouts, Group::Input, Group::Output]);
        let pinned = format!("{overrides}SET LOCAL search_path = pg_catalog, pg_temp; {sql}");
        self.rows_with_user_path(&pinned).await
    }

    /// Runs SQL that the user wrote, or a utility statement that names no function, operator or type.
    pub async fn rows_with_user_path(&self, sql: &str) -> Result<Rows, tokio_postgres::Error> {
        self.0.simple_query(sql).await.map(text_rows)
    }

    /// Whether the connection is known to have ended.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }
}

/// Extracts the rows from the response to a simple query. A value that is not UTF-8, which shared catalogs can hold,
/// becomes the replacement character.
#[must_use]
pub fn text_rows(messages: Vec<SimpleQueryMessage>) -> Rows {
    let mut names: Arc<[String]> = Arc::default();
    let rows = messages.into_iter().filter_map(|message| match message {
        SimpleQueryMessage::RowDescription(columns) => {
            names = columns.iter().map(|column| column.name().to_owned()).collect();
            None
        }
        SimpleQueryMessage::Row(row) => {
            let value = |at| row.try_get(at).unwrap_or(Some("\u{fffd}")).map(str::to_owned);
            Row::new(Arc::clone(&names), (0..names.len()).map(value).collect())
        }
        _ => None,
    });
    rows.collect()
}

/// The messages `AuthenticationOk` and `ReadyForQuery`, which complete a login.
const GREETING: &[u8] = b"R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I";

/// `tokio-postgres` always logs in. This stream discards its startup packet and responds with [`GREETING`].
struct Authenticated {
    /// The part of the greeting that has not been read yet.
    greeting: &'static [u8],
    stream: Box<dyn Stream>,
}

impl AsyncRead for Authenticated {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let greeting = self.greeting;
        if greeting.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }
        let (now, later) = greeting.split_at(greeting.len().min(buf.remaining()));
        buf.put_slice(now);
        self.greeting = later;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Authenticated {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if !self.greeting.is_empty() {
            return Poll::Ready(Ok(buf.len()));
        }
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
