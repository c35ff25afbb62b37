//! The PostgreSQL client of pgctl. It follows the chapter on connections in the manual of libpq 18.
//!
//! A [`Target`] describes where and how to log in. [`Target::connect`] selects a host, negotiates TLS and
//! authenticates. The resulting [`Connection`] speaks the wire protocol, which is enough for replication commands and
//! PgBouncer's admin console. For SQL, it is handed to `tokio-postgres`, whose own connect functions are forbidden in
//! `clippy.toml`.

mod attempt;
mod client;
mod connection;
pub mod conninfo;
mod error;
mod login;
pub mod login_block;
pub mod settings;
mod target;
#[cfg(test)]
mod tests;
pub mod tls;

pub use attempt::Ping;
pub use client::{Client, Driver, text_rows};
pub use connection::{Connection, Record, Rows, Stream};
pub use error::{ConnectError, Error, ServerError};
pub use target::Target;
