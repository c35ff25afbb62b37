//! The catalog queries that several parts of pgctl need. Each constant is a query for the `from_row` next to it.

use crate::{FromText, Row, RowError, Rows};
use pg_formats::Lsn;

/// Expands to the condition that a row of `pg_database` is valid, for use in `concat!`.
///
/// An interrupted `DROP DATABASE` leaves the row with a connection limit of -2. Such a database accepts no connection,
/// has lost files, and can only be dropped. Every query that lists databases must exclude it.
#[macro_export]
macro_rules! valid_database {
    () => {
        "datconnlimit <> -2"
    };
}

/// The condition of [`valid_database!`], for use in `format!`.
pub const VALID_DATABASE: &str = valid_database!();

/// Lists the valid databases, oldest first.
pub const DATABASES: &str = concat!(
    "SELECT oid, datname, datallowconn, datistemplate FROM pg_catalog.pg_database WHERE ",
    valid_database!(),
    " ORDER BY oid"
);

/// A valid database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Database {
    pub oid: u32,
    pub name: String,
    pub allows_connections: bool,
    pub is_template: bool,
}

impl Database {
    pub fn from_row(row: &Row) -> Result<Database, RowError> {
        Ok(Database {
            oid: row.get("oid")?,
            name: row.get("datname")?,
            allows_connections: row.get("datallowconn")?,
            is_template: row.get("datistemplate")?,
        })
    }

    /// Whether applications can use the database: it allows connections, and is not a template.
    #[must_use]
    pub fn is_ordinary(&self) -> bool {
        self.allows_connections && !self.is_template
    }
}

/// Explains why a login to a database that [`DATABASES`] has listed says that it does not exist.
pub const NAME_IS_NOT_UTF8: &str = "the database's name is not valid UTF-8; find it with \"psql --list\", and rename it \
    from a database that has the name's encoding";

/// Returns whether `name` was stored in another encoding than UTF-8. A login needs the original bytes, which are lost.
#[must_use]
pub fn is_garbled(name: &str) -> bool {
    name.contains(char::REPLACEMENT_CHARACTER)
}

/// Returns the ordinary databases in the result of [`DATABASES`].
pub fn ordinary_databases(rows: &Rows) -> Result<Vec<Database>, RowError> {
    let mut databases = rows.read(Database::from_row)?;
    databases.retain(Database::is_ordinary);
    Ok(databases)
}

/// Lists the replication slots by name. The view's columns depend on the server's version.
pub const SLOTS: &str = "SELECT * FROM pg_catalog.pg_replication_slots ORDER BY slot_name";

/// A replication slot. The fields have the names and meanings of the columns of `pg_replication_slots`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slot {
    pub name: String,
    /// `None` for a physical slot.
    pub logical: Option<LogicalSlot>,
    pub temporary: bool,
    pub active: bool,
    pub active_pid: Option<i32>,
    pub xmin: Option<u32>,
    pub catalog_xmin: Option<u32>,
    pub restart_lsn: Option<Lsn>,
    /// `None` if the slot has never reserved WAL.
    pub wal_status: Option<WalStatus>,
}

/// The part of a [`Slot`] that only a logical slot has. A flag that the server's version lacks is false.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogicalSlot {
    /// `None` while the slot is being created or copied.
    pub plugin: Option<String>,
    /// `None` if the database does not exist on this server.
    pub database: Option<String>,
    pub confirmed_flush_lsn: Option<Lsn>,
    pub two_phase: bool,
    pub conflicting: bool,
    pub invalidation_reason: Option<String>,
    pub failover: bool,
    pub synced: bool,
}

/// Whether the WAL that a slot needs is available.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WalStatus {
    Reserved,
    Extended,
    Unreserved,
    Lost,
}

impl FromText for WalStatus {
    const EXPECTED: &'static str = "the WAL status of a slot";

    fn from_text(text: &str) -> Option<WalStatus> {
        match text {
            "reserved" => Some(WalStatus::Reserved),
            "extended" => Some(WalStatus::Extended),
            "unreserved" => Some(WalStatus::Unreserved),
            "lost" => Some(WalStatus::Lost),
            _ => None,
        }
    }
}

impl Slot {
    pub fn from_row(row: &Row) -> Result<Slot, RowError> {
        let is_logical = row.get::<String>("slot_type")? == "logical";
        Ok(Slot {
            name: row.get("slot_name")?,
            logical: is_logical.then(|| LogicalSlot::from_row(row)).transpose()?,
            temporary: row.get("temporary")?,
            active: row.get("active")?,
            active_pid: row.get("active_pid")?,
            xmin: row.get("xmin")?,
            catalog_xmin: row.get("catalog_xmin")?,
            restart_lsn: row.get("restart_lsn")?,
            wal_status: row.get("wal_status")?,
        })
    }

    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.wal_status == Some(WalStatus::Lost)
    }
}

impl LogicalSlot {
    fn from_row(row: &Row) -> Result<LogicalSlot, RowError> {
        let flag = |column| Ok::<_, RowError>(row.get_if_present(column)? == Some(true));
        Ok(LogicalSlot {
            plugin: row.get("plugin")?,
            database: row.get("database")?,
            confirmed_flush_lsn: row.get("confirmed_flush_lsn")?,
            two_phase: flag("two_phase")?,
            conflicting: flag("conflicting")?,
            invalidation_reason: row.get_if_present("invalidation_reason")?,
            failover: flag("failover")?,
            synced: flag("synced")?,
        })
    }
}
