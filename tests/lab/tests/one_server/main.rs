//! Tests that need only plain PostgreSQL servers. They share one binary to save link time.

mod connections;
mod diagnostics;
mod logical;
#[path = "../plain/mod.rs"]
mod plain;
mod proxy;
mod roles;
