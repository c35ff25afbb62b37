//! The PostgreSQL client of pgctl. It follows the chapter on connections in the manual of libpq 18.
//!
//! A [`Target`] describes where and how to log in. [`Target::connect`] selects a host, negotiates TLS and
//! authenticates. The resulting [`Connection`] speaks the wire protocol, which is enough for replication commands and
//! PgBouncer's admin console. For SQL, it is handed to `tokio-postgres`, whose own connect functions are forbidden in
//! `clippy.toml`.

mod attempt;
pub mod catalog;
mod client;
mod connection;
pub mod conninfo;
mod error;
mod login;
pub mod login_block;
mod rows;
pub mod settings;
mod target;
#[cfg(test)]
mod tests;
pub mod tls;

pub use attempt::Ping;
pub use client::{Client, Driver, text_rows};
pub use connection::{Connection, Stream};
pub use error::{ConnectError, Error, ServerError};
pub use rows::{FromText, Row, RowError, Rows};
pub use target::Target;
