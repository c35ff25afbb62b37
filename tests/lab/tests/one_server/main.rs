//! Tests that need only plain PostgreSQL servers. They share one binary to save link time.

mod diagnostics;
mod connections;
mod logical;
#[path = "../plain/mod.rs"]
mod plain;
mod proxy;
mod roles;
