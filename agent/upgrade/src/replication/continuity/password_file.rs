//! The file from which the subscription of a major upgrade reads its password.
//!
//! After a crash or failover, the subscriber may have lost changes that its slot has already confirmed. The file is in
//! `pg_snapshots`, which PostgreSQL empties at the start of any recovery. So no apply worker connects before the agent
//! has replaced that slot with one that still has the changes.

use crate::error::UpgradeError;
use crate::primary::Primary;
use crate::replication::{execute_sql, has_rows, query_value};
use agent_postgres::{Session, sql_literal};

const ACTION: &str = "access the subscription's password file";

/// Returns the path for the session's database, relative to the data directory.
pub(super) async fn path(subscriber: &Session) -> Result<String, UpgradeError> {
    let sql =
        "SELECT 'pg_snapshots/pgctl_upgrade_' || oid FROM pg_database WHERE datname = current_database()";
    query_value(subscriber, ACTION, sql).await
}

pub(super) async fn exists(subscriber: &Session) -> Result<bool, UpgradeError> {
    let sql = format!(
        "SELECT 1 FROM pg_stat_file('{}', true) WHERE size > 0",
        path(subscriber).await?
    );
    has_rows(subscriber, ACTION, &sql).await
}

/// libpq requires mode 0600, which only a program can set. The backend itself writes the password, because a program
/// could outlive a crash of the server.
pub(super) async fn write(subscriber: &Session, publisher: &Primary) -> Result<(), UpgradeError> {
    let path = path(subscriber).await?;
    let data_dir: String = query_value(subscriber, ACTION, "SHOW data_directory").await?;
    let sql = format!(
        "COPY (SELECT WHERE false) TO PROGRAM 'umask 077 && : > {path}'; COPY (SELECT {}) TO {}",
        sql_literal(&publisher.password_file_entry()),
        sql_literal(&format!("{data_dir}/{path}"))
    );
    execute_sql(subscriber, ACTION, &sql).await
}

pub(crate) async fn remove(subscriber: &Session) -> Result<(), UpgradeError> {
    let path = path(subscriber).await?;
    let sql = format!("COPY (SELECT WHERE false) TO PROGRAM 'command -p rm -f {path}'");
    execute_sql(subscriber, ACTION, &sql).await
}
