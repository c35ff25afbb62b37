//! Control of one PostgreSQL server.
//!
//! This crate makes no decisions. It reports the server's condition ([`Instance::observe`]) and executes operations,
//! each of which is safe to repeat after an agent crash.
//!
//! Invariants:
//!
//! * A server always starts as a standby. [`Instance::promote`] is the only way to a primary.
//! * Data that a server has written is renamed, never deleted, except by `pgctl reinit --delete-old-data`.
//! * The wall clock decides nothing, and every wait has a client-side deadline.

mod backup;
mod config;
mod configuration;
mod data_directory;
mod error;
mod instance;
mod major_upgrade;
mod processes;
mod replication;
mod server;
mod sql;
mod wal;

pub use backup::base_backup_stream::{BaseBackupStream, Wanted};
pub use config::{
    Credentials, InstanceConfig, Overridden, Recovery, RewindReport, ServerConf, SlotView, StopMode, Stopped,
};
pub use configuration::check::refused_settings;
pub use configuration::conf_text::{quote_name, sql_literal, write_conninfo};
pub use configuration::hba::{PREVIEW_MARK, UPGRADE_ROLE};
pub use data_directory::volumes::reject_empty_mount_point;
pub use error::PgError;
pub use instance::Instance;
pub use major_upgrade::pg_upgrade::{Progress, Successor};
pub use major_upgrade::predecessor::OldServer;
pub use processes::binaries::{SUPPORTED, find_programs};
pub use processes::kill::{KillFailed, KillReport, TreeKiller};
pub use processes::proc_table::process_start_time;
pub use processes::program_progress::while_program_works;
pub use replication::slots::{SLOT_PREFIX, UPGRADE_SLOTS};
pub use sql::health_probe::{Beat, CommitPulse, KeptPulse};
pub use sql::roles::role_for_upgrades;
pub use sql::session::{NO_TIMEOUT, Session};
pub use wal::wal_backlog::Backlog;
pub use wal::wal_place::{noted_wal_place, wal_elsewhere};
