//! The PostgreSQL client of pgctl.

pub mod conninfo;
pub mod tls;
