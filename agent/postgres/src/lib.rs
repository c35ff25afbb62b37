//! Control of one PostgreSQL server.
//!
//! This crate makes no decisions. It reports the server's condition ([`Observer::observe`]) and executes operations,
//! each of which is safe to repeat after an agent crash.
//!
//! Invariants:
//!
//! * A server starts as a standby, and [`Promotion::promote`] makes it a primary. The one exception is a primary that
//!   is restarted in place after a clean shutdown.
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
mod readiness;
mod replication;
mod scratch_dir;
mod server;
mod sql;
mod wal;

pub use backup::DataCopy;
pub use backup::backup_session::ServerBackup;
pub use config::{
    Credentials, InstanceConfig, OverriddenSetting, Recovery, RewindReport, ServerConf, SlotView, StopMode,
    Stopped,
};
pub use configuration::check::rejected_settings;
pub use configuration::conf::seed::SeedStep;
pub use configuration::conf_text::{quote_name, sql_literal, write_conninfo};
pub use configuration::hba::{PREVIEW_MARK, UPGRADE_ROLE};
pub use configuration::login_block::LOGIN_BLOCK_FILE;
pub use configuration::plain::PlainServer;
pub use configuration::{CertificateFiles, ConfigFiles, Reloader, UserSettings};
pub use data_directory::directories::external_wal_dir;
pub use data_directory::volumes::reject_empty_mount_point;
pub use data_directory::{DataDirectory, Rewinder, Tablespaces};
pub use error::{PgError, ServerCause};
pub use instance::Instance;
pub use major_upgrade::PgUpgrade;
pub use major_upgrade::inherit_config::OldServer;
pub use major_upgrade::local_server::LocalServer;
pub use major_upgrade::pg_upgrade::{ConversionProgress, Successor};
pub use processes::Programs;
pub use processes::binaries::{Binaries, SUPPORTED_MAJORS, find_binaries};
pub use processes::cgroup::server_cgroup_id;
pub use processes::client_programs::{ClientError, ClientPrograms, Login};
pub use processes::kill::{KillFailed, KillReport, TreeKiller};
pub use processes::proc_table::process_start_time;
pub use processes::program_progress::while_program_works;
pub use readiness::{Cached, ReplayMonitor, ServerChecks, ServerFindings, primary_facts, wait_for};
pub use replication::copy_source::{InspectedSource, SourceContent};
pub use replication::logical_slots::Cascading;
pub use replication::slots::{SLOT_PREFIX, UPGRADE_SLOT_PREFIX, UPGRADE_STREAM_SLOT_PREFIX};
pub use replication::{LogicalSlots, RemoteServers, Slots};
pub use server::unmanaged::STANDALONE_PARAMETER;
pub use server::{Checkpoints, Clients, Lifecycle, Promotion, Standby};
pub use sql::health_probe::{CommitProbe, ProbeOutcome, SessionProbe};
pub use sql::login_probe::LoginProbe;
pub use sql::roles::upgrade_role_sql;
pub use sql::session::{DEFAULT_DATABASE, NO_TIMEOUT, Session};
pub use sql::temp_server::TrialServer;
pub use sql::{HealthProbes, Observer, Roles, Sessions};
pub use wal::wal_backlog::Backlog;
pub use wal::wal_location::recorded_wal_location;
pub use wal::{WalArchiver, WalFiles};

use backup::Backups;
use processes::ServerLogs;
use replication::StreamInspector;
use sql::ControlQueries;
